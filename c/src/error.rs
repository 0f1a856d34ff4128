//! Errors and the version.

use std::any::Any;
use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};
use std::fmt::{self, Display, Formatter, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use mneme_client::{ClientError, Refusal};

use crate::limits::MESSAGE_BYTES_USUAL;

/// Success. Errors are positive, and later releases may add some.
pub const MNEME_OK: c_int = 0;
/// An argument is wrong, or the table does not allow the call.
pub const MNEME_ERROR_INVALID: c_int = 1;
/// An output buffer is too small. The message names the size that is needed.
pub const MNEME_ERROR_BUFFER_TOO_SMALL: c_int = 2;
/// The configuration or the certificate cannot be used.
pub const MNEME_ERROR_CONFIG: c_int = 3;
/// There is no such table or cache.
pub const MNEME_ERROR_NO_TABLE: c_int = 4;
/// The client lacks the grant.
pub const MNEME_ERROR_NOT_PERMITTED: c_int = 5;
/// The table's state forbids the call: it is sealed, loading or lost.
pub const MNEME_ERROR_TABLE_STATE: c_int = 6;
/// A row id is beyond the end of a dense table.
pub const MNEME_ERROR_OUT_OF_RANGE: c_int = 7;
/// Keys have no row, and the pull has `MNEME_MISSING_ERROR`.
pub const MNEME_ERROR_MISSING_KEYS: c_int = 8;
/// A push has a NaN or an infinity, or would produce one.
pub const MNEME_ERROR_NOT_FINITE: c_int = 9;
/// A limit or a tenant's quota is reached, or the process has too little memory for the call.
pub const MNEME_ERROR_LIMIT: c_int = 10;
/// A node cannot be reached, or the catalogue has not answered in time.
pub const MNEME_ERROR_UNAVAILABLE: c_int = 11;
/// The call's deadline has passed while it waited for a node, or would have at an overloaded one.
pub const MNEME_ERROR_DEADLINE: c_int = 12;
/// A push may have been applied in part. Do not repeat it: see `mneme_resume`.
pub const MNEME_ERROR_PUSH_INCOMPLETE: c_int = 13;
/// The job was cancelled.
pub const MNEME_ERROR_CANCELLED: c_int = 14;
/// The handle belongs to a parent process.
pub const MNEME_ERROR_FORKED: c_int = 15;
/// Any other failure, such as a bug in the library.
pub const MNEME_ERROR_OTHER: c_int = 16;
/// A network card cannot write these rows, or this memory. Nothing was written.
pub const MNEME_ERROR_NOT_DIRECT: c_int = 17;
/// This process has no driver, or no GPU that can look rows up.
pub const MNEME_ERROR_NO_GPU: c_int = 18;

/// The message of this thread's last error, or "". It is valid until the thread's next error.
#[unsafe(no_mangle)]
pub extern "C" fn mneme_error_message() -> *const c_char {
    let message = MESSAGE.try_with(|own| {
        let (text, latest) = &mut *own.borrow_mut();
        if let Some(latest) = latest.take() {
            let latest = latest.to_string().replace('\0', "\\0");
            *text = CString::new(latest).unwrap_or_default();
        }
        text.as_ptr()
    });
    message.unwrap_or(c"".as_ptr())
}

/// The release of the library that is loaded, as "MAJOR.MINOR.PATCH".
#[unsafe(no_mangle)]
pub extern "C" fn mneme_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}

thread_local! {
    /// The text that was last asked for, and the message of a later error.
    static MESSAGE: RefCell<(CString, Option<Message>)> = RefCell::default();
}

pub type Result<T = ()> = std::result::Result<T, Error>;

/// A failure as C sees it.
#[derive(Debug, Clone)]
pub struct Error {
    code: c_int,
    message: Message,
}

#[derive(Debug, Clone)]
enum Message {
    Text(String),
    /// The node of a refused pull. Its text would cost more than the refusal, and is seldom read.
    Overloaded(Arc<str>),
}

impl Display for Message {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.clone() {
            Self::Text(text) => f.write_str(&text),
            Self::Overloaded(node) => ClientError::Overloaded { node }.fmt(f),
        }
    }
}

impl Error {
    #[cold]
    pub fn new(code: c_int, message: impl Into<String>) -> Self {
        let message = Message::Text(message.into());
        Self { code, message }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(MNEME_ERROR_INVALID, message)
    }

    pub fn other(message: impl Into<String>) -> Self {
        Self::new(MNEME_ERROR_OTHER, message)
    }

    /// The error for a value that matches no constant with this `prefix`.
    pub fn unknown(name: &str, value: u32, prefix: &str) -> Self {
        Self::invalid(format!(
            "`{name}` has the unknown value {value}: use {prefix}*"
        ))
    }

    pub fn of_panic(payload: Box<dyn Any + Send>) -> Self {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        Self::other(format!("internal error: {}", text.unwrap_or("a panic")))
    }

    pub const fn code(&self) -> c_int {
        self.code
    }

    /// Says what the error is about.
    pub fn context(self, subject: &str) -> Self {
        Self::new(self.code, format!("{subject}: {}", self.message))
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Overloaded { node } => Self {
                code: MNEME_ERROR_DEADLINE,
                message: Message::Overloaded(node),
            },
            other => (&other).into(),
        }
    }
}

impl From<&ClientError> for Error {
    fn from(error: &ClientError) -> Self {
        let code = match error {
            ClientError::InDoubt(_) | ClientError::PartlyRefused(_) => MNEME_ERROR_PUSH_INCOMPLETE,
            _ if error.over_quota().is_some() => MNEME_ERROR_LIMIT,
            ClientError::Config(_) | ClientError::Identity(_) => MNEME_ERROR_CONFIG,
            ClientError::Refused(refusal) => refusal_code(refusal),
            ClientError::OutOfMemory { .. } => MNEME_ERROR_LIMIT,
            ClientError::NotDirect { .. } => MNEME_ERROR_NOT_DIRECT,
            ClientError::NonFinite { .. } => MNEME_ERROR_NOT_FINITE,
            ClientError::Catalogue(_) | ClientError::Socket(_) => MNEME_ERROR_UNAVAILABLE,
            _ if error.is_deadline() => MNEME_ERROR_DEADLINE,
            ClientError::Unavailable(_) => MNEME_ERROR_UNAVAILABLE,
            _ => MNEME_ERROR_OTHER,
        };
        // Most messages fit, so that the text is not moved while it grows.
        let mut message = String::with_capacity(MESSAGE_BYTES_USUAL);
        let _ = write!(message, "{error}");
        Self::new(code, message)
    }
}

fn refusal_code(refusal: &Refusal) -> c_int {
    match refusal {
        Refusal::PermissionDenied { .. } | Refusal::NotPermitted { .. } => {
            MNEME_ERROR_NOT_PERMITTED
        }
        Refusal::Schema { .. } | Refusal::Mode { .. } | Refusal::Shape { .. } => {
            MNEME_ERROR_INVALID
        }
        Refusal::UnknownTable { .. } | Refusal::UnknownBundle { .. } => MNEME_ERROR_NO_TABLE,
        Refusal::TableState { .. } | Refusal::TableLost { .. } => MNEME_ERROR_TABLE_STATE,
        Refusal::RowOutOfRange { .. } => MNEME_ERROR_OUT_OF_RANGE,
        Refusal::MissingKeys { .. } => MNEME_ERROR_MISSING_KEYS,
        Refusal::NonFinite { .. } => MNEME_ERROR_NOT_FINITE,
        Refusal::Limit { .. } | Refusal::TableLimit { .. } => MNEME_ERROR_LIMIT,
        Refusal::Unavailable { .. } | Refusal::NoNodes => MNEME_ERROR_UNAVAILABLE,
        _ => MNEME_ERROR_OTHER,
    }
}

pub fn code_of(result: &Result) -> c_int {
    result.as_ref().map_or_else(Error::code, |()| MNEME_OK)
}

/// Runs the body of an exported function. An error or a panic becomes a code and a message.
#[inline]
pub fn boundary(body: impl FnOnce() -> Result) -> c_int {
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(())) => MNEME_OK,
        Ok(Err(error)) => record(error),
        Err(payload) => record(Error::of_panic(payload)),
    }
}

#[cold]
fn record(error: Error) -> c_int {
    // An exiting thread may have lost its thread-local, and then the message is dropped.
    let _ = MESSAGE.try_with(|own| own.borrow_mut().1 = Some(error.message));
    error.code
}

//! Turns panics of the parquet decoder into errors about the file, without printing them. The
//! decoder panics on some damaged input, such as a negative column offset.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::path::Path;
use std::sync::Once;

use crate::FileError;

thread_local! {
    /// Whether this thread is in the decoder.
    static DECODING: Cell<bool> = const { Cell::new(false) };
}

/// Installs the panic hook once. A hook applies to the whole process, but it is the only way to
/// keep the decoder's panics off stderr.
static QUIET: Once = Once::new();

/// Runs the decoder over a file.
///
/// # Errors
/// The error of `decode`, or [`FileError::Malformed`] if it panics. The decoder must not be used
/// again after a panic.
pub(super) fn guarded<T>(
    path: &Path,
    decode: impl FnOnce() -> Result<T, FileError>,
) -> Result<T, FileError> {
    QUIET.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |panic| {
            if !DECODING.get() {
                before(panic);
            }
        }));
    });
    DECODING.set(true);
    let decoded = catch_unwind(AssertUnwindSafe(decode));
    DECODING.set(false);
    decoded.unwrap_or_else(|_| {
        let why = "its metadata and its pages do not fit together";
        Err(FileError::malformed(path, "parquet", why))
    })
}

//! Converts client errors to exceptions of `mneme.errors`, with their details as attributes.

use std::cell::Cell;
use std::fmt::Display;
use std::ops::ControlFlow;

use mneme_admin::Progress;
use mneme_admin::text::tenant_note;
use mneme_client::blocking::Client;
use mneme_client::{ClientError, Interrupt, PushFailure};
use mneme_proto::refusal::Refusal;
use pyo3::exceptions::{PyKeyboardInterrupt, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use crate::{callbacks, progress};

thread_local! {
    /// What a signal's handler raised while this thread waited for a call.
    static RAISED: Cell<Option<PyErr>> = const { Cell::new(None) };
}

/// Runs Python's signal handlers while the main thread waits. A handler that raises ends the call.
pub const SIGNALS: Interrupt = Interrupt(|| {
    // The threads that write a snapshot share the client, and must never take the GIL.
    if std::thread::current().name() == Some(mneme_admin::snapshots::THREAD_NAME) {
        return false;
    }
    // An interpreter that is shutting down runs no handlers.
    let handled = Python::try_attach(|py| py.check_signals());
    match handled {
        Some(Err(raised)) => {
            RAISED.set(Some(raised));
            true
        }
        _ => false,
    }
});

/// A callback that receives the progress of bulk work, and may stop it.
pub type OnProgress<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// Calls `work`, without the GIL, with a callback that shows its progress, and stops it once a
/// signal's handler has raised. That exception replaces the result, even if it ended a call whose
/// error `work` has ignored.
pub fn interruptible<T>(work: impl FnOnce(OnProgress<'_>) -> T) -> PyResult<T> {
    RAISED.take();
    let mut line = progress::Line::new();
    let done = work(&mut |now| {
        line.show(now);
        let raised = RAISED.take();
        let has_raised = raised.is_some();
        RAISED.set(raised);
        if has_raised || (SIGNALS.0)() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    RAISED.take().map_or(Ok(done), Err)
}

/// An exception of the package: `class` of `mneme.errors`, whose attributes are set by name.
pub fn exception(
    py: Python<'_>,
    class: &str,
    line: &str,
    attributes: &[(&str, Option<Bound<'_, PyAny>>)],
) -> PyErr {
    let made = || {
        let class = py.import("mneme.errors")?.getattr(class)?;
        let line = py
            .import("mneme.words")?
            .call_method1("in_python", (line,))?;
        let error = class.call1((line,))?;
        for (name, value) in attributes {
            error.setattr(*name, value)?;
        }
        Ok(PyErr::from_value(error))
    };
    callbacks::run(py, made).unwrap_or_else(|failed: PyErr| failed)
}

/// An exception without attributes.
pub fn plain(py: Python<'_>, class: &str, line: impl Display) -> PyErr {
    exception(py, class, &line.to_string(), &[])
}

/// The exception for a client error of a call on `table`.
pub fn of_client(py: Python<'_>, table: Option<&str>, error: &ClientError) -> PyErr {
    with_message(py, table, error, error.to_string())
}

/// Like `of_client`, for a call that looks a table up by name. If the table does not exist, the
/// message names the tenant.
pub fn of_lookup(
    py: Python<'_>,
    client: &Client,
    table: Option<&str>,
    error: &ClientError,
) -> PyErr {
    let line = error.to_string() + &tenant_note(error, &client.config().tenant);
    with_message(py, table, error, line)
}

/// Like `of_client`, with `line` as the message.
pub fn with_message(
    py: Python<'_>,
    table: Option<&str>,
    error: &ClientError,
    line: String,
) -> PyErr {
    if matches!(error, ClientError::Interrupted) {
        let raised = RAISED.take();
        return raised.unwrap_or_else(|| PyKeyboardInterrupt::new_err(()));
    }
    let about = About { py, table, line };
    // A push that was applied in part stays a `PushError`, so that nobody repeats it as a whole.
    let is_partial = matches!(
        error,
        ClientError::InDoubt(_) | ClientError::PartlyRefused(_)
    );
    if let Some(refusal) = error.over_quota().filter(|_| !is_partial) {
        return of_refusal(&about, refusal);
    }
    match error {
        ClientError::Config(_) | ClientError::Identity(_) => about.raise("ConfigError", &[]),
        ClientError::Refused(refusal) => of_refusal(&about, refusal),
        ClientError::NonFinite { key, index, .. } => {
            about.raise("NotFiniteError", &[("key", *key), ("index", *index as u64)])
        }
        ClientError::MissingIds { ids, total } => {
            let named = [
                ("key", ids.first().into_pyobject(py).ok()),
                ("keys", ids.into_pyobject(py).ok().map(Bound::into_any)),
            ];
            about.raise_with("MissingKeysError", &[("total", *total)], &named)
        }
        ClientError::InDoubt(failure) | ClientError::PartlyRefused(failure) => {
            of_push(&about, failure)
        }
        _ if error.is_deadline() => about.raise("DeadlineError", &[]),
        ClientError::Unavailable(_)
        | ClientError::Prefetch { .. }
        | ClientError::Catalogue(_)
        | ClientError::Socket(_) => about.raise("UnavailableError", &[]),
        _ => about.raise("MnemeError", &[]),
    }
}

struct About<'a> {
    py: Python<'a>,
    table: Option<&'a str>,
    line: String,
}

impl About<'_> {
    fn raise(&self, class: &str, numbers: &[(&str, u64)]) -> PyErr {
        self.raise_with(class, numbers, &[])
    }

    fn raise_with(
        &self,
        class: &str,
        numbers: &[(&str, u64)],
        others: &[(&str, Option<Bound<'_, PyAny>>)],
    ) -> PyErr {
        let object = |n: u64| n.into_pyobject(self.py).ok().map(Bound::into_any);
        let table = self.table.and_then(|t| t.into_pyobject(self.py).ok());
        let mut attributes = vec![("table", table.map(Bound::into_any))];
        attributes.extend(numbers.iter().map(|&(name, n)| (name, object(n))));
        attributes.extend(others.iter().cloned());
        exception(self.py, class, &self.line, &attributes)
    }
}

fn of_refusal(about: &About<'_>, refusal: &Refusal) -> PyErr {
    match refusal {
        Refusal::PermissionDenied { .. } | Refusal::NotPermitted { .. } => {
            about.raise("NotPermittedError", &[])
        }
        Refusal::Schema { .. }
        | Refusal::Mode { .. }
        | Refusal::Shape { .. }
        | Refusal::IdCollision { .. } => about.raise("InvalidError", &[]),
        Refusal::UnknownTable { .. } | Refusal::UnknownBundle { .. } => {
            about.raise("NoTableError", &[])
        }
        Refusal::TableExists { .. } => about.raise("TableExistsError", &[]),
        Refusal::TableState { .. } | Refusal::TableLost { .. } => {
            about.raise("TableStateError", &[])
        }
        Refusal::RowOutOfRange { row, rows } => {
            about.raise("OutOfRangeError", &[("key", *row), ("limit", *rows)])
        }
        Refusal::MissingKeys { keys, total } => {
            let first = keys.first().copied().unwrap_or_default();
            let named = keys.into_pyobject(about.py).ok();
            about.raise_with(
                "MissingKeysError",
                &[("key", first), ("total", *total)],
                &[("keys", named.map(Bound::into_any))],
            )
        }
        Refusal::NonFinite { key, .. } => about.raise("NotFiniteError", &[("key", *key)]),
        Refusal::Limit {
            asked, used, limit, ..
        }
        | Refusal::TableLimit {
            asked, used, limit, ..
        } => about.raise(
            "LimitError",
            &[("limit", *limit), ("used", *used), ("asked", *asked)],
        ),
        Refusal::OverQuota {
            tenant,
            quota,
            asked,
            used,
            limit,
            ..
        } => {
            let text = |text: &str| Some(PyString::new(about.py, text).into_any());
            let retry_after = refusal.retry_after().map(|wait| wait.as_secs_f64());
            let others = [
                ("tenant", text(tenant)),
                ("quota", text(&quota.word().replace('-', "_"))),
                ("retry_after", retry_after.into_pyobject(about.py).ok()),
            ];
            let numbers = [("limit", *limit), ("used", *used), ("asked", *asked)];
            about.raise_with("QuotaError", &numbers, &others)
        }
        Refusal::Unavailable { .. } | Refusal::NoNodes => about.raise("UnavailableError", &[]),
        _ => about.raise("MnemeError", &[]),
    }
}

/// A `PushError` whose `parts` attribute has a dict with the outcome of each part.
fn of_push(about: &About<'_>, failure: &PushFailure) -> PyErr {
    let part = |part: &mneme_client::PartFate| {
        let told = PyDict::new(about.py);
        told.set_item("shard", part.shard)?;
        told.set_item("keys", part.keys)?;
        told.set_item("fate", part.fate.word())?;
        told.set_item("why", part.fate.why())?;
        Ok(told)
    };
    let parts: PyResult<Vec<_>> = failure.parts.iter().map(part).collect();
    match parts.and_then(|parts| parts.into_pyobject(about.py)) {
        Ok(parts) => about.raise_with("PushError", &[], &[("parts", Some(parts))]),
        Err(failed) => failed,
    }
}

/// Whether an argument does not fit, which it may for another table. An interrupt is no such error.
pub fn is_slip(py: Python<'_>, error: &PyErr) -> bool {
    error.is_instance_of::<PyTypeError>(py) || error.is_instance_of::<PyValueError>(py)
}

//! Converts client errors to exceptions of `mneme.errors`, with their details as attributes.

use std::cell::Cell;
use std::fmt::Display;
use std::ops::ControlFlow;

use mneme_admin::Progress;
use mneme_admin::text::tenant_note;
use mneme_client::blocking::Client;
use mneme_client::{ClientError, Interrupt, PartFate};
use mneme_proto::refusal::Refusal;
use pyo3::exceptions::{PyKeyboardInterrupt, PyTypeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyType};

use crate::{callbacks, progress};

thread_local! {
    /// What a signal's handler raised while this thread waited for a call.
    static RAISED: Cell<Option<PyErr>> = const { Cell::new(None) };
}

/// Runs Python's signal handlers while the main thread waits. A handler that raises ends the call.
pub const SIGNALS: Interrupt = Interrupt(|| {
    // The threads that write a snapshot share the client, and must never take the GIL.
    if std::thread::current().name() == Some(mneme_admin::snapshots::THREAD_NAME) {
        return mneme_admin::snapshots::is_interrupted_worker();
    }
    // An interpreter that is shutting down runs no handlers.
    let Some(Err(raised)) = Python::try_attach(|py| py.check_signals()) else {
        return false;
    };
    RAISED.set(Some(raised));
    true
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

/// An exception of `class` of `mneme.errors`, without attributes.
pub fn plain(py: Python<'_>, class: &str, line: impl Display) -> PyErr {
    let made = || {
        let class = py.import("mneme.errors")?.getattr(class)?;
        let line = callbacks::call(py, "mneme.words", "in_python", (line.to_string(),))?;
        Ok(PyErr::from_value(class.call1((line,))?))
    };
    callbacks::run(py, made).unwrap_or_else(|failed: PyErr| failed)
}

/// An `InvalidError` without attributes.
pub fn invalid(py: Python<'_>, line: impl Display) -> PyErr {
    plain(py, "InvalidError", line)
}

/// The exception for a client error of a call on `table`.
pub fn of_client(py: Python<'_>, table: Option<&str>, error: &ClientError) -> PyErr {
    with_message(py, table, error, error.to_string())
}

/// Checks that `count` items of `bytes` each can be allocated, where a failure would abort.
#[inline(always)]
pub fn check_room(py: Python<'_>, count: usize, bytes: usize) -> PyResult<()> {
    mneme_client::check_room(count, bytes).map_err(|error| of_client(py, None, &error))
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
    let made = || {
        if is_only_late(error) {
            // In an overload, a failure must cost far less than a pull.
            static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
            let class = CLASS.import(py, "mneme.errors", "DeadlineError")?;
            let exception = class.call1((line,))?;
            exception.setattr(intern!(py, "table"), table)?;
            return Ok(PyErr::from_value(exception));
        }
        let attributes = PyDict::new(py);
        attributes.set_item("table", table)?;
        let exception = plain(py, classify(error, &attributes)?, line);
        for (name, value) in &attributes {
            exception.value(py).setattr(name.str()?, value)?;
        }
        Ok(exception)
    };
    made().unwrap_or_else(|failed: PyErr| failed)
}

/// Whether a pull has failed for lack of time alone. Such an error has no details and no advice.
fn is_only_late(error: &ClientError) -> bool {
    match error {
        ClientError::Unavailable(all) => {
            all.faults.iter().all(|own| own.why.is_deadline()) && error.is_deadline()
        }
        other => matches!(other, ClientError::Overloaded { .. }),
    }
}

/// Returns the class of an error's exception, and adds the error's details to `attributes`.
fn classify(error: &ClientError, attributes: &Bound<'_, PyDict>) -> PyResult<&'static str> {
    // A push that was applied in part stays a `PushError`, so that nobody repeats it as a whole.
    if let ClientError::InDoubt(failure) | ClientError::PartlyRefused(failure) = error {
        let outcome = |part| part_outcome(attributes.py(), part);
        let parts: PyResult<Vec<_>> = failure.parts.iter().map(outcome).collect();
        attributes.set_item("parts", parts?)?;
        return Ok("PushError");
    }
    if let Some(refusal) = error.over_quota() {
        return classify_refusal(refusal, attributes);
    }
    Ok(match error {
        ClientError::Config(_) | ClientError::Identity(_) => "ConfigError",
        ClientError::Refused(refusal) => classify_refusal(refusal, attributes)?,
        ClientError::NonFinite { key, index, .. } => {
            attributes.set_item("key", key)?;
            attributes.set_item("index", index)?;
            "NotFiniteError"
        }
        ClientError::MissingIds { ids, total } => {
            attributes.set_item("key", ids.first())?;
            attributes.set_item("keys", ids)?;
            attributes.set_item("total", total)?;
            "MissingKeysError"
        }
        ClientError::OutOfMemory { .. } => "OutOfMemoryError",
        _ if error.is_deadline() => "DeadlineError",
        ClientError::Unavailable(_)
        | ClientError::Prefetch { .. }
        | ClientError::Catalogue(_)
        | ClientError::Socket(_) => "UnavailableError",
        _ => "MnemeError",
    })
}

/// Like [`classify`], for the refusal of a node or of the catalogue.
fn classify_refusal(refusal: &Refusal, attributes: &Bound<'_, PyDict>) -> PyResult<&'static str> {
    Ok(match refusal {
        Refusal::PermissionDenied { .. } | Refusal::NotPermitted { .. } => "NotPermittedError",
        Refusal::Schema { .. }
        | Refusal::Mode { .. }
        | Refusal::Shape { .. }
        | Refusal::IdCollision { .. } => "InvalidError",
        Refusal::UnknownTable { .. } | Refusal::UnknownBundle { .. } => "NoTableError",
        Refusal::TableExists { .. } => "TableExistsError",
        Refusal::TableState { .. } | Refusal::TableLost { .. } => "TableStateError",
        Refusal::Fenced { .. } => "FencedError",
        Refusal::RowOutOfRange { row, rows } => {
            attributes.set_item("key", row)?;
            attributes.set_item("limit", rows)?;
            "OutOfRangeError"
        }
        Refusal::MissingKeys { keys, total } => {
            attributes.set_item("key", keys.first().copied().unwrap_or_default())?;
            attributes.set_item("keys", keys)?;
            attributes.set_item("total", total)?;
            "MissingKeysError"
        }
        Refusal::NonFinite { key, .. } => {
            attributes.set_item("key", key)?;
            "NotFiniteError"
        }
        Refusal::Limit {
            asked, used, limit, ..
        }
        | Refusal::TableLimit {
            asked, used, limit, ..
        }
        | Refusal::OverQuota {
            asked, used, limit, ..
        } => {
            attributes.set_item("limit", limit)?;
            attributes.set_item("used", used)?;
            attributes.set_item("asked", asked)?;
            let Refusal::OverQuota { tenant, quota, .. } = refusal else {
                return Ok("LimitError");
            };
            let retry_after = refusal.retry_after().map(|wait| wait.as_secs_f64());
            attributes.set_item("tenant", tenant)?;
            attributes.set_item("quota", quota.word().replace('-', "_"))?;
            attributes.set_item("retry_after", retry_after)?;
            "QuotaError"
        }
        Refusal::Unavailable { .. } | Refusal::NoNodes => "UnavailableError",
        _ => "MnemeError",
    })
}

/// The dict of one part in `PushError.parts`.
fn part_outcome<'py>(py: Python<'py>, part: &PartFate) -> PyResult<Bound<'py, PyDict>> {
    let outcome = PyDict::new(py);
    outcome.set_item("shard", part.shard)?;
    outcome.set_item("keys", part.keys)?;
    outcome.set_item("fate", part.fate.word())?;
    outcome.set_item("why", part.fate.why())?;
    Ok(outcome)
}

/// Whether an error blames an argument, which might fit another table. An interrupt does not.
pub fn is_bad_argument(py: Python<'_>, error: &PyErr) -> bool {
    error.is_instance_of::<PyTypeError>(py) || error.is_instance_of::<PyValueError>(py)
}

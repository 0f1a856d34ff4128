//! How far an import or an export has come.

use std::ops::ControlFlow;

/// The rows that have been moved so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Rows that are done.
    pub done_rows: u64,
    /// Rows in all.
    pub total_rows: u64,
}

impl Progress {
    pub(crate) const fn new(done_rows: u64, total_rows: u64) -> Self {
        Self {
            done_rows,
            total_rows,
        }
    }
}

/// A callback that receives the progress of an operation and may stop it.
pub(crate) type OnProgress<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// Calls `progress`, and fails with `interrupted` if that stops the operation.
pub(crate) fn report<E>(progress: OnProgress<'_>, now: Progress, interrupted: E) -> Result<(), E> {
    progress(now).continue_value().ok_or(interrupted)
}

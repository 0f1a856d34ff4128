//! How far an import or an export has come.

/// The rows that have been moved so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Rows that are done.
    pub done_rows: u64,
    /// Rows in all.
    pub total_rows: u64,
}

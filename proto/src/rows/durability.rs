//! What an acknowledged push survives (I-1).

use mneme_macros::{Word, serializable};

/// Where a table's mutable rows are when a push is acknowledged. Sealed rows are always on disk.
#[serializable]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Word)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// In their node's memory: they are lost when its process ends.
    Memory,
    /// Also in their node's write-ahead log, fsynced: they survive a loss of power.
    #[default]
    Disk,
}

impl Durability {
    /// The name of the table option that sets the durability.
    pub const OPTION: &str = "durability";

    /// The `(name, value)` option that sets a table to this durability.
    #[must_use]
    pub fn option(self) -> (String, String) {
        (Self::OPTION.into(), self.word().into())
    }
}

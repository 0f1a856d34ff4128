//! What a node has found when it checked the files of a table.

use rkyv::{Archive, Deserialize, Serialize};

/// The result of a scrub on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScrubReport {
    /// The files that were checked.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// One line for each damaged file that was repaired.
    pub repaired: Vec<String>,
    /// One line for each file that is still damaged.
    pub damaged: Vec<String>,
}

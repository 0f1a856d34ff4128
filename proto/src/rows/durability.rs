//! What an acknowledged push survives (I-1).

use std::fmt;
use std::str::FromStr;

use mneme_macros::{Word, serializable};

use crate::schema_error::SchemaError;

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

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

impl FromStr for Durability {
    type Err = SchemaError;

    fn from_str(word: &str) -> Result<Self, SchemaError> {
        match word {
            "memory" => Ok(Self::Memory),
            "disk" => Ok(Self::Disk),
            _ => {
                let why = format!("'{word}' is neither memory nor disk");
                Err(SchemaError::new(Self::OPTION, why))
            }
        }
    }
}

//! Decodes the table records that nodes wrote in formats 1 and 2, whose types had other layouts.

mod format_1;
mod format_2;
mod frozen;

use super::codec::{self, CodecError};
use super::records::TableRecord;
use frozen::Frozen;

impl TableRecord {
    /// Decodes the archive in a node's record of this format.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are no such record.
    pub fn from_format(format: u32, archive: &[u8]) -> Result<Self, CodecError> {
        match format {
            1 => codec::decode(archive).map(format_1::TableRecord::today),
            2 => codec::decode(archive).map(format_2::TableRecord::today),
            _ => codec::decode(archive),
        }
    }
}

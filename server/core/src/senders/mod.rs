//! Sends the entries of a node's primaries to their backups and joiners (copies being filled).
//!
//! One task serves each pair of a table and a node with backups of it, so the parts of a push share
//! a frame and an fsync on the other side, and a slow table delays no other. The rules of the
//! protocol are in [`replica`](crate::replica); this module only has the links and the timers.

mod links;
mod sender;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_proto::control::CopyRemoval;
use mneme_proto::ids::{NodeId, TableId};
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;

use crate::engine::backups::PieceHeader;
pub use links::Links;
pub use sender::Sender;

/// How a sender tells the catalogue of backups that do not answer.
pub trait BackupReports: Send + Sync {
    /// Notes, for the next heartbeat, that a primary reaches none of these backups.
    fn note_unreached(&self, backups: Vec<NodeId>);

    /// Asks for the removal of copies from their replica sets. A later map shows the result.
    fn remove(
        &self,
        table: TableId,
        copies: Vec<CopyRemoval>,
    ) -> BoxFuture<'_, Result<(), Refusal>>;
}

/// Encodes the header of a frame that starts at `offset` within a message of length `bytes`.
fn header(table: TableId, kind: u64, offset: usize, bytes: usize) -> Bytes {
    let header = PieceHeader {
        table: table.0.into(),
        kind: kind.into(),
        offset: (offset as u64).into(),
        bytes: (bytes as u64).into(),
    };
    Bytes::copy_from_slice(header.as_bytes())
}

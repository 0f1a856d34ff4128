//! Serves frames from other nodes: entries from primaries, and requests for sealed shards' files.

use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::codec;
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use tokio::time::{sleep, timeout};
use zerocopy::FromBytes;

use super::{Answer, Answered, Service};
use crate::engine::backups::{DISK_HANGS, FILE_REQUEST, PieceHeader};
use crate::limits::{BACKUP_MAP_WAIT, DISK_HUNG_AFTER};
use crate::replica::{Append, Verdict};
use crate::tables::Table;

impl Service {
    /// Answers a frame from the node named `sender`.
    pub(super) async fn replicate(&self, sender: &str, body: &Bytes) -> Answered {
        if let Ok((header, request)) = PieceHeader::ref_from_prefix(body)
            && header.kind == FILE_REQUEST
        {
            let table = TableId(header.table.get());
            let request = body.slice_ref(request);
            let background = Arc::clone(&self.background);
            let sender = sender.to_owned();
            let reading = async move { background.read_file(&sender, table, request).await };
            // Refuse if the disk hangs, so that the peer tries another source. The delay lets reads
            // from memory finish first.
            let hangs = async {
                sleep(DISK_HUNG_AFTER).await;
                self.engine.until_disk_hangs().await
            };
            return tokio::select! {
                read = self.in_background(reading) => Ok(Answer::new(FrameKind::Member, read?)),
                () = hangs => Err(Refusal::unavailable(DISK_HANGS)),
            };
        }
        let message = self.engine.message_of(sender, body).await?;
        let Some((id, message)) = message.filter(|(_, message)| !message.is_empty()) else {
            return Ok(Answer::new(FrameKind::Member, Vec::new()));
        };
        let appends = Append::parse_all(&message)
            .ok_or_else(|| Refusal::malformed("a primary's message is cut off"))?;
        let knows = |table: &Table| {
            let mut appends = appends.iter();
            appends.all(|append| table.knows_set(append.shard.0, append.epoch))
        };
        let mut table = self.engine.tables.get(id);
        let mut is_fetching = false;
        let gives_up = self.engine.disk_health.borrow().gives_up;
        if !table.as_deref().is_some_and(knows) && !gives_up {
            // The fetch goes on after the timeout, and the primary sends its message again.
            is_fetching = timeout(BACKUP_MAP_WAIT, self.newer(id)).await.is_err();
            table = self.engine.tables.get(id);
        }
        let engine = &self.engine;
        let table = table.as_deref();
        let parsed = (&message, &appends[..]);
        let replicating = engine.replicate(table, is_fetching, sender, parsed, &self.scratch);
        let mut replies = replicating.await;
        // A busy backup waits for optimizer state, which the node adds only after it has stored the
        // table's record. While the disk hangs, the primary would wait in vain.
        for reply in &mut replies {
            if gives_up && matches!(reply.verdict, Verdict::Busy) {
                reply.verdict = Verdict::Unready(DISK_HANGS.into());
            }
        }
        let replies = codec::encode_bytes(&replies);
        Ok(Answer::new(FrameKind::Member, vec![replies]))
    }
}

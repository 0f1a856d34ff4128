//! Serves the frames that other nodes send as primaries, or as joiners of sealed shards.

use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::codec;
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use tokio::time::timeout;
use zerocopy::FromBytes;

use super::{Answer, Answered, Background, Service};
use crate::engine::backups::{FILE_REQUEST, PieceHeader};
use crate::limits::BACKUP_MAP_WAIT;
use crate::replica::Append;
use crate::tables::Table;

impl<B: Background> Service<B> {
    /// Answers a frame from the node named `sender`.
    pub(super) async fn replicate(&self, sender: &str, body: &Bytes) -> Answered {
        if let Ok((header, request)) = PieceHeader::ref_from_prefix(body)
            && header.kind == FILE_REQUEST
        {
            let (table, request) = (TableId(header.table.get()), body.slice_ref(request));
            let (background, sender) = (Arc::clone(&self.background), sender.to_owned());
            let reading = async move { background.read_file(&sender, table, request).await };
            return Ok(Answer::new(
                FrameKind::Member,
                self.in_background(reading).await?,
            ));
        }
        let message = self.engine.message_of(sender, body)?;
        let Some((id, message)) = message.filter(|(_, message)| !message.is_empty()) else {
            return Ok(Answer::new(FrameKind::Member, Vec::new()));
        };
        let appends = Append::parse_all(&message).ok_or_else(|| Refusal::Malformed {
            why: "a primary's message is cut off".into(),
        })?;
        let knows = |table: &Table| {
            let mut appends = appends.iter();
            appends.all(|append| table.knows_set(append.shard.0, append.epoch))
        };
        let (mut table, mut is_fetching) = (self.engine.tables.get(id), false);
        if !table.as_deref().is_some_and(knows) {
            // The fetch goes on after the timeout, and the primary sends its message again.
            is_fetching = timeout(BACKUP_MAP_WAIT, self.newer(id)).await.is_err();
            table = self.engine.tables.get(id);
        }
        let (engine, table) = (&self.engine, table.as_deref());
        let replies = engine.replicate(table, is_fetching, sender, &appends, &self.scratch);
        let replies = codec::encode_bytes(&replies.await);
        Ok(Answer::new(FrameKind::Member, vec![replies]))
    }
}

//! Assigns the rows that a node has read from a snapshot. They take the path of a client's push, so
//! they are counted against limits, logged and replicated.

use std::cell::RefCell;

use mneme_proto::frame::PushView;
use mneme_proto::refusal::Refusal;

use super::push::Pushed;
use super::{Engine, Scratch, Sent};
use crate::tables::Table;

impl Engine {
    /// Orders and commits a push that the node has made itself.
    ///
    /// # Errors
    /// The first refusal of a part; [`Refusal::Unavailable`] if the outcome is unknown.
    pub(crate) async fn assign(
        &self,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Result<(), Refusal> {
        self.lanes.until_room(table.id).await;
        self.room_in_log(table, super::push::logged_bytes(table, view))
            .await?;
        let settled = self
            .order_and_commit(Sent::Alone, None, table, view, scratch)
            .await?;
        let refusal = Pushed::of(view, settled).refusals.into_iter().next();
        refusal.map_or(Ok(()), Err)
    }
}

//! A node's part in a merge: it copies the unchanged rows of the published version into a load. The
//! node keeps nothing between two steps, so a step may be repeated.

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::publish::MergeStep;
use mneme_proto::refusal::Refusal;

use super::Loads;
use crate::bulk::merge;

impl Loads {
    /// The slots in which a sealed version has these keys.
    pub(crate) async fn locate_rows(
        &self,
        table: TableId,
        generation: TableGeneration,
        keys: &[u64],
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        block_in_place(|| merge::locate(&table, generation, keys)).map(NodeResponse::Slots)
    }

    /// Copies the rows of one step into the load `generation`.
    pub(crate) async fn merge_rows(
        &self,
        table: TableId,
        generation: TableGeneration,
        step: &MergeStep,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        if let Some(frame) = block_in_place(|| merge::load_frame(&table, generation, step))? {
            self.load_rows(frame).await?;
        }
        Ok(NodeResponse::Done)
    }
}

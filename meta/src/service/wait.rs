//! Requests that wait until a table's shards serve.

use mneme_proto::control::TableRef;
use mneme_proto::ids::TableId;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use tokio::time::{Instant, timeout_at};

use crate::limits::SERVE_WAIT;
use crate::placement::too_few_nodes;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::Command;

/// The progress of a table's creation.
enum CreationProgress {
    /// All shards serve, or the table is lost and its map says so.
    Over,
    /// A node cannot make its shard.
    Failed(Refusal),
    /// Shards are on dead nodes.
    OnDeadNodes,
    /// `serving` of `all` shards serve.
    UnderWay { serving: u32, all: u32 },
}

/// How far a table's creation is. With `is_new`, it fails if its replica sets cannot be filled.
fn creation_progress(
    state: &State,
    table: TableId,
    is_new: bool,
) -> Result<CreationProgress, Refusal> {
    let record = state.table(&TableRef::Id(table))?;
    if record.state() != TableState::Creating {
        return Ok(CreationProgress::Over);
    }
    if !state.shards_awaiting_dead_nodes(record).is_empty() {
        return Ok(CreationProgress::OnDeadNodes);
    }
    let copies = record.options.copies();
    if is_new && record.tally.replicas < record.spec.shards * copies {
        let too_few = too_few_nodes(copies, record.nodes().len());
        return Ok(CreationProgress::Failed(too_few.into()));
    }
    if let Some((shard, node, why)) = record.failure() {
        let name = state.node(node).map(|n| n.entry.name.clone());
        return Ok(CreationProgress::Failed(Refusal::ShardFailed {
            table: record.spec.name.clone(),
            shard: shard.into(),
            node: name.unwrap_or_default(),
            why: why.into(),
        }));
    }
    Ok(CreationProgress::UnderWay {
        serving: record.tally.serving,
        all: record.tally.replicas,
    })
}

impl Member {
    /// Waits until every shard of a new (or emptied) table serves. A created table that a node
    /// cannot hold is removed again, so that its name is free. Call it within `while_leading`.
    pub(super) async fn wait_until_served(
        &self,
        table: TableId,
        created: bool,
    ) -> Result<(), Declined> {
        let mut revisions = self.view.revisions();
        let deadline = Instant::now() + SERVE_WAIT;
        loop {
            revisions.borrow_and_update();
            let progress = self.view.read(|s| creation_progress(s, table, created))?;
            let failure = match progress {
                CreationProgress::Over => return Ok(()),
                CreationProgress::Failed(refusal) => refusal,
                CreationProgress::OnDeadNodes => match self.move_off_dead_nodes(table).await {
                    Ok(()) => continue,
                    Err(Declined::Refused(Refusal::NoNodes)) => Refusal::NoNodes,
                    Err(declined) => return Err(declined),
                },
                CreationProgress::UnderWay { serving, all } => {
                    if timeout_at(deadline, revisions.changed()).await.is_ok() {
                        continue;
                    }
                    let why = format!(
                        "{serving} of {all} shards serve after {} s; are all nodes up?",
                        SERVE_WAIT.as_secs()
                    );
                    return Err(Refusal::unavailable(why).into());
                }
            };
            if created {
                self.write(Command::AbandonTable { table }).await?;
            }
            return Err(failure.into());
        }
    }
}

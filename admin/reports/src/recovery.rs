//! What a recovery keeps and loses, as `mneme table recover` prints it.

use std::collections::BTreeSet;
use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, RecoveredShard};
use serde::Serialize;

use crate::text::{columns, count, of, plain};

/// The plan of a recovery, or its result.
#[derive(Debug, Serialize)]
pub struct Recovery {
    table: String,
    tenant: String,
    /// Whether the shards were brought back; if not, nothing was changed.
    recovered: bool,
    shards: Vec<ShardLine>,
    dead_nodes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ShardLine {
    shard: u32,
    node: String,
    why: String,
    rows_kept: u64,
    emptied: bool,
    entries_lost: Option<u64>,
    checkpoint_damaged: bool,
    /// Dead nodes whose copies the recovery discards.
    dead_copies: Vec<String>,
}

impl From<RecoveredShard> for ShardLine {
    fn from(shard: RecoveredShard) -> Self {
        Self {
            shard: shard.shard.0,
            node: shard.node,
            why: shard.why,
            rows_kept: shard.rows,
            emptied: shard.is_emptied,
            entries_lost: shard.entries_lost,
            checkpoint_damaged: shard.checkpoint_damaged,
            dead_copies: shard.dead_copies,
        }
    }
}

impl ShardLine {
    fn loss(&self) -> String {
        let pushes = match self.entries_lost {
            Some(0) => "no known push".into(),
            Some(entries) => format!("{} of the log (pushes)", of(entries, "record")),
            None => "an unknown number of pushes".into(),
        };
        let rows = match (self.emptied, self.checkpoint_damaged) {
            (true, _) => "all rows".into(),
            (_, true) => format!("rows of the checkpoint, and {pushes}"),
            _ => pushes,
        };
        match self.dead_copies.join(", ") {
            nodes if nodes.is_empty() => rows,
            nodes => format!("{rows}; the copy on {nodes}"),
        }
    }
}

impl Recovery {
    /// Recovers a table if `accept_loss` is set. Otherwise it only finds what that would lose.
    ///
    /// # Errors
    /// As [`Table::recover_accepting_loss`].
    pub fn run(
        table: &Table,
        accept_loss: bool,
        deadline: Option<Duration>,
    ) -> Result<Self, ClientError> {
        let report = if accept_loss {
            table.recover_accepting_loss(deadline)?
        } else {
            table.plan_recovery(deadline)?
        };
        Ok(Self {
            table: table.spec().name.clone(),
            tenant: table.spec().tenant.clone(),
            recovered: accept_loss && !report.shards.is_empty(),
            shards: report.shards.into_iter().map(Into::into).collect(),
            dead_nodes: report.dead,
        })
    }

    /// How many shards are brought back.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Dead nodes whose shards stay unavailable.
    #[must_use]
    pub fn dead_nodes(&self) -> &[String] {
        &self.dead_nodes
    }

    /// Dead nodes that may have better copies of the shards. The recovery discards those copies.
    #[must_use]
    pub fn dead_copies(&self) -> BTreeSet<&str> {
        let nodes = self.shards.iter().flat_map(|shard| &shard.dead_copies);
        nodes.map(String::as_str).collect()
    }

    /// What each shard keeps and loses, for people.
    #[must_use]
    pub fn text(&self) -> String {
        let line = |shard: &ShardLine| {
            [
                shard.shard.to_string(),
                shard.node.clone(),
                count(shard.rows_kept),
                shard.loss(),
                plain(&shard.why).into(),
            ]
        };
        let header = ["shard", "node", "rows kept", "lost", "cause"];
        columns(&header, self.shards.iter().map(line))
    }
}

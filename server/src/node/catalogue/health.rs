//! Collects unreachable peers and problems with files, for the next heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::health::{NodeHealth, Sickness, VersionHealth};
use mneme_proto::ids::NodeId;
use mneme_proto::map::NodeEntry;

use crate::limits::PROBE_COUNTS_FOR;

/// The node's health apart from that of its disk.
#[derive(Debug, Default)]
pub(crate) struct HealthBoard(Mutex<Board>);

#[derive(Debug, Default)]
struct Board {
    /// The backup nodes of each shard whose primary is here and reaches none of its backups.
    unreached: BTreeSet<NodeId>,
    /// The nodes that the catalogue wants probed.
    probe: Vec<NodeEntry>,
    /// When each probed node last answered.
    reached: BTreeMap<NodeId, Instant>,
    problems: BTreeMap<&'static str, String>,
    versions: VersionHealth,
    progress: u64,
}

impl HealthBoard {
    /// Notes that a primary reaches none of these backups. They are probed until one answers.
    pub(crate) fn note_unreached(&self, backups: Vec<NodeId>) {
        lock(&self.0).unreached.extend(backups);
    }

    /// Notes that a node has answered a probe.
    pub(crate) fn note_reached(&self, node: NodeId) {
        let mut board = lock(&self.0);
        board.reached.insert(node, clock::now());
        if board.unreached.contains(&node) {
            // Primaries that still reach no backup call `note_unreached` again.
            board.unreached.clear();
        }
    }

    /// The nodes to probe.
    pub(crate) fn probes(&self) -> Vec<NodeEntry> {
        lock(&self.0).probe.clone()
    }

    /// Stores the nodes that the catalogue wants probed. If the heartbeat reported a node as
    /// `unreached` and `probe` omits it, that node is dead and is no longer reported.
    pub(super) fn set_probes(&self, unreached: &[NodeId], probe: Vec<NodeEntry>) {
        let mut board = lock(&self.0);
        let is_probed = |node: &NodeId| probe.iter().any(|entry| entry.node == *node);
        (board.unreached).retain(|node| is_probed(node) || !unreached.contains(node));
        board.probe = probe;
    }

    /// Sets or clears the problem message that operators see for `cause`.
    pub(crate) fn set_problem(&self, cause: &'static str, what: Option<String>) {
        match what {
            Some(what) => lock(&self.0).problems.insert(cause, what),
            None => lock(&self.0).problems.remove(cause),
        };
    }

    /// Reads or changes what is reported of the sealed versions.
    pub(crate) fn versions<T>(&self, visit: impl FnOnce(&mut VersionHealth) -> T) -> T {
        visit(&mut lock(&self.0).versions)
    }

    pub(crate) fn set_progress(&self, progress: u64) {
        lock(&self.0).progress = progress;
    }

    /// The report for a heartbeat.
    pub(super) fn report(&self, disk: Option<Sickness>, cache_dir_bytes: u64) -> NodeHealth {
        let mut board = lock(&self.0);
        board
            .reached
            .retain(|_, at| clock::since(*at) < PROBE_COUNTS_FOR);
        let problem = |(cause, what): (&&str, &String)| ((*cause).into(), what.clone());
        NodeHealth {
            disk,
            cache_dir_bytes,
            versions: board.versions.clone(),
            progress: board.progress,
            unreached: board.unreached.iter().copied().collect(),
            reached: board.reached.keys().copied().collect(),
            problems: board.problems.iter().map(problem).collect(),
        }
    }
}

//! Rebuilding a catalogue that lost its disks: collects the records that nodes send, and carries
//! out the operator's rebuild request.
//!
//! The leader keeps the records in memory only. Nodes send them again to the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_proto::control::CatalogueResponse;
use mneme_proto::ids::NodeId;
use mneme_proto::records::{NodeRecords, RebuildPlan, RememberedTable};
use mneme_proto::refusal::Refusal;
use tokio::time::{sleep, timeout};

use crate::limits::{READY_POLL_INTERVAL, REMEMBER_PARTS_MAX, RETURN_WAIT};
use crate::service::answer::{Answer, Asked, unexpected};
use crate::service::member::Member;
use crate::state::State;
use crate::state::command::{Command, Outcome};
use crate::state::rebuild::plan;
use crate::state::record::TableRecord;

/// The records received from one node so far.
#[derive(Debug)]
struct ReceivedRecords {
    records: NodeRecords,
    parts: BTreeMap<u32, Vec<RememberedTable>>,
}

impl ReceivedRecords {
    fn missing(&self) -> Option<u32> {
        (0..self.records.parts).find(|part| !self.parts.contains_key(part))
    }
}

/// The records received from nodes, by node name.
#[derive(Debug, Default)]
pub(super) struct RebuildRecords {
    told: BTreeMap<String, ReceivedRecords>,
    /// The last rebuild with its request's identity, to answer a retry of that request.
    done: Option<(u64, RebuildPlan)>,
}

impl RebuildRecords {
    /// Stores one part of a node's records and returns the next missing part. If two processes use
    /// one name, the newer incarnation wins.
    fn hear(&mut self, mut records: NodeRecords) -> Option<u32> {
        let name = records.entry.name.clone();
        let (part, tables) = (records.part.take(), std::mem::take(&mut records.tables));
        let known = self.told.get(&name).map(|told| &told.records);
        let known = known.map(|known| (known.entry.incarnation, known.digest));
        if known.is_some_and(|(life, _)| life > records.entry.incarnation) {
            return None;
        }
        if known != Some((records.entry.incarnation, records.digest)) {
            self.told.remove(&name);
        }
        let told = self.told.entry(name).or_insert_with(|| ReceivedRecords {
            records,
            parts: BTreeMap::new(),
        });
        if let Some(part) = part.filter(|part| *part < told.records.parts) {
            told.parts.insert(part, tables);
        }
        told.missing()
    }

    /// The records of the nodes whose parts have all arrived.
    fn whole(&self) -> Vec<NodeRecords> {
        let whole = self.told.values().filter(|told| told.missing().is_none());
        let records = |told: &ReceivedRecords| NodeRecords {
            tables: told.parts.values().flatten().cloned().collect(),
            ..told.records.clone()
        };
        whole.map(records).collect()
    }

    /// Names and addresses of the nodes that wait for the rebuild.
    pub(super) fn waiting(&self) -> Vec<(String, String)> {
        let entries = self.told.values().map(|told| &told.records.entry);
        entries
            .map(|e| (e.name.clone(), e.address.clone()))
            .collect()
    }
}

impl Member {
    /// Refuses to allocate anything while nodes remember a catalogue that was lost.
    pub(super) fn check_remembered(&self) -> Result<(), Refusal> {
        let young = self.view.read(State::is_young);
        let rebuild_records = self.rebuild_records();
        let Some((name, _)) = rebuild_records.told.first_key_value().filter(|_| young) else {
            return Ok(());
        };
        let who = match rebuild_records.told.len() {
            1 => format!("node '{name}'"),
            more => format!("node '{name}' (one of {more})"),
        };
        Err(Refusal::AwaitsRebuild { who })
    }

    /// Handles the records of a node whose cluster id differs from this catalogue's.
    pub(super) fn remember(&self, records: NodeRecords) -> Answer {
        let (young, own) = self.view.read(|state| (state.is_young(), state.cluster()));
        if own == Some(records.cluster) {
            // The catalogue has just been rebuilt.
            return Ok(CatalogueResponse::Remembered { missing: None });
        }
        if !young {
            return Err(Refusal::Schema {
                field: format!("node '{}'", records.entry.name),
                why: format!(
                    "it belongs to cluster {:016x}, and this catalogue has tables of another: give \
                     the node its own catalogue, or an empty --data to begin anew",
                    records.cluster.0
                ),
            }
            .into());
        }
        if records.parts > REMEMBER_PARTS_MAX {
            return Err(Refusal::Limit {
                what: "parts of what a node remembers".into(),
                asked: records.parts.into(),
                used: 0,
                limit: REMEMBER_PARTS_MAX.into(),
            }
            .into());
        }
        let missing = self.rebuild_records().hear(records);
        Ok(CatalogueResponse::Remembered { missing })
    }

    /// Rebuilds the catalogue from the nodes' records, or with `dry_run` only returns the plan. If
    /// a known node has not sent its records, the rebuild happens only when `sure` is set.
    pub(super) async fn rebuild(&self, asked: &Asked<'_>, dry_run: bool, sure: bool) -> Answer {
        let identity = asked.identity;
        if let Some((_, done)) = self
            .rebuild_records()
            .done
            .as_ref()
            .filter(|d| d.0 == identity)
        {
            return Ok(CatalogueResponse::Rebuilt(done.clone()));
        }
        if !self.view.read(State::is_young) {
            return Err(Refusal::Schema {
                field: "catalogue rebuild".into(),
                why: "this catalogue knows its tables: there is nothing to rebuild".into(),
            }
            .into());
        }
        let records = self.rebuild_records().whole();
        let (rebuilt, mut plan) = plan(&records)?;
        if dry_run || (!sure && plan.missing().next().is_some()) {
            return Ok(CatalogueResponse::Rebuilt(plan));
        }
        // Wait until the lost catalogue's leases have expired, as after a change of leader.
        let left = {
            let (leases, now) = self.leases();
            leases.others_left(now)
        };
        sleep(left).await;
        let outcome = self.write(Command::Rebuild(rebuilt)).await?;
        let Outcome::Done { revision } = outcome else {
            return Err(unexpected(&outcome));
        };
        plan.done = Some(revision);
        tracing::info!(term = plan.term, %revision, "the catalogue was rebuilt");
        let nodes: BTreeSet<_> = records.iter().map(|node| node.entry.node).collect();
        let rebuilt_at = {
            let (mut leases, now) = self.leases();
            for node in records.into_iter().filter(|node| !node.entry.dead) {
                // The node has one full lease in which to come back.
                leases.hear(node.entry.node, node.entry.incarnation, now, node.pools);
            }
            now
        };
        {
            let mut rebuild_records = self.rebuild_records();
            rebuild_records.told.clear();
            rebuild_records.done = Some((identity, plan.clone()));
        }
        // Slower nodes do not delay the answer: clients that need their rows wait for them.
        let _ = timeout(RETURN_WAIT, self.until_back(&nodes, rebuilt_at)).await;
        Ok(CatalogueResponse::Rebuilt(plan))
    }

    /// Waits until `nodes` have renewed their leases and serve all shards that they still hold.
    async fn until_back(&self, nodes: &BTreeSet<NodeId>, since: Duration) {
        let is_back = || {
            let (leases, now) = self.leases();
            let renewed = |node| leases.silent(node, now) < now.saturating_sub(since);
            let serves = |table: &TableRecord| {
                let mut its = table.replicas().filter(|r| nodes.contains(&r.node));
                table.loading || its.all(|r| r.gone || r.region(table.generation).is_some())
            };
            nodes.iter().copied().all(renewed) && self.view.read(|s| s.tables().all(serves))
        };
        while !is_back() {
            sleep(READY_POLL_INTERVAL).await;
        }
    }
}

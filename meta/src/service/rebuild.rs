//! Rebuilding a catalogue that lost its disks: collects the records that nodes send, and carries
//! out the operator's rebuild request.
//!
//! The leader keeps the records in memory only. Nodes send them again to the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_proto::backup::CatalogueBackup;
use mneme_proto::control::CatalogueResponse;
use mneme_proto::ids::NodeId;
use mneme_proto::lineage::{self, Leader, Lineage};
use mneme_proto::records::{NodeRecords, RebuildPlan, RememberedTable};
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::ADMIN_PREFIX;
use mneme_proto::version::CLUSTER_VERSIONS;
use tokio::time::{sleep, timeout};

use crate::limits::{REMEMBER_PARTS_MAX, REMEMBERED_WITHIN, RETURN_WAIT};
use crate::log_store::format;
use crate::service::answer::{Answer, RequestOrigin, unexpected};
use crate::service::member::Member;
use crate::state::State;
use crate::state::backup::{self, Restoration};
use crate::state::command::{Command, Outcome};
use crate::state::maintenance::Upkeep;
use crate::state::rebuild::{plan_from, refused};
use crate::state::record::TableRecord;

/// The records received from one node so far.
#[derive(Debug)]
struct ReceivedRecords {
    records: NodeRecords,
    /// The sequence of catalogue leaders that the node had followed.
    lineage: Lineage,
    /// When the node last sent them.
    received_at: Duration,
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
    by_node: BTreeMap<String, ReceivedRecords>,
    /// The last rebuild with its request's identity, to answer a retry of that request.
    done: Option<(u64, RebuildPlan)>,
}

impl RebuildRecords {
    /// Stores one part of a node's records and returns the next missing part. If two processes use
    /// one name, the newer incarnation wins.
    fn record(&mut self, mut records: NodeRecords, lineage: Lineage, now: Duration) -> Option<u32> {
        let name = records.entry.name.clone();
        let part = records.part.take();
        let tables = std::mem::take(&mut records.tables);
        let known = self.by_node.get(&name).map(|sent| &sent.records);
        let known = known.map(|known| (known.entry.incarnation, known.digest));
        if known.is_some_and(|(incarnation, _)| incarnation > records.entry.incarnation) {
            return None;
        }
        if known != Some((records.entry.incarnation, records.digest)) {
            self.by_node.remove(&name);
        }
        let sent = self.by_node.entry(name).or_insert_with(|| ReceivedRecords {
            records,
            lineage: Lineage::default(),
            received_at: now,
            parts: BTreeMap::new(),
        });
        sent.lineage = lineage;
        sent.received_at = now;
        if let Some(part) = part.filter(|part| *part < sent.records.parts) {
            sent.parts.insert(part, tables);
        }
        sent.missing()
    }

    /// The records of the nodes whose parts have all arrived.
    fn whole(&self) -> Vec<NodeRecords> {
        let received = self.by_node.values();
        let whole = received.filter(|sent| sent.missing().is_none());
        let records = |sent: &ReceivedRecords| NodeRecords {
            tables: sent.parts.values().flatten().cloned().collect(),
            ..sent.records.clone()
        };
        whole.map(records).collect()
    }

    /// Returns the longest sequence of catalogue leaders that a node has followed, and fails unless
    /// it extends every other node's. On a conflict, stopped nodes are forgotten first.
    fn history(&mut self, now: Duration) -> Result<Lineage, Refusal> {
        let longest = |sent: &BTreeMap<String, ReceivedRecords>| {
            let lineages = sent.values().map(|sent| &sent.lineage);
            let longest = lineages.reduce(|a, b| if b.continues(a) { b } else { a });
            let longest = longest.cloned().unwrap_or_default();
            let (along, apart): (Vec<_>, Vec<_>) =
                (sent.keys().cloned()).partition(|name| longest.continues(&sent[name].lineage));
            (longest, along, apart)
        };
        if !longest(&self.by_node).2.is_empty() {
            self.by_node
                .retain(|_, sent| now < sent.received_at + REMEMBERED_WITHIN);
        }
        let (longest, mut along, apart) = longest(&self.by_node);
        let Some(other) = apart.first().map(|name| &self.by_node[name].lineage) else {
            return Ok(longest);
        };
        along.retain(|name| other.diverges_from(&self.by_node[name].lineage));
        Err(refused(format!(
            "the catalogue was once started from an old copy, and {} followed another history than \
             {}: stop the nodes that followed the old copy, rebuild with --yes, and readmit them \
             with `mneme node rejoin`",
            apart.join(", "),
            along.join(", "),
        )))
    }

    /// Names and addresses of the nodes that wait for the rebuild.
    pub(super) fn waiting(&self) -> Vec<(String, String)> {
        let entries = self.by_node.values().map(|sent| &sent.records.entry);
        entries
            .map(|e| (e.name.clone(), e.address.clone()))
            .collect()
    }
}

/// Removes a tenant's admin from the backup if a node's newer record of one of the tenant's tables
/// no longer lists that admin (I-13).
fn drop_former_admins(backup: &mut CatalogueBackup, records: &[NodeRecords]) {
    let tables = records.iter().flat_map(|node| &node.tables);
    let newer = tables.map(|table| &table.record);
    let newer = newer.filter(|record| record.revision > backup.lineage.revision);
    for tenant in &mut backup.tenants {
        let own = newer.clone().filter(|r| r.spec.tenant == tenant.name);
        if let Some(newest) = own.max_by_key(|record| record.revision) {
            let listed = newest.grants.iter();
            let listed = listed.filter_map(|grant| grant.principal.strip_prefix(ADMIN_PREFIX));
            (tenant.admins).retain(|admin| listed.clone().any(|listed| listed == admin));
        }
    }
}

/// Returns the rebuild command and its plan. The rebuilt cluster has the lowest version that its
/// records need, but at least the oldest that this release speaks. A higher one would shut out the
/// nodes of an unfinished upgrade.
fn plan_rebuild(
    upkeep: &Upkeep,
    records: &[NodeRecords],
    mut lineage: Lineage,
    mut backup: Option<CatalogueBackup>,
) -> Result<(Command, RebuildPlan), Refusal> {
    backup.iter().try_for_each(backup::check)?;
    if let Some(backup) = &mut backup {
        drop_former_admins(backup, records);
    }
    let (rebuilt, plan) = plan_from(records, backup.as_ref())?;
    let has_history = !lineage.leaders.is_empty();
    let version = format::cluster_version(&(&rebuilt, &backup)).max(*CLUSTER_VERSIONS.start());
    upkeep.check_version("this rebuild", version)?;
    if let Some(backup) = &backup {
        let is_same_term = backup.lineage.revision.term() == lineage.revision.term();
        if is_same_term && backup.lineage.diverges_from(&lineage) {
            let why = "the backup is of a catalogue that the nodes have not followed: give \
                       another one";
            return Err(refused(why.into()));
        }
    }
    let leader = Leader {
        id: mneme_host::random(),
        from: lineage.revision,
        term: rebuilt.term,
    };
    if has_history {
        lineage::append(&mut lineage.leaders, leader);
    }
    let rebuilt = Some((rebuilt, version, lineage.leaders));
    let restoration = Box::new(Restoration { rebuilt, backup });
    Ok((Command::Restore(restoration), plan))
}

impl Member {
    /// Answers with a backup of the catalogue data that the nodes' records cannot restore.
    pub(super) fn backup(&self) -> Answer {
        self.check_no_rebuild_pending()?;
        let backup = self.view.read(State::backup);
        Ok(CatalogueResponse::Backup(Box::new(backup)))
    }

    /// Refuses to allocate anything while nodes remember a catalogue that was lost.
    pub(super) fn check_no_rebuild_pending(&self) -> Result<(), Refusal> {
        let young = self.view.read(State::is_young);
        let rebuild_records = self.rebuild_records();
        let Some((name, _)) = rebuild_records.by_node.first_key_value().filter(|_| young) else {
            return Ok(());
        };
        let who = match rebuild_records.by_node.len() {
            1 => format!("node '{name}'"),
            more => format!("node '{name}' (one of {more})"),
        };
        Err(Refusal::AwaitsRebuild { who })
    }

    /// Handles the records of a node whose cluster id differs from this catalogue's.
    pub(super) fn remember(&self, records: NodeRecords, lineage: Lineage) -> Answer {
        let (young, own) = self.view.read(|state| (state.is_young(), state.cluster()));
        if own == Some(records.cluster) {
            // The catalogue has just been rebuilt.
            return Ok(CatalogueResponse::Remembered { missing: None });
        }
        if !young {
            let node = format!("node '{}'", records.entry.name);
            let why = format!(
                "it belongs to cluster {:016x}, and this catalogue has tables of another: give the \
                 node its own catalogue, or an empty --data to begin anew",
                records.cluster.0
            );
            return Err(Refusal::schema(node, why).into());
        }
        if records.parts > REMEMBER_PARTS_MAX {
            let what = "parts of a node's records";
            let refusal = Refusal::too_large(what, records.parts.into(), REMEMBER_PARTS_MAX.into());
            return Err(refusal.into());
        }
        let now = self.leader.now();
        let missing = self.rebuild_records().record(records, lineage, now);
        Ok(CatalogueResponse::Remembered { missing })
    }

    /// Rebuilds the catalogue from the nodes' records, or with `dry_run` only returns the plan. If
    /// a known node has not sent its records, the rebuild happens only when `sure` is set.
    pub(super) async fn rebuild(
        &self,
        origin: &RequestOrigin<'_>,
        dry_run: bool,
        sure: bool,
        backup: Option<CatalogueBackup>,
    ) -> Answer {
        let identity = origin.identity;
        if let Some((request, done)) = &self.rebuild_records().done
            && *request == identity
        {
            return Ok(CatalogueResponse::Rebuilt(done.clone()));
        }
        if !self.view.read(State::is_young) {
            let why = "this catalogue knows its tables: there is nothing to rebuild";
            return Err(refused(why.into()).into());
        }
        let now = self.leader.now();
        let lineage = self.rebuild_records().history(now)?;
        let (records, is_awaited) = {
            let received = self.rebuild_records();
            (received.whole(), !received.by_node.is_empty())
        };
        let upkeep = self.view.read(|state| state.upkeep().clone());
        let (command, mut plan) = match backup {
            Some(backup) if !is_awaited => return self.fill(backup, dry_run).await,
            backup => plan_rebuild(&upkeep, &records, lineage, backup)?,
        };
        if dry_run || (!sure && plan.missing().next().is_some()) {
            return Ok(CatalogueResponse::Rebuilt(plan));
        }
        // Wait until the lost catalogue's leases have expired, as after a change of leader.
        let left = {
            let (leases, now) = self.leader.leases();
            leases.others_left(now)
        };
        sleep(left).await;
        let outcome = self.write(command).await?;
        let Outcome::Done { revision } = outcome else {
            return Err(unexpected(&outcome));
        };
        plan.done = Some(revision);
        tracing::info!(term = plan.term, %revision, "the catalogue was rebuilt");
        let nodes: BTreeSet<_> = records.iter().map(|node| node.entry.node).collect();
        let rebuilt_at = {
            let (mut leases, now) = self.leader.leases();
            for node in records.into_iter().filter(|node| !node.entry.dead) {
                // The node has one full lease in which to come back.
                leases.record_heartbeat(node.entry.node, node.entry.incarnation, now, node.pools);
            }
            now
        };
        {
            let mut rebuild_records = self.rebuild_records();
            rebuild_records.by_node.clear();
            rebuild_records.done = Some((identity, plan.clone()));
        }
        // Slower nodes do not delay the answer: clients that need their rows wait for them.
        let _ = timeout(RETURN_WAIT, self.wait_for_nodes(&nodes, rebuilt_at)).await;
        Ok(CatalogueResponse::Rebuilt(plan))
    }

    /// Fills a new cluster from a backup. The answer is a plan without nodes.
    async fn fill(&self, mut backup: CatalogueBackup, dry_run: bool) -> Answer {
        // Bundles are restored after their tables.
        backup.bundles.clear();
        backup::check(&backup)?;
        if !dry_run {
            let rebuilt = None;
            let backup = Some(backup);
            let restoration = Box::new(Restoration { rebuilt, backup });
            self.write(Command::Restore(restoration)).await?;
        }
        Ok(CatalogueResponse::Rebuilt(self.view.read(|state| {
            RebuildPlan {
                cluster: state.cluster().unwrap_or_default(),
                term: state.term(),
                nodes: Vec::new(),
                tables: Vec::new(),
                done: (!dry_run).then(|| state.revision()),
            }
        })))
    }

    /// Waits until `nodes` have renewed their leases and serve all shards that they still hold.
    async fn wait_for_nodes(&self, nodes: &BTreeSet<NodeId>, since: Duration) {
        self.leader
            .wait_for(|view| nodes.iter().all(|node| view.has_renewed(*node, since)))
            .await;
        // Only a new revision can change this, so heartbeats cause no scan of all shards.
        let serves = |table: &TableRecord| {
            let mut its = table.replicas().filter(|r| nodes.contains(&r.node));
            table.loading || its.all(|r| r.gone || r.region(table.generation).is_some())
        };
        let mut revisions = self.view.revisions();
        while !self.view.read(|s| s.tables().all(serves)) && revisions.changed().await.is_ok() {}
    }
}

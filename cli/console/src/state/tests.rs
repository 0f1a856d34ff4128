//! Problems, events and progress, from observations that the tests make up.

use mneme_admin::reports::CacheLine;
use mneme_client::{
    Dtype, MoveCause, MoveGroup, NodeStatus, PoolReport, RowSchema, TableKind, TableOptions,
    TableSpec, TableState, TableSummary, Tier,
};
use mneme_proto::map::NodeEntry;

use super::*;
use crate::limits::HISTORY_MS;

const NOW_MS: u64 = 1_800_000_000_000;

fn node(number: u64) -> NodeStatus {
    NodeStatus {
        entry: NodeEntry {
            node: number.into(),
            incarnation: 1.into(),
            name: format!("n{number}"),
            address: "127.0.0.1:1".into(),
            domain: "rack".into(),
            dead: false,
            media: Vec::new(),
        },
        alive: true,
        silent_ms: 100,
        pools: vec![PoolReport {
            spec: "dram:1GiB".into(),
            tier: Tier::Dram,
            limit_bytes: 1 << 30,
            used_bytes: 1 << 20,
            damaged_regions: 0,
        }],
        shards: 4,
        cert_not_after_s: None,
        disk: None,
    }
}

fn table(id: u64) -> TableSummary {
    let schema = RowSchema::single(Dtype::F32, 4);
    TableSummary {
        table: id.into(),
        spec: TableSpec::new(format!("t{id}"), TableKind::Hashed, schema),
        state: TableState::Mutable,
        generation: 0.into(),
        rows: 10,
        bytes: 1000,
    }
}

fn healthy(nodes: u64, tables: u64) -> Observation {
    Observation {
        status: ClusterStatus {
            cluster: 1.into(),
            revision: 1.into(),
            leader: 1,
            members: vec![(1, "127.0.0.1:2".into())],
            nodes: (1..=nodes).map(node).collect(),
            tables: (1..=tables).map(table).collect(),
            waiting: Vec::new(),
            member_certs_not_after_s: Vec::new(),
        },
        upkeep: MaintenanceStatus::default(),
        copies: Vec::new(),
        bundles: Vec::new(),
        health: ClusterHealth::default(),
        members: Vec::new(),
        tenants: Vec::new(),
        outages: BTreeMap::new(),
        traffic: Traffic::default(),
    }
}

/// Node n2 is dead, and the repair of table t1 has this much left.
fn repairing(bytes_left: u64) -> Observation {
    let (mut seen, mut options) = (healthy(3, 1), TableOptions::default());
    options.replicas = 2;
    seen.status.nodes[1].entry.dead = true;
    seen.copies = vec![TableCopies::count(1.into(), &options, true, [1, 2])];
    let mut group = MoveGroup::new("t1".into(), MoveCause::Repair);
    (group.shards, group.running, group.bytes_left) = (1, 1, bytes_left);
    seen.upkeep.moves = vec![group];
    seen
}

fn said(overview: &Overview) -> Vec<&str> {
    overview.problems.iter().map(|p| p.what.as_str()).collect()
}

#[test]
fn a_dead_node_and_its_repair_appear_as_problems_and_events() {
    let before = Overview::default().next(healthy(3, 1), NOW_MS);
    assert!(before.problems.is_empty() && before.events.is_empty());
    let during = before.next(repairing(1000), NOW_MS + 1000);
    let problems = ["Node n2 is dead.", "Table t1 lacks copies of 1 shard."];
    assert_eq!(said(&during), problems);
    assert!(during.problems[0].remedy.contains("`mneme node drain n2`"));
    let later = during.next(repairing(250), NOW_MS + 2000);
    assert_eq!(
        (later.moves[0].bytes_left, later.moves[0].bytes),
        (250, 1000)
    );
    let after = later.next(healthy(3, 1), NOW_MS + 3000);
    let events: Vec<_> = after.events.iter().rev().map(|e| e.text.as_str()).collect();
    let expected = [
        "Node n2 died.",
        "Table t1 lacks copies.",
        "Moves of copies are planned: repair.",
        "Node n2 is back.",
        "Moves of copies have ended: repair.",
        "Table t1 is repaired: it has all its copies again.",
    ];
    assert_eq!(events, expected);
}

#[test]
fn events_of_one_second_are_in_the_order_of_cause_and_effect() {
    let before = Overview::default().next(healthy(1, 1), NOW_MS);
    let silent = before.unanswered("it has no leader", NOW_MS + 1000);
    let mut seen = healthy(1, 1);
    seen.status.members[0].0 = 2;
    seen.status.leader = 2;
    // The table was dropped and created again.
    seen.status.tables[0].table = TableId(2);
    let after = silent.next(seen, NOW_MS + 2000);
    let events: Vec<_> = after.events.iter().rev().map(|e| e.text.as_str()).collect();
    let expected = [
        "The catalogue stopped answering.",
        "Member 2 became the leader.",
        "The catalogue answers.",
        "Table t1 disappeared.",
        "Table t1 appeared.",
    ];
    assert_eq!(events, expected);
}

#[test]
fn a_large_outage_gives_few_problems_and_a_small_overview() {
    let mut seen = healthy(200, 3000);
    (seen.status.nodes[..100].iter_mut()).for_each(|node| node.entry.dead = true);
    seen.status.nodes[150].pools[0].used_bytes = 1000 << 20;
    seen.status.nodes[151].cert_not_after_s = Some(NOW_MS / 1000 + 86_400);
    seen.outages = (1..=3000).map(|id| (TableId(id), 2)).collect();
    let overview = Overview::default().next(seen, NOW_MS);
    let problems = [
        "100 nodes (n1, n2, n3, n4 and 96 more) are dead.",
        "3000 tables (t1, t2, t3, t4 and 2996 more) have 6,000 shards that no node serves.",
        "Node n151 has used over 90 % of a memory pool.",
        "Node n152 has a certificate that expires within 30 days.",
    ];
    assert_eq!(said(&overview), problems);
    assert_eq!(overview.tiers[0].limit_bytes, 100 << 30);
    assert!(serde_json::to_vec(&overview).unwrap().len() < 150_000);
}

#[test]
fn the_last_lists_stay_while_the_catalogue_does_not_answer() {
    let before = Overview::default().next(healthy(2, 1), NOW_MS);
    let silent = before.unanswered("it has no leader", NOW_MS + 1000);
    let silent = silent.unanswered("it has no leader", NOW_MS + 2000);
    assert_eq!((silent.nodes.len(), silent.answered_ms), (2, NOW_MS));
    assert_eq!(
        said(&silent),
        ["The console gets no answer: it has no leader."]
    );
    assert_eq!(silent.next(healthy(2, 1), NOW_MS + 3000).events.len(), 2);
}

#[test]
fn history_is_bounded() {
    let mut history = History::default();
    for time_ms in (NOW_MS..NOW_MS + 2 * HISTORY_MS).step_by(10_000) {
        history.add(&Overview::default().next(healthy(1, 1), time_ms));
    }
    let (chart, kept) = (
        history.chart(Grouping::Total),
        HISTORY_MS as usize / 10_000 + 1,
    );
    assert_eq!(
        (chart.times_ms.len(), chart.series[0].1.len()),
        (kept, kept)
    );
    assert!(history.chart(Grouping::Table).series.is_empty());
}

#[test]
fn a_tenant_without_tables_is_listed_and_one_near_its_quota_is_a_problem() {
    let (mut seen, mut red) = (healthy(1, 1), TenantStatus::default());
    (red.name, red.limits.max_bytes, red.usage.bytes) = ("red".into(), Some(1000), 901);
    seen.tenants = vec![red];
    seen.status.tables[0].spec.tenant = "blue".into();
    let now = Overview::default().next(seen, NOW_MS);
    let listed = now.tenants.iter().map(|t| (&*t.name, t.account.is_some()));
    assert!(listed.eq([("blue", false), ("red", true)]));
    assert_eq!(now.problems.len(), 1);
    assert!(now.problems[0].remedy.contains("mneme tenant set red"));
}

#[test]
fn notes_on_nodes_and_tables_are_problems_whose_commands_name_the_tenant() {
    use mneme_proto::health::{NodeProblem, TableNotes};
    let (mut seen, mut notes) = (healthy(1, 1), TableNotes::default());
    (notes.table, notes.is_restoring, notes.shards_in_one_domain) = (1.into(), true, 2);
    seen.health.tables = vec![notes];
    seen.health.nodes = vec![NodeProblem::new("n1", "disk_hung", "its disk hangs".into())];
    seen.status.tables[0].spec.tenant = "red".into();
    let mut before = Overview::default();
    before.viewer.tenant = "red".into();
    let now = before.next(seen, NOW_MS);
    let [node, restore, domain] = &now.problems[..] else {
        panic!("{:?}", now.problems);
    };
    assert_eq!(node.what, "Node n1: its disk hangs.");
    assert!(restore.remedy.contains("`mneme table set red/t1 --opt"));
    assert!(domain.what.contains("2 shards in one failure domain"));
    assert!(now.tables[0].is_troubled());
}

#[test]
fn a_cache_on_a_dead_node_is_a_warning_without_the_advice_of_replicas() {
    let (mut seen, mut cache) = (healthy(2, 1), CacheLine::default());
    cache.id = 1.into();
    seen.outages.insert(cache.id, 2);
    seen.traffic.caches.push(cache);
    let problems = Overview::default().next(seen, NOW_MS).problems;
    let [problem] = &problems[..] else {
        panic!("{problems:?}");
    };
    assert_eq!(problem.severity, Severity::Warning);
    assert!(problem.what.starts_with("Cache "), "{problem:?}");
}

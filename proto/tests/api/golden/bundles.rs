//! Tagged fields, and the parts of the messages about bundles, merges and erasures that the
//! shared samples leave empty.

use mneme_proto::backup::CatalogueBackup;
use mneme_proto::bundle::{
    BundleEdit, BundleList, BundleName, BundleQuery, BundleRecord, BundleTable, OpenVersion,
    Selector, VersionRecord,
};
use mneme_proto::cache::{CacheUsage, Located, Ticket};
use mneme_proto::control::{NodeResponse, SealedReplica};
use mneme_proto::grant::Level;
use mneme_proto::health::NodeHealth;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::maintenance::MaintenanceStatus;
use mneme_proto::publish::{EraseStep, FoundRows, MergeStep, RowSums, Switch, VersionNote};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Optimizer;
use mneme_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use mneme_proto::table_options::{RowSeed, TableOptions};
use mneme_proto::traffic::LastUse;

use super::nested::archive;
use super::{check_golden, listed};
use crate::samples;

const TABLE: TableId = TableId(1);
const GENERATION: TableGeneration = TableGeneration(2);

fn name() -> BundleName {
    BundleName::parse("ranker", "red").unwrap()
}

fn bundle() -> BundleRecord {
    let table = BundleTable {
        made_by: 3,
        id: TABLE,
    };
    let version = VersionRecord {
        note: "early".into(),
        committed_ms: 4,
        tables: [("users".into(), table)].into(),
    };
    BundleRecord {
        name: name(),
        last: 5,
        open: Some(OpenVersion {
            number: 6,
            note: "late".into(),
            begun_ms: 7,
            writers: vec!["bob".into()],
        }),
        versions: [(8, version)].into(),
        ended: [(9, true)].into(),
        labels: [("live".into(), 10)].into(),
        unconfirmed: [("canary".into(), 11)].into(),
        grants: [("ann".into(), Level::Write)].into(),
    }
}

fn table_options() -> TableOptions {
    let note = VersionNote {
        base: Some(TableGeneration(12)),
        source_digest: Some(13),
        non_finite_rows: 14,
        published_ms: Some(15),
    };
    let mut options = samples::map().options;
    options.protected_from_drop = true;
    options.signed_keys = true;
    options.columns = vec!["x".into(), "y".into()];
    options.version_notes.insert(GENERATION, note);
    options.filled_from = Some((RowSeed::of_new_table(&samples::spec()), Some(16)));
    options.cache_disk_bytes = 17;
    options
}

fn cache_usage() -> CacheUsage {
    let mut usage = CacheUsage::default();
    usage.disk_values = 18;
    usage.disk_used_bytes = 19;
    usage.disk_hits = 20;
    usage.disk_errors = 21;
    usage.evicted_unwritten = 22;
    usage
}

fn catching_up(rule: &str, more: &[(String, String)]) -> Optimizer {
    let options = [more, &[("step".into(), "catch_up".into())]].concat();
    Optimizer::from_options(rule, &options).unwrap()
}

/// Tags 13 to 32. Those that are required in a table's options are optional in its map.
#[test]
fn tagged_fields() {
    let mut map = samples::map();
    map.options = table_options();
    let mut of_new_table = table_options();
    of_new_table.nodes_max = 23;
    let mut backup = CatalogueBackup::default();
    backup.bundles = vec![bundle()];
    backup.keeps_primaries = true;
    let mut status = MaintenanceStatus::default();
    status.evens_primaries = true;
    let archives = [
        archive(&SnapshotResponse::Restored {
            rows: vec![24],
            next_chunk: None,
            sums: vec![RowSums {
                non_finite_rows: 25,
                source_digest: 26,
            }],
            errors: Default::default(),
        }),
        archive(&of_new_table),
        map.to_bytes().to_vec(),
        archive(&catching_up("sgd", &[("momentum".into(), "0.5".into())])),
        archive(&catching_up("adam", &[])),
        archive(&catching_up("adamw", &[])),
        archive(&SnapshotRequest::Begin {
            lane: 27,
            generation: GENERATION,
            shards: vec![ShardIndex(28)],
            with_usage: false,
            state_bytes: 29,
        }),
        archive(&backup),
        archive(&status),
        archive(&NodeHealth {
            cache_dir_bytes: 30,
            ..NodeHealth::default()
        }),
        archive(&Located {
            length: 31,
            ticket: Ticket {
                generation: 32.into(),
                number: 33,
            },
            pieces: Vec::new(),
            is_on_disk: true,
        }),
        archive(&cache_usage()),
    ];
    assert!(archives.iter().all(|one| one.starts_with(b"\xFFmnemetg")));
    check_golden("tags_13_to_32", &listed(archives.into_iter()));
}

#[test]
fn bundles() {
    let edits = vec![
        BundleEdit::Begin {
            number: Some(34),
            note: "late".into(),
            writers: vec!["bob".into()],
            replace_open: true,
            spare_ms: 0,
        },
        BundleEdit::Commit {
            number: 35,
            reuse: vec![("users".into(), 36)],
            adopt: true,
        },
        BundleEdit::Discard { number: 37 },
        BundleEdit::Label {
            label: "live".into(),
            from: Some(38),
            to: Some(39),
        },
        BundleEdit::Drop {
            number: 40,
            unused: Some(vec![TABLE]),
        },
        BundleEdit::DropAll,
        BundleEdit::Grant {
            principal: "ann".into(),
            level: Some(Level::Write),
        },
        BundleEdit::Restore(Box::new(bundle())),
    ];
    let resolve = |selector| BundleQuery::Resolve {
        bundle: name(),
        selector,
        known: Some((41, 42)),
        wait_ms: 43,
    };
    let queries = vec![
        BundleQuery::Get(name()),
        resolve(Selector::Label("live".into())),
        resolve(Selector::Number(44)),
    ];
    let list = BundleList {
        bundles: vec![bundle()],
        now_ms: 45,
        are_left_out_of_backup: true,
    };
    let last_use = LastUse {
        pull_idle_ms: 46,
        push_idle_ms: 47,
        handle_idle_ms: 48,
        has_views: true,
    };
    let archives = [
        archive(&edits),
        archive(&queries),
        archive(&list),
        archive(&NodeResponse::LastUse(vec![(TABLE, last_use)])),
        archive(&Refusal::UnknownBundle { why: "gone".into() }),
    ];
    check_golden("bundles", &listed(archives.into_iter()));
}

#[test]
fn merges_and_erasures() {
    let switch = Switch {
        table: TABLE,
        erasures: Vec::new(),
        from: GENERATION,
        to: TableGeneration(49),
        replicas: vec![SealedReplica {
            shard: ShardIndex(50),
            node: 51.into(),
            incarnation: 52.into(),
            region: samples::descriptor(),
        }],
    };
    let archives = [
        archive(&MergeStep {
            base: GENERATION,
            shard: ShardIndex(53),
            first: 54,
            slots: 55,
            to: 56,
            deleted: vec![57],
            replaced: vec![58],
            rows: vec![59],
        }),
        archive(&vec![
            EraseStep::Announce(60),
            EraseStep::BeginLoad,
            EraseStep::Replace(switch),
            EraseStep::ReleasePrevious(GENERATION),
            EraseStep::ReleaseMutable,
        ]),
        archive(&FoundRows {
            shards: vec![ShardIndex(61)],
            keys: vec![62],
            has_files: true,
        }),
    ];
    check_golden("merges_and_erasures", &listed(archives.into_iter()));
}

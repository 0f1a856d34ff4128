//! Publishing: whole or not at all (I-8).

use std::assert_matches;

use mneme_meta::limits::LOADS_OPEN_MAX;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::maintenance::Announcer;
use mneme_proto::control::{SealedReplica, ShardReport, ShardStatus, TableRef};
use mneme_proto::ids::{Epoch, Generation, ShardIndex, TableGeneration, TableId};
use mneme_proto::maintenance::{Maintenance, Versions};
use mneme_proto::map::TableState;
use mneme_proto::publish::{EraseStep, Switch, VersionNote};
use mneme_proto::refusal::Refusal;

use crate::fixture::{Cluster, Process, refusal_of, shard_id, spec};

/// Loads a version, and returns what publishes it in place of the current one.
fn loaded(cluster: &mut Cluster, table: TableId, nodes: &mut [Process]) -> Switch {
    Switch {
        table,
        erasures: Vec::new(),
        from: cluster.record(table).generation,
        to: cluster.begin_load(table),
        replicas: cluster.sealed(table, nodes),
    }
}

fn publish_all(cluster: &mut Cluster, all: &[&Switch]) -> Outcome {
    let all = all.iter().copied().cloned().collect();
    cluster.state.apply(Command::PublishAll(all))
}

/// I-8.
#[test]
fn tables_switch_all_or_none_and_only_from_the_expected_version() {
    let (mut cluster, mut nodes, users) = Cluster::with_table(["n1", "n2"]);
    let items = cluster.served_table(spec("items"), &mut nodes);
    let of_users = loaded(&mut cluster, users, &mut nodes);
    let late = loaded(&mut cluster, items, &mut nodes);
    let other = cluster.import(items, &mut nodes);
    let of_items = loaded(&mut cluster, items, &mut nodes);
    let mut incomplete = of_items.clone();
    incomplete.replicas.pop();

    let before = cluster.state.clone();
    let refusal = refusal_of(publish_all(&mut cluster, &[&of_users, &late]));
    assert_contains!(refusal, &format!("it has version {other}, not 0"));
    refusal_of(publish_all(&mut cluster, &[&of_users, &incomplete]));
    refusal_of(publish_all(&mut cluster, &[&of_users, &of_users]));
    assert_eq!(cluster.state, before);

    assert_matches!(
        publish_all(&mut cluster, &[&of_users, &of_items]),
        Outcome::Done { .. }
    );
    let versions = [users, items].map(|table| cluster.map(table).generation);
    assert_eq!(versions, [of_users.to, of_items.to]);
    assert_eq!(cluster.state.revision().0, before.revision().0 + 1);

    let published = cluster.state.clone();
    assert_matches!(
        publish_all(&mut cluster, &[&of_users, &of_items]),
        Outcome::Done { .. }
    );
    assert_eq!(cluster.state, published, "a repeat changes nothing");
}

/// A staged merge may be published by a client that knows nothing of its base.
#[test]
fn a_version_with_a_base_replaces_no_other_until_it_has_been_published() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let base = cluster.import(table, &mut nodes);
    let note = VersionNote {
        base: Some(base),
        source_digest: Some(7),
        ..VersionNote::default()
    };
    let [first, second] = [(); 2].map(|()| {
        let merge = loaded(&mut cluster, table, &mut nodes);
        let noted = cluster
            .state
            .apply(Command::NoteVersion(table, merge.to, note, Vec::new()));
        assert_matches!(noted, Outcome::Done { .. });
        merge
    });
    assert_matches!(
        cluster.publish(table, first.to, first.replicas.clone()),
        Outcome::Done { .. }
    );
    let refusal = refusal_of(cluster.publish(table, second.to, second.replicas));
    assert_contains!(refusal, "another version was published or a rollback ran");

    // A rollback to the merge is no merge, and the digest lasts as long as its version.
    cluster.import(table, &mut nodes);
    assert_matches!(
        cluster.publish(table, first.to, first.replicas),
        Outcome::Done { .. }
    );
    let note_of_first =
        |cluster: &Cluster| cluster.map(table).options.version_notes.remove(&first.to);
    assert_eq!(
        note_of_first(&cluster),
        Some(VersionNote { base: None, ..note })
    );
    cluster.import(table, &mut nodes);
    cluster.import(table, &mut nodes);
    assert_eq!(note_of_first(&cluster), None);
    refusal_of(
        cluster
            .state
            .apply(Command::NoteVersion(table, first.to, note, Vec::new())),
    );
}

/// I-8: one command, every replica as named, or nothing.
#[test]
fn publish_fails_whole_if_one_replica_is_not_as_named() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1", "n2"]);
    let generation = cluster.begin_load(table);
    let named = cluster.sealed(table, &mut nodes);
    let report: Vec<_> = named
        .iter()
        .filter(|r| r.node == nodes[0].node)
        .map(|r| ShardReport {
            shard: shard_id(table, r.shard.0),
            epoch: Epoch(1),
            generation,
            status: ShardStatus::Serving(r.region.clone()),
        })
        .collect();
    cluster.report(&nodes[0].clone(), report);
    let before = cluster.state.clone();

    let first_of_n1 = named.iter().position(|r| r.node == nodes[0].node).unwrap();
    let mut wrong = Vec::new();
    wrong.push(named[1..].to_vec());
    wrong.push([&named[..], &named[..1]].concat());
    for damage in 0..5 {
        let mut bad = named.clone();
        let replica = &mut bad[first_of_n1];
        match damage {
            0 => replica.incarnation.0 += 1,
            1 => replica.region.digest ^= 1,
            2 => replica.region.generation.0 += 1,
            3 => replica.region.generation = Generation(1_000_000),
            _ => replica.shard = ShardIndex(99),
        }
        wrong.push(bad);
    }
    for bad in wrong {
        refusal_of(cluster.publish(table, generation, bad));
        assert_eq!(cluster.state, before);
    }
    let never_begun = TableGeneration(generation.0 + 1);
    refusal_of(cluster.publish(table, never_begun, named.clone()));
    assert_eq!(cluster.state, before);

    let answer = cluster.publish(table, generation, named.clone());
    assert_matches!(answer, Outcome::Done { .. });
    let published = cluster.state.clone();
    // A retry of the publish is answered and changes nothing.
    let answer = cluster.publish(table, generation, named);
    assert_matches!(answer, Outcome::Done { .. });
    assert_eq!(cluster.state, published);
}

#[test]
fn a_restart_between_load_and_publish_is_noticed() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let generation = cluster.begin_load(table);
    let named = cluster.sealed(table, &mut nodes);
    cluster.register("n1", vec![]);
    let refused = refusal_of(cluster.publish(table, generation, named));
    assert!(matches!(refused, Refusal::StaleIncarnation { .. }));
}

#[test]
fn a_load_with_a_withdrawn_shard_cannot_be_published() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let generation = cluster.begin_load(table);
    let named = cluster.sealed(table, &mut nodes);
    let withdrawn = ShardReport {
        shard: shard_id(table, 0),
        epoch: Epoch(1),
        generation,
        status: ShardStatus::Failed("disk full".into()),
    };
    cluster.report(&nodes[0].clone(), vec![withdrawn]);
    let refusal = refusal_of(cluster.publish(table, generation, named));
    assert_matches!(refusal, Refusal::Conflict { .. });
}

#[test]
fn the_generation_before_can_be_published_again() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let first = cluster.import(table, &mut nodes);
    let named = |cluster: &Cluster, node: &Process| -> Vec<_> {
        let map = cluster.map(table);
        let shards = map.shards.iter().zip(0..);
        shards
            .map(|(shard, index)| SealedReplica {
                shard: ShardIndex(index),
                node: node.node,
                incarnation: node.incarnation,
                region: shard.replicas[0].region.clone().unwrap(),
            })
            .collect()
    };
    let of_first = named(&cluster, &nodes[0]);
    let second = cluster.import(table, &mut nodes);
    let map = cluster.map(table);
    assert_eq!((map.generation, map.previous), (second, first));

    cluster.publish(table, first, of_first.clone());
    let map = cluster.map(table);
    assert_eq!((map.generation, map.previous), (first, second));
    assert_eq!(
        map.shards[0].replicas[0].region.as_ref(),
        Some(&of_first[0].region)
    );

    // A node that restarts without the previous version cannot roll back to it. The version stays
    // on record, since the node's files may only be misplaced.
    let held = cluster.held_sealed(table, nodes[0].node);
    cluster.register("n1", held);
    let map = cluster.map(table);
    assert_eq!((map.state, map.previous), (TableState::Sealed, second));
    let record = cluster.record(table);
    assert_eq!(cluster.state.versions(record).previous, None);
}

#[test]
fn open_loads_are_bounded_and_the_oldest_gives_way() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let first = cluster.begin_load(table);
    for _ in 0..LOADS_OPEN_MAX {
        cluster.begin_load(table);
    }
    let named = cluster.sealed(table, &mut nodes);
    let refused = refusal_of(cluster.publish(table, first, named));
    assert_contains!(refused, "load it again");
}

#[test]
fn an_erasure_passes_the_protection_and_keeps_the_previous_version() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let previous = cluster.import(table, &mut nodes);
    let published = cluster.import(table, &mut nodes);
    let options = vec![("protect".into(), "true".into())];
    let by_id = || TableRef::Id(table);
    cluster.state.apply(Command::SetTable {
        table: by_id(),
        options,
    });
    let erase =
        |cluster: &mut Cluster, step| cluster.state.apply(Command::Erase(by_id(), step, vec![]));
    let Outcome::Load { generation: to, .. } = erase(&mut cluster, EraseStep::BeginLoad) else {
        panic!("no load")
    };
    let replicas = cluster.sealed(table, &mut nodes);
    let switch = Switch {
        table,
        erasures: Vec::new(),
        from: published,
        to,
        replicas,
    };
    let refusal = refusal_of(publish_all(&mut cluster, &[&switch]));
    assert!(refusal.to_string().contains("protected"), "{refusal}");
    let late = Switch {
        from: previous,
        ..switch.clone()
    };
    refusal_of(erase(&mut cluster, EraseStep::Replace(late)));

    erase(&mut cluster, EraseStep::Replace(switch));
    erase(&mut cluster, EraseStep::ReleasePrevious(published));
    let versions = cluster.state.versions(cluster.record(table));
    assert_eq!(versions.published, to);
    assert_eq!(versions.previous.map(|own| own.generation), Some(previous));
    erase(&mut cluster, EraseStep::ReleasePrevious(previous));
    assert_eq!(cluster.map(table).previous.0, 0);
}

/// Members of cluster version 5 do not record it, and all members must have the same state.
#[test]
fn the_revision_of_a_switch_does_not_come_back_with_a_rollback() {
    for version in [5, 6] {
        let mut cluster = Cluster::new();
        let (who, versions) = (Announcer::Member(1), Versions::new(1, version, "0.8.0"));
        cluster.state.apply(Command::Announce { who, versions });
        let (change, members) = (Maintenance::Finalize, vec![1]);
        cluster.state.apply(Command::Maintain { change, members });
        let mut nodes = cluster.register_all(["n1"]);
        let table = cluster.served_table(spec("t"), &mut nodes);
        let first = loaded(&mut cluster, table, &mut nodes);
        publish_all(&mut cluster, &[&first]);
        let mut seen = vec![cluster.map(table).options.switched_at];
        let second = loaded(&mut cluster, table, &mut nodes);
        assert_eq!(
            cluster.map(table).options.switched_at,
            seen[0],
            "a load is no switch"
        );
        let back = Switch {
            from: second.to,
            ..first
        };
        for switch in [&second, &back] {
            assert_matches!(publish_all(&mut cluster, &[switch]), Outcome::Done { .. });
            assert_eq!(cluster.map(table).generation, switch.to);
            seen.push(cluster.map(table).options.switched_at);
        }
        if version == 5 {
            assert_eq!(seen, [0; 3]);
        } else {
            assert!(
                0 < seen[0] && seen[0] < seen[1] && seen[1] < seen[2],
                "{seen:?}"
            );
        }
    }
}

#[test]
fn only_the_last_command_that_has_marked_a_table_completes_it() {
    let mut cluster = Cluster::new();
    let (who, versions) = (Announcer::Member(1), Versions::new(1, 5, "0.7.0"));
    cluster.state.apply(Command::Announce { who, versions });
    let (change, members) = (Maintenance::Finalize, vec![1]);
    cluster.state.apply(Command::Maintain { change, members });
    let mut nodes = cluster.register_all(["n1"]);
    let table = cluster.served_table(spec("t"), &mut nodes);
    for restore_id in [1, 2] {
        let (table, moves) = (TableRef::Id(table), Vec::new());
        cluster.state.apply(Command::ResetTable {
            table,
            moves,
            restore_id,
            keeps_rows: false,
        });
    }
    assert!(cluster.map(table).options.restoring);
    let mut set = |options: [(&str, &str); 2]| {
        let options = options.map(|(name, to)| (name.into(), to.into())).into();
        let table = TableRef::Id(table);
        cluster.state.apply(Command::SetTable { table, options })
    };
    let first = set([("if_restore_id", "1"), ("restoring", "false")]);
    assert_contains!(refusal_of(first), "taken it over");
    for _ in 0..2 {
        assert_matches!(
            set([("if_restore_id", "2"), ("restoring", "false")]),
            Outcome::Done { .. }
        );
    }
}

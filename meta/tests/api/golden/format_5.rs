//! What format 5 added: the history, sick nodes, backups, snapshot times and four table options.

use mneme_meta::state::backup::Restoration;
use mneme_meta::state::command::Outcome;
use mneme_meta::state::history::HistoryChange;
use mneme_meta::state::sickness::Diagnosis;
use mneme_meta::state::snapshots::NotedSnapshot;
use mneme_proto::backup::BackupStage;
use mneme_proto::health::Sickness;
use mneme_proto::lineage::Position;
use mneme_proto::table_options::TableOptions;

use super::*;

pub(super) fn create(name: &str, request: u64, set: fn(&mut TableOptions)) -> Command {
    let mut options = TableOptions::default();
    set(&mut options);
    Command::CreateTable {
        creator: Some("ann".into()),
        request,
        spec: TableSpec {
            shards: 1,
            ..spec(name)
        },
        loading: true,
        candidates: vec![],
        placed: vec![NodeId(1)],
        options,
    }
}

/// Commands that leave a trace in a cluster that has the node `n1` and the repository `backups`.
fn lasting_commands(state: &State) -> Vec<Command> {
    let node = &state.node_named("n1").unwrap().entry;
    let position = Position {
        leader: 20,
        revision: 21.into(),
    };
    let mut commands = vec![
        Command::History(HistoryChange::Leads(22)),
        Command::History(HistoryChange::Refuses("n8".into(), position)),
        Command::History(HistoryChange::TakeBack("n8".into())),
        Command::SetReadOnly("backups".into(), true),
        create("on-disk", 23, |options| options.on_disk = true),
        create("previous", 24, |options| options.previous_on_disk = true),
    ];
    let diagnosis = |sickness| Diagnosis::Node(node.node, node.incarnation, Some(sickness));
    commands.extend(Sickness::ALL.map(diagnosis).map(Command::Diagnose));
    for stage in [BackupStage::Begun, BackupStage::Complete(vec![TableId(3)])] {
        commands.push(Command::NoteSnapshot(NotedSnapshot {
            lacks_bundles: false,
            begun_ms: 25,
            tables: vec![TableId(2)],
            backup: Some(stage),
        }));
    }
    commands
}

#[test]
fn what_format_5_added_opens() {
    let mut backup = format_4::cluster().backup();
    backup.tables = small_cluster().backup().tables;
    let restore = |rebuilt| {
        let backup = Some(backup.clone());
        Command::Restore(Box::new(Restoration { rebuilt, backup }))
    };
    let mut commands = vec![
        Command::History(HistoryChange::Found(ClusterId(26), 2)),
        restore(None),
        Command::RegisterV3(registration("n1", vec![])),
    ];
    let mut state = State::default();
    let apply = |state: &mut State, commands: &[Command]| {
        for command in commands {
            let outcome = state.apply(command.clone());
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        }
    };
    apply(&mut state, &commands);
    let lasting = lasting_commands(&state);
    apply(&mut state, &lasting);

    let rebuilt = Rebuilt {
        cluster: ClusterId(26),
        term: 27,
        nodes: state.nodes().cloned().collect(),
        tables: state.tables().cloned().collect(),
        revocations: Vec::new(),
    };
    let shard = ShardId {
        table: TableId(28),
        shard: ShardIndex(29),
    };
    commands.extend(lasting);
    commands.extend([
        Command::History(HistoryChange::Obeys("n8".into())),
        Command::Diagnose(Diagnosis::Depose(vec![(shard, Epoch(30))])),
        restore(Some((rebuilt, 2, state.backup().lineage.leaders))),
        create("padded", 31, |options| options.padded = true),
        create("texts", 32, |options| options.pad_ends_text = true),
    ]);
    check_added(5, &commands, &state);
}

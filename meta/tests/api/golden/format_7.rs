//! What format 7 added: bundles, notes of versions, the publish of several tables, erasures,
//! `even-primaries`, `step=catch_up` and the table options of cluster version 4.

use mneme_meta::state::backup::Restoration;
use mneme_meta::state::command::Outcome;
use mneme_meta::state::history::HistoryChange;
use mneme_meta::state::snapshots::NotedSnapshot;
use mneme_proto::backup::BackupStage;
use mneme_proto::bundle::{BundleEdit, BundleName};
use mneme_proto::publish::{EraseStep, Switch, VersionNote};
use mneme_proto::table_options::RowSeed;

use super::format_5::create;
use super::*;

pub(super) fn edit(edit: BundleEdit) -> Command {
    let name = BundleName::parse("ranker", "default").unwrap();
    let is_new = matches!(edit, BundleEdit::Begin { number, .. } if number == Some(1));
    let at_stake = (!is_new).then(Vec::new);
    Command::Dated(42, Command::EditBundle(name, None, edit, at_stake).into())
}

fn begin(number: u64) -> Command {
    edit(BundleEdit::Begin {
        number: Some(number),
        note: "late".into(),
        writers: vec!["bob".into()],
        replace_open: false,
        spare_ms: 0,
    })
}

/// A cluster, and those of its commands that have a form of format 7.
#[derive(Default)]
pub(super) struct Recording {
    pub(super) cluster: Cluster,
    pub(super) commands: Vec<Command>,
}

impl Recording {
    pub(super) fn apply(&mut self, command: Command) {
        let outcome = self.cluster.state.apply(command.clone());
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        self.commands.push(command);
    }

    /// Version 1 is discarded, 2 is live and has a merged table, and 3 is open.
    pub(super) fn make_bundle(&mut self) -> Switch {
        let mut nodes = self.cluster.register_all(["n1"]);
        self.apply(begin(1));
        self.apply(edit(BundleEdit::Discard { number: 1 }));
        self.apply(begin(2));
        let table = self.cluster.served_table(spec("ranker.2.t"), &mut nodes);
        let switch = Switch {
            table,
            erasures: Vec::new(),
            from: self.cluster.import(table, &mut nodes),
            to: self.cluster.begin_load(table),
            replicas: self.cluster.sealed(table, &mut nodes),
        };
        let note = VersionNote {
            base: Some(switch.from),
            source_digest: Some(43),
            non_finite_rows: 44,
            published_ms: None,
        };
        self.apply(Command::NoteVersion(table, switch.to, note, Vec::new()));
        let publish = Command::PublishAll(vec![switch.clone()]);
        self.apply(Command::Dated(45, publish.into()));
        self.apply(edit(BundleEdit::Commit {
            number: 2,
            reuse: vec![],
            adopt: false,
        }));
        self.apply(edit(BundleEdit::Label {
            label: "live".into(),
            from: None,
            to: Some(2),
        }));
        self.apply(edit(BundleEdit::Grant {
            principal: "ann".into(),
            level: Some(Level::Read),
        }));
        // The state keeps the outcome of this command.
        self.apply(once(begin(3)));
        switch
    }
}

fn table_with_new_options() -> Command {
    let mut command = create("options", 46, |options| {
        options.protected_from_drop = true;
        options.signed_keys = true;
        options.columns = ["w", "x", "y", "z"].map(String::from).into();
        options.filled_from = Some((RowSeed::of_new_table(&spec("filled")), Some(47)));
    });
    if let Command::CreateTable { spec, .. } = &mut command {
        let step = [("step".into(), "catch_up".into())];
        spec.optimizer = Optimizer::from_options("adam", &step).unwrap();
    }
    command
}

#[test]
fn what_format_7_added_opens() {
    let mut recording = Recording::default();
    recording.apply(Command::History(HistoryChange::Found(ClusterId(48), 4)));
    let switch = recording.make_bundle();
    recording.apply(table_with_new_options());
    recording.apply(Command::EvenPrimaries(false));
    recording.apply(Command::NoteSnapshot(NotedSnapshot {
        begun_ms: 49,
        tables: vec![switch.table],
        backup: Some(BackupStage::Complete(vec![])),
        lacks_bundles: true,
    }));

    let state = recording.cluster.state;
    let mut commands = recording.commands;
    let backup = state.backup();
    let table = TableRef::Id(switch.table);
    let steps = [
        EraseStep::Announce(50),
        EraseStep::BeginLoad,
        EraseStep::ReleasePrevious(switch.from),
        EraseStep::Replace(switch),
        EraseStep::ReleaseMutable,
    ];
    let stand_in = (ShardIndex(51), NodeId(52));
    commands.extend(steps.map(|step| Command::Erase(table.clone(), step, vec![stand_in])));
    commands.extend([
        create("cache", 53, |options| options.cache_disk_bytes = 54),
        edit(BundleEdit::Restore(backup.bundles[0].clone().into())),
        Command::EditBundle(
            backup.bundles[0].name.clone(),
            Some("ann".into()),
            BundleEdit::Drop {
                number: 55,
                unused: Some(vec![TableId(56)]),
            },
            Some(vec![TableId(57)]),
        ),
        edit(BundleEdit::DropAll),
        Command::Restore(Box::new(Restoration {
            rebuilt: None,
            backup: Some(backup),
        })),
    ]);
    check_added(7, &commands, &state);
}

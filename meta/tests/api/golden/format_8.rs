//! What format 8 added: the times and sources of erasures, the marks of incomplete tables, and a
//! bundle's record of its numbers.

use mneme_meta::state::history::HistoryChange;
use mneme_proto::bundle::BundleEdit;
use mneme_proto::publish::{EraseStep, KnownErasure, Source, VersionNote};

use super::format_7::{Recording, edit};
use super::*;

#[test]
fn what_format_8_added_opens() {
    let mut recording = Recording::default();
    recording.apply(Command::History(HistoryChange::Found(ClusterId(48), 5)));
    let mut switch = recording.make_bundle();
    let mut nodes = recording.cluster.register_all(["n2"]);
    let [erased, dropped] = ["erased", "dropped"].map(|name| {
        let table = TableRef::Id(recording.cluster.served_table(spec(name), &mut nodes));
        for step in [EraseStep::Announce(1), EraseStep::End(())] {
            let erase = Command::Erase(table.clone(), step, Vec::new());
            recording.apply(Command::Dated(60, erase.into()));
        }
        table
    });
    recording.apply(Command::DropTable { table: dropped });
    recording.apply(Command::ResetTable {
        table: erased,
        moves: Vec::new(),
        restore_id: 61,
        keeps_rows: false,
    });

    let mut commands = recording.commands;
    let sources = vec![Source::of(&spec("erased"))];
    let note = VersionNote::default();
    commands.push(Command::NoteVersion(switch.table, switch.to, note, sources));
    switch.erasures.push(KnownErasure {
        table: switch.table,
        erased_ms: 62,
    });
    commands.push(Command::PublishAll(vec![switch]));
    commands.push(edit(BundleEdit::Begin {
        number: None,
        note: String::new(),
        writers: Vec::new(),
        replace_open: true,
        spare_ms: 63,
    }));
    check_added(8, &commands, &recording.cluster.state);
}

//! What format 6 added: tagged fields, batches of commands, and reports of abandoned loads.

use mneme_meta::state::command::Outcome;
use mneme_meta::state::history::HistoryChange;

use super::format_5::create;
use super::*;

#[test]
fn what_format_6_added_opens() {
    // Only the second table has the tagged field, so its value must name its occurrence.
    let batch = Command::Batch(vec![
        create("anywhere", 33, |_| {}),
        create("on-one-node", 34, |options| options.nodes = 1),
    ]);
    let mut commands = vec![
        Command::History(HistoryChange::Found(ClusterId(35), 3)),
        Command::RegisterV3(registration("n1", vec![])),
        // The state keeps the outcome of this batch.
        once(batch),
    ];
    let mut state = State::default();
    for command in &commands {
        let outcome = state.apply(command.clone());
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    assert!(state.tables().map(|table| table.options.nodes).eq([0, 1]));

    commands.push(Command::Report {
        node: NodeId(36),
        incarnation: Incarnation(37),
        shards: vec![ShardReport {
            shard: fixture::shard_id(TableId(38), 39),
            epoch: Epoch(40),
            generation: TableGeneration(41),
            status: ShardStatus::Abandoned(()),
        }],
    });
    check_added(6, &commands, &state);
}

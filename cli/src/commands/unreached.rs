//! What `table set` and `grant` say about nodes that did not confirm a change.

use mneme_client::ChangeReport;

/// A suffix for the command's output that names the unreached nodes. Empty if there are none.
pub fn note(report: &ChangeReport) -> String {
    let names = report.unreached.join(", ");
    match report.unreached.len() {
        0 => String::new(),
        1 => format!("; not reached: dead node {names}, which gets the change when it returns"),
        _ => format!("; not reached: dead nodes {names}, which get the change when they return"),
    }
}

//! What `table set` and `grant` say about nodes that did not confirm a change.

/// A suffix for the command's output that names the unreached nodes. Empty if there are none.
pub fn note(unreached: &[String]) -> String {
    let names = unreached.join(", ");
    match unreached.len() {
        0 => String::new(),
        1 => format!("; not reached: dead node {names}, which gets the change when it returns"),
        _ => format!("; not reached: dead nodes {names}, which get the change when they return"),
    }
}

//! What the nodes of a table have found in its files.

use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, ScrubbedNode};
use mneme_proto::readable::bytes;
use serde::Serialize;

use crate::text::of;

/// The check of a table's files, as `mneme table scrub` prints it.
#[derive(Debug, Serialize)]
pub struct Scrub {
    table: String,
    /// Whether every node has checked its files, and no damage remains.
    intact: bool,
    nodes: Vec<ScrubbedNode>,
}

impl Scrub {
    /// Has the nodes check a table's files, and write the damaged ones again.
    ///
    /// # Errors
    /// As [`Table::scrub`].
    pub fn run(table: &Table, deadline: Option<Duration>) -> Result<Self, ClientError> {
        let report = table.scrub(deadline)?;
        Ok(Self {
            table: table.spec().full_name(),
            intact: report.is_intact(),
            nodes: report.nodes,
        })
    }

    /// Returns an error line if files remain damaged or were not checked; `None` if all are intact.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let names = |is_meant: fn(&ScrubbedNode) -> bool| {
            let meant = self.nodes.iter().filter(|node| is_meant(node));
            let names: Vec<_> = meant.map(|node| node.node.as_str()).collect();
            (!names.is_empty()).then(|| names.join(", "))
        };
        let table = &self.table;
        let damaged = names(|node| !node.damaged.is_empty()).map(|nodes| {
            format!(
                "files of '{table}' are still damaged on {nodes}: remove the cause or put the \
                 files back, and scrub again"
            )
        });
        let unchecked = names(|node| node.failure.is_some()).map(|nodes| {
            format!("the files of '{table}' on {nodes} were not checked: see `mneme status`")
        });
        let lines: Vec<_> = damaged.into_iter().chain(unchecked).collect();
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    /// A summary, and a line for each damaged file and for each node that was not checked.
    #[must_use]
    pub fn text(&self) -> String {
        let sum = |count: fn(&ScrubbedNode) -> u64| self.nodes.iter().map(count).sum::<u64>();
        let mut lines = vec![format!(
            "table '{}': {} ({}) checked on {}; {} repaired, {} still damaged",
            self.table,
            of(sum(|node| node.files), "file"),
            bytes(sum(|node| node.bytes)),
            of(sum(|node| node.failure.is_none().into()), "node"),
            sum(|node| node.repaired.len() as u64),
            sum(|node| node.damaged.len() as u64),
        )];
        for node in &self.nodes {
            let unchecked = node.failure.iter().map(|why| format!("not checked: {why}"));
            let found = node.repaired.iter().chain(&node.damaged).cloned();
            let name = &node.node;
            lines.extend(found.chain(unchecked).map(|line| format!("{name}: {line}")));
        }
        lines.join("\n")
    }
}

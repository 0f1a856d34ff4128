//! The list of tables, as `mneme table list` prints it.

use std::num::NonZeroU32;

use mneme_client::ClientError;
use mneme_client::blocking::Client;
use mneme_proto::control::{ClusterStatus, NodeStatus, TableSummary};
use mneme_proto::health::ClusterHealth;
use mneme_proto::map::{TableState, Tier};
use mneme_proto::schema::TableKind;
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;

use super::copies::Copies;
use super::outage::Outage;
use super::versions::VersionNotes;
use crate::limits::TABLES_COUNTED_MAX;
use crate::text::{bytes, columns, count};

/// A line of a list of tables.
#[derive(Debug, Serialize)]
pub struct TableLine {
    name: String,
    tenant: String,
    /// The table's name as the text report shows it.
    #[serde(skip)]
    listed_name: String,
    kind: &'static str,
    state: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    restoring: bool,
    /// Whether `bytes` counts files on disk instead of memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    on_disk: bool,
    rows: u64,
    /// The nodes whose current rows are not included in `rows`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    uncounted: Vec<String>,
    /// Whether `rows` is from heartbeats, and so has the last counts of the nodes in `uncounted`.
    #[serde(skip)]
    has_last_counts: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    shards_in_one_domain: Option<NonZeroU32>,
    bytes: u64,
    row_bytes: u32,
    shards: u32,
    generation: u64,
    #[serde(flatten)]
    copies: Copies,
    #[serde(flatten)]
    outage: Option<Outage>,
    #[serde(flatten)]
    versions: VersionNotes,
}

impl From<&TableSummary> for TableLine {
    fn from(table: &TableSummary) -> Self {
        let spec = &table.spec;
        Self {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            listed_name: listed_name(&spec.tenant, &spec.name, TENANT_DEFAULT),
            restoring: false,
            on_disk: false,
            uncounted: Vec::new(),
            has_last_counts: true,
            shards_in_one_domain: None,
            kind: kind_word(&spec.kind),
            state: table.state.word(),
            rows: rows_of(&spec.kind, table.rows),
            bytes: table.bytes,
            row_bytes: spec.row_bytes(),
            shards: spec.shards,
            generation: table.generation.0,
            copies: Copies::default(),
            outage: None,
            versions: VersionNotes::default(),
        }
    }
}

impl TableLine {
    /// A line for each table that the client may read, by name.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub fn all(client: &Client) -> Result<Vec<Self>, ClientError> {
        lines(client, &client.status()?, client.health()?)
    }

    /// Fetches the table's map, and sets `outage` if dead nodes make shards unavailable.
    fn find_outage(&mut self, client: &Client, summary: &TableSummary) -> Result<(), ClientError> {
        match client.table_by_id(summary.table) {
            Ok(table) => self.outage = Outage::of(&table.map(), &[]),
            // The table was dropped meanwhile, or this client may not read it.
            Err(ClientError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn state_text(&self) -> String {
        let shards = self.shards;
        let mut parts = vec![match &self.outage {
            Some(outage) => outage.state(self.state, shards) + " " + &outage.nodes_text(),
            None => self.state.into(),
        }];
        parts.extend(self.restoring.then(|| "restore incomplete".into()));
        parts.extend(self.copies.shortage(shards));
        let together = |n| format!("{n} of {shards} shards with copies in one failure domain");
        parts.extend(self.shards_in_one_domain.map(together));
        parts.extend(self.versions.damage_text());
        parts.extend(self.versions.staged_text());
        parts.join(", ")
    }

    fn rows_text(&self) -> String {
        match &self.uncounted[..] {
            [] => count(self.rows),
            nodes if self.has_last_counts => {
                format!(
                    "{} ({} as last reported)",
                    count(self.rows),
                    nodes.join(", ")
                )
            }
            nodes => format!("{} ({} not counted)", count(self.rows), nodes.join(", ")),
        }
    }

    /// Copies the table's entry in the catalogue's health report into this line.
    fn note(&mut self, health: &ClusterHealth, summary: &TableSummary) {
        if let Some(notes) = health.of_table(summary.table) {
            self.versions = notes.into();
            self.restoring = notes.is_restoring;
            self.on_disk = notes.is_on_disk;
            self.uncounted.clone_from(&notes.uncounted);
            self.shards_in_one_domain = NonZeroU32::new(notes.shards_in_one_domain);
        }
    }
}

/// Returns a line for each table, sorted by name. If there are few tables, the nodes are asked for
/// their current rows and memory. The counts from heartbeats are used instead if there are many
/// tables, if a table has missing shards, or once a node has failed to answer. While any node
/// reports a fault, the nodes are asked about all tables, to find the missing shards.
///
/// # Errors
/// [`ClientError::Interrupted`], or the client's error if the catalogue stops answering.
pub(super) fn lines(
    client: &Client,
    status: &ClusterStatus,
    mut health: ClusterHealth,
) -> Result<Vec<TableLine>, ClientError> {
    let summaries = &status.tables;
    let replicated = client.list_copies()?;
    let any_dead = status.nodes.iter().any(|n| n.entry.dead && n.shards > 0);
    let has_fault = |node: &NodeStatus| {
        let disk = node.disk.as_ref().filter(|_| !node.entry.dead);
        disk.is_some_and(|disk| disk.fault.is_some())
    };
    let any_fault = status.nodes.iter().any(has_fault);
    let mut asks = summaries.len() <= TABLES_COUNTED_MAX || any_fault;
    let counted = |summary: &TableSummary| {
        let mut line = TableLine::from(summary);
        line.listed_name = listed_name(&line.tenant, &line.name, &client.config().tenant);
        line.note(&health, summary);
        if let Ok(at) = replicated.binary_search_by_key(&summary.table, |copies| copies.table) {
            line.copies = (&replicated[at]).into();
        }
        if any_dead {
            line.find_outage(client, summary)?;
        }
        let describe = || {
            let table = client.table_by_id(summary.table)?;
            let report = table.describe()?;
            Ok((Outage::of(&table.map(), &report.out_of_service), report))
        };
        match (asks && (line.outage.is_none() || any_fault)).then(describe) {
            Some(Ok((Some(outage), report))) => {
                line.outage = Some(outage);
                if summary.state == TableState::Mutable && line.kind == "hashed" {
                    line.rows = report.rows;
                    line.has_last_counts = false;
                    line.uncounted = report.uncounted;
                }
            }
            Some(Ok((None, report))) => {
                line.rows = rows_of(&summary.spec.kind, report.rows);
                line.bytes = report.bytes;
                line.has_last_counts = false;
                line.uncounted = report.uncounted;
            }
            Some(Err(ClientError::Refused(_))) | None => {}
            Some(Err(error @ ClientError::Interrupted)) => return Err(error),
            Some(Err(_)) => {
                // Stop asking nodes. By now the catalogue's health report names the silent one.
                asks = false;
                health = client.health()?;
                line.note(&health, summary);
            }
        }
        Ok(line)
    };
    let mut lines: Vec<TableLine> = summaries.iter().map(counted).collect::<Result<_, _>>()?;
    lines.sort_by(|a, b| (&a.name, &a.tenant).cmp(&(&b.name, &b.tenant)));
    Ok(lines)
}

/// Formats tables as aligned columns.
#[must_use]
pub fn list_text(tables: &[TableLine]) -> String {
    if tables.is_empty() {
        return "no tables".into();
    }
    let header = ["name", "kind", "state", "rows", "memory", "row", "shards"];
    let rows = tables.iter().map(|table| {
        [
            table.listed_name.clone(),
            table.kind.into(),
            table.state_text(),
            table.rows_text(),
            bytes(table.bytes) + if table.on_disk { " on disk" } else { "" },
            format!("{} B", table.row_bytes),
            match table.copies.replicas {
                1 => table.shards.to_string(),
                replicas => format!("{} x {replicas}", table.shards),
            },
        ]
    });
    columns(&header, rows)
}

/// `hashed` or `dense`.
#[must_use]
pub const fn kind_word(kind: &TableKind) -> &'static str {
    match kind {
        TableKind::Hashed => "hashed",
        TableKind::Dense { .. } => "dense",
    }
}

/// The number of rows in a table. A dense table has all its rows from its creation on.
pub const fn rows_of(kind: &TableKind, reported: u64) -> u64 {
    match kind {
        TableKind::Dense { rows } => *rows,
        TableKind::Hashed => reported,
    }
}

/// The name of the tier that a shard is in now.
pub fn tier_word(memory: Option<Tier>, is_on_disk: bool) -> Option<String> {
    let memory = memory.map(|tier| format!("{tier:?}").to_lowercase());
    is_on_disk.then(|| "disk".into()).or(memory)
}

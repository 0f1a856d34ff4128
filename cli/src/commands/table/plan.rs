//! `mneme table create --dry-run`: estimates the memory that a table would need.

use mneme_admin::capacity::{disk_table_bytes, free_bytes, page_bytes, table_bytes};
use mneme_admin::reports::kind_word;
use mneme_meta::placement::{self, Target, place_with};
use mneme_proto::control::ClusterStatus;
use mneme_proto::quota::QuotaCost;
use mneme_proto::schema::{SchemaError, TableKind, TableSpec, TierChoice};
use mneme_proto::table_options::TableOptions;
use serde::Serialize;

use crate::output::{bytes, count, fields};

/// The memory of a table that does not exist yet.
#[derive(Debug, Serialize)]
pub struct Plan {
    name: String,
    kind: &'static str,
    rows: u64,
    row_bytes: u32,
    state_bytes: u32,
    shards: u32,
    replicas: u32,
    nodes: usize,
    mutable_bytes: u64,
    sealed_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_bytes: Option<u64>,
    /// What the table counts towards its tenant's `max-bytes` while it is mutable.
    quota_bytes: u64,
    sealed_quota_bytes: u64,
    free_bytes: u64,
}

impl Plan {
    /// Estimates the memory for all copies of `spec`. A hashed table is placed for
    /// `expected_rows` and is assumed to hold `rows` keys.
    ///
    /// # Errors
    /// The table cannot be placed on the number of nodes that `options` ask for.
    pub fn of(
        mut spec: TableSpec,
        options: &TableOptions,
        rows: Option<u64>,
        expected_rows: Option<u64>,
        cluster: &ClusterStatus,
    ) -> Result<Self, SchemaError> {
        let copies = options.copies();
        let fit = cluster
            .nodes
            .iter()
            .filter(|node| node.alive && !node.disk.as_ref().is_some_and(|disk| disk.unwritable));
        let targets = fit.filter_map(|node| {
            Some(Target {
                node: node.entry.node,
                domain: &node.entry.domain,
                shards: node.shards,
                free_bytes: match spec.tier {
                    TierChoice::Disk => node.disk.as_ref().map_or(0, |disk| disk.free_bytes),
                    tier => placement::free_bytes(&node.pools, tier)?,
                },
            })
        });
        let sets = place_with(&spec, options, expected_rows, &Vec::from_iter(targets))?;
        spec.shards = spec.shards.max(sets.len() as u32).max(1);
        let mut nodes = sets.concat();
        nodes.sort_unstable();
        nodes.dedup();
        let rows = match spec.kind {
            TableKind::Dense { rows } => rows,
            TableKind::Hashed => rows.or(expected_rows).unwrap_or(0),
        };
        let entries = cluster.nodes.iter().map(|node| &node.entry);
        let entries = entries.filter(|entry| nodes.contains(&entry.node));
        let page = page_bytes(entries.clone(), spec.tier);
        let counted = |sealed| QuotaCost::of(&spec, options, sealed, entries.clone()).bytes(rows);
        let bytes = |sealed| table_bytes(&spec, rows, sealed, page).saturating_mul(copies.into());
        Ok(Self {
            replicas: copies,
            kind: kind_word(&spec.kind),
            rows,
            row_bytes: spec.row_bytes(),
            state_bytes: spec.state_bytes(),
            shards: spec.shards,
            nodes: nodes.len(),
            mutable_bytes: bytes(false),
            sealed_bytes: bytes(true),
            disk_bytes: (spec.tier == TierChoice::Disk)
                .then(|| disk_table_bytes(&spec, rows).saturating_mul(copies.into())),
            quota_bytes: counted(false),
            sealed_quota_bytes: counted(true),
            free_bytes: free_bytes(cluster, spec.tier),
            name: spec.name,
        })
    }

    /// The plan as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        fields([
            ("name", self.name.clone()),
            ("kind", self.kind.into()),
            ("rows", count(self.rows)),
            ("row", format!("{} B", self.row_bytes)),
            ("state", format!("{} B a row", self.state_bytes)),
            ("shards", self.shards.to_string()),
            ("replicas", self.replicas.to_string()),
            ("nodes", self.nodes.to_string()),
            match self.disk_bytes {
                Some(files) => ("disk", bytes(files)),
                None => ("memory while mutable", bytes(self.mutable_bytes)),
            },
            ("memory when sealed", bytes(self.sealed_bytes)),
            ("quota while mutable", bytes(self.quota_bytes)),
            ("quota when sealed", bytes(self.sealed_quota_bytes)),
            ("free in the cluster", bytes(self.free_bytes)),
        ])
    }
}

//! The rows that `--replace` replaces in a mutable table. The file is checked against them as a
//! version would be, and the nodes keep them on disk until the import is complete.

use std::collections::BTreeMap;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Refusal, RowCounts, TableReport, TableState};
use mneme_proto::version::CLUSTER_VERSION_SIXTH;

use super::Import;
use crate::AdminError;
use crate::incomplete::Mark;
use crate::limits::KEPT_DISK_RESERVE_BYTES;
use crate::text::bytes;

pub(super) struct Replaced {
    before: RowCounts,
    /// Their size, if the nodes are to keep them.
    kept_bytes: Option<u64>,
    /// The number with which this import marks the table.
    restore_id: u64,
    pub(super) warnings: Vec<String>,
}

impl Replaced {
    /// Checks that so many `rows` may replace those of the table, and that the nodes can keep
    /// those. Changes nothing.
    pub(super) fn check(
        import: &Import,
        client: &Client,
        table: &Table,
        rows: u64,
    ) -> Result<Self, AdminError> {
        let options = table.map().options;
        let mut replaced = Self {
            before: RowCounts::default(),
            kept_bytes: None,
            restore_id: rand::random_range(1..=u64::MAX),
            warnings: Vec::new(),
        };
        let mut obstacle = None;
        if options.kept.is_some() {
            // An earlier import was killed.
            replaced.before.rows = match table.replaced_rows(None) {
                Err(error) if !import.version.force => {
                    let what = "the earlier rows cannot be counted, which --force skips";
                    return Err(AdminError::from(error).about(what));
                }
                counted => counted.ok().flatten().unwrap_or(0),
            };
            replaced.kept_bytes = Some(0);
        } else if !options.restoring && table.state() != TableState::Loading {
            let report = table.describe()?;
            replaced.before.rows = report.rows;
            if let Some(node) = report.uncounted.first() {
                obstacle = Some(format!("node '{node}' does not answer"));
            } else if report.state == TableState::Mutable && report.rows > 0 {
                obstacle = cannot_keep(client, table, &report)?;
                replaced.kept_bytes = obstacle.is_none().then_some(report.bytes);
            }
        }
        let checks = import.version.checks();
        let few_rows = checks.rows(&import.name, rows, replaced.before.rows)?;
        replaced.warnings.extend(few_rows);
        if let Some(why) = obstacle {
            let line = format!("its rows cannot be kept until the new ones are whole: {why}");
            if !import.version.force {
                let remedy = format!("{line}; --force replaces them without a way back");
                return Err(Refusal::table_state(&import.name, "mutable", remedy).into());
            }
            replaced.warnings.push(line);
        }
        Ok(replaced)
    }

    /// Checks the NaN and infinities among the file's `rows`.
    pub(super) fn check_values(
        &mut self,
        import: &Import,
        rows: u64,
        non_finite_rows: u64,
    ) -> Result<(), Refusal> {
        let new = RowCounts {
            rows,
            non_finite_rows,
        };
        let warning = (import.version.checks()).values(&import.name, new, self.before)?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Whether the nodes keep the rows.
    pub(super) const fn is_kept(&self) -> bool {
        self.kept_bytes.is_some()
    }

    /// Empties and marks the table, whose rows are kept.
    pub(super) fn empty(&self, client: &Client, name: &str) -> Result<(Mark, Table), ClientError> {
        Mark::empty_and_keep(client, name, self.restore_id, self.kept_bytes.unwrap_or(0))
    }

    /// Rolls the table back if this import has emptied it, and adds the outcome to its `error`.
    /// The import's pushes are fenced, so a late one cannot change the restored rows.
    pub(super) fn undo(&self, client: &Client, name: &str, error: AdminError) -> AdminError {
        match client.table(name) {
            Ok(table) if table.map().options.restore_id != self.restore_id => error,
            Ok(table) if table.rollback_to_mutable(None).is_ok() => {
                error.about(format!("table '{name}' has its earlier rows again"))
            }
            _ => incomplete(name, error),
        }
    }
}

fn incomplete(name: &str, error: AdminError) -> AdminError {
    error.about(format!(
        "table '{name}' may be incomplete, so import again, or get its earlier rows back with \
         `mneme table rollback {name}`"
    ))
}

/// Why the nodes cannot write the table's rows to their disks, if so.
fn cannot_keep(
    client: &Client,
    table: &Table,
    report: &TableReport,
) -> Result<Option<String>, ClientError> {
    if !client.has_cluster_version(CLUSTER_VERSION_SIXTH)? {
        let why = "that needs cluster version 6, so upgrade the servers and run `mneme cluster \
                   finalize`";
        return Ok(Some(why.into()));
    }
    let map = table.map();
    let record_bytes = u64::from(map.spec.row_bytes() + map.spec.state_bytes()) + 8;
    let mut needs = BTreeMap::<_, u64>::new();
    for shard in &report.shards {
        for copy in &map.shards[shard.shard.0 as usize].replicas {
            let need = needs.entry(map.nodes[copy.node as usize].node).or_default();
            *need += shard.region.rows * record_bytes;
        }
    }
    Ok(client.status()?.nodes.iter().find_map(|node| {
        let need = needs.get(&node.entry.node)? + KEPT_DISK_RESERVE_BYTES;
        let disk = node.disk.as_ref()?;
        if disk.unwritable {
            return Some(format!("node '{}' cannot write its disk", node.entry.name));
        }
        // Tenants see 0 free bytes.
        let free = disk.free_bytes;
        (free > 0 && free < need).then(|| {
            let [need, free] = [need, free].map(bytes);
            format!(
                "node '{}' needs {need} of disk space, and has {free} free",
                node.entry.name
            )
        })
    }))
}

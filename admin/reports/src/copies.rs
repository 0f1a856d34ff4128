//! The state of a table's replica sets, and the comparison of their copies.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, TableCopies, TableMap, Verdict, VerifiedCopy, VerifiedShard};
use mneme_proto::map::{ReplicaEntry, ReplicaRole, ShardEntry};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;

use crate::text::{columns, count, of, or_none};

/// The fields about copies, which are flattened into a table's JSON.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Copies {
    pub(super) replicas: u32,
    pub(super) min_replicas: u32,
    /// The number of shards with fewer live copies than `replicas`. It is 0 for an unreplicated
    /// table, whose shards count as unavailable instead.
    under_replicated_shards: u32,
    /// Under-replicated shards that refuse pushes: they have fewer copies than `min_replicas`.
    shards_below_min_replicas: u32,
    #[serde(skip)]
    live_min: u32,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            replicas: 1,
            min_replicas: 1,
            under_replicated_shards: 0,
            shards_below_min_replicas: 0,
            live_min: 1,
        }
    }
}

impl From<&TableCopies> for Copies {
    fn from(copies: &TableCopies) -> Self {
        if copies.replicas == 1 {
            return Self::default();
        }
        Self {
            replicas: copies.replicas,
            min_replicas: copies.min_replicas,
            under_replicated_shards: copies.under_replicated_shards,
            shards_below_min_replicas: copies.below_min_shards,
            live_min: copies.live_min,
        }
    }
}

/// Whether a copy can serve. A node reports a sealed copy only when it has loaded it.
fn is_live(map: &TableMap, copy: &ReplicaEntry) -> bool {
    let is_loaded = map.generation.0 == 0 || copy.region.is_some();
    is_loaded && !copy.lost && !map.nodes[copy.node as usize].dead
}

impl Copies {
    pub(super) fn of(map: &TableMap) -> Self {
        if map.generation.0 == 0 {
            return (&map.copies()).into();
        }
        let live =
            |set: &ShardEntry| set.replicas.iter().filter(|c| is_live(map, c)).count() as u32;
        let live = map.shards.iter().map(live);
        (&TableCopies::count(map.table, &map.options, false, live)).into()
    }

    /// Describes the shards that lack copies, as in `5 of 8 shards under-replicated, down to 1 of 2
    /// copies`.
    pub(super) fn shortage(&self, shards: u32) -> Option<String> {
        let short = self.under_replicated_shards;
        let live = self.live_min;
        let all = self.replicas;
        let stopped = match self.shards_below_min_replicas {
            0 => String::new(),
            stopped => format!("; {stopped} below min-replicas refuse pushes"),
        };
        (short > 0).then(|| {
            format!(
                "{short} of {shards} shards under-replicated, down to {live} of {all} copies\
                 {stopped}"
            )
        })
    }
}

/// The replica set of one shard.
#[derive(Debug, Serialize)]
pub(super) struct SetLine {
    shard: u32,
    epoch: u64,
    /// The node of the primary. Sealed shards have none, nor have mutable ones in a fail-over.
    primary: Option<String>,
    /// The nodes of the live copies, the primary's too.
    pub(super) live: Vec<String>,
    /// The nodes in the replica set that are dead, or have lost or not loaded their copy.
    missing: Vec<String>,
}

impl SetLine {
    /// A line for each shard of a replicated table, and none for other tables.
    pub(super) fn all(map: &TableMap) -> Vec<Self> {
        let shards = (0..)
            .zip(&map.shards)
            .filter(|_| map.options.is_replicated());
        let mut lines = Vec::new();
        for (index, shard) in shards {
            let mut line = Self {
                shard: index,
                epoch: shard.epoch.0,
                primary: None,
                live: Vec::new(),
                missing: Vec::new(),
            };
            for copy in &shard.replicas {
                let node = &map.nodes[copy.node as usize];
                if copy.role == ReplicaRole::Primary && map.generation.0 == 0 {
                    line.primary = Some(node.name.clone());
                }
                if is_live(map, copy) {
                    line.live.push(node.name.clone());
                } else {
                    line.missing.push(node.name.clone());
                }
            }
            lines.push(line);
        }
        lines
    }

    /// How many shards each node is the primary of.
    pub(super) fn primaries(sets: &[Self]) -> BTreeMap<&str, u64> {
        let mut led = BTreeMap::new();
        for node in sets.iter().filter_map(|set| set.primary.as_deref()) {
            *led.entry(node).or_default() += 1;
        }
        led
    }
}

/// The comparison of a table's copies, as `mneme table verify` prints it.
#[derive(Debug, Serialize)]
pub struct Verification {
    table: String,
    tenant: String,
    /// Whether the live copies of every shard are equal.
    equal: bool,
    /// Whether the rows are on disk, so that only their recorded digests were compared.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    on_disk: bool,
    #[serde(flatten)]
    copies: Copies,
    shards: Vec<ShardLine>,
}

#[derive(Debug, Serialize)]
struct ShardLine {
    shard: u32,
    verdict: &'static str,
    copies: Vec<CopyLine>,
}

#[derive(Debug, Serialize)]
struct CopyLine {
    node: String,
    index: u64,
    rows: u64,
    digest: Option<String>,
}

impl From<VerifiedShard> for ShardLine {
    fn from(shard: VerifiedShard) -> Self {
        let line = |copy: VerifiedCopy| CopyLine {
            node: copy.node,
            index: copy.index,
            rows: copy.rows,
            digest: copy.digest.map(|digest| format!("{digest:016x}")),
        };
        Self {
            shard: shard.shard.0,
            verdict: shard.verdict.word(),
            copies: shard.copies.into_iter().map(line).collect(),
        }
    }
}

impl Verification {
    /// Compares the copies of a table.
    ///
    /// # Errors
    /// As [`Table::verify`].
    pub fn run(table: &Table, deadline: Option<Duration>) -> Result<Self, ClientError> {
        let report = table.verify(deadline)?;
        Ok(Self {
            table: table.spec().name.clone(),
            tenant: table.spec().tenant.clone(),
            equal: report.is_equal(),
            on_disk: table.map().options.on_disk,
            copies: Copies::of(&table.map()),
            shards: report.shards.into_iter().map(Into::into).collect(),
        })
    }

    fn with(&self, verdict: Verdict) -> impl Iterator<Item = &ShardLine> {
        self.shards
            .iter()
            .filter(move |s| s.verdict == verdict.word())
    }

    /// Returns an error line if copies differ or could not be compared; `None` if all are equal.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let shards = |verdict| self.with(verdict).count() as u64;
        let table = format!("{}/{}", self.tenant, self.table);
        match (shards(Verdict::Different), shards(Verdict::Undecided)) {
            (0, 0) => None,
            (0, undecided) => Some(format!(
                "the copies of {} of '{table}' could not be compared: pause its pushes, start its \
                 nodes, or give a longer --deadline",
                of(undecided, "shard")
            )),
            (different, _) => Some(format!(
                "the copies of {} of '{table}' differ: export the table, and import it into a new \
                 one",
                of(different, "shard")
            )),
        }
    }

    /// A summary, and the copies of each shard that is not equal.
    #[must_use]
    pub fn text(&self) -> String {
        let all = self.shards.len();
        let equal = self.with(Verdict::Equal).count();
        let name = listed_name(&self.tenant, &self.table, TENANT_DEFAULT);
        let mut text = format!("table '{name}': the copies of {equal} of {all} shards are equal");
        if self.on_disk {
            text += &format!("\nno rows on disk were read: `mneme table scrub {name}` checks them");
        }
        if self.copies.replicas == 1 {
            text += "\nthe table has one copy of each shard, so nothing was compared";
        }
        if let Some(line) = self.copies.shortage(all as u32) {
            text += &format!("\n{line}");
        }
        let shards = self
            .with(Verdict::Different)
            .chain(self.with(Verdict::Undecided));
        let copies = shards.flat_map(|shard| shard.copies.iter().map(move |copy| (shard, copy)));
        let lines = copies.map(|(shard, copy)| {
            [
                shard.shard.to_string(),
                shard.verdict.into(),
                copy.node.clone(),
                copy.index.to_string(),
                count(copy.rows),
                or_none(copy.digest.as_ref()),
            ]
        });
        if self.equal {
            return text;
        }
        let header = ["shard", "verdict", "node", "index", "rows", "digest"];
        format!("{text}\n\n{}", columns(&header, lines))
    }
}

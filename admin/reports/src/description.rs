//! A table's settings, defaults included, and its placement, as `mneme table describe` prints them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientError, Grant, LastSnapshot, Level, MissingShard, RowSeed, TableMap, TableReport,
};
use mneme_proto::engram::{EngramLayer, EngramSpec};
use mneme_proto::map::TierChoice;
use mneme_proto::quantization::Quantization;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, Initializer, OptionValue, Plane, Rounding, TableSpec};
use serde::Serialize;

use super::copies::{Copies, SetLine};
use super::maintenance::time;
use super::outage::Outage;
use super::retention::RetentionLines;
use super::tables::{kind_word, rows_of, tier_word};
use super::versions::VersionNotes;
use crate::limits::LAST_USE_WAIT;
use crate::text::{bytes, columns, count, fields, joined, listed, number, or_none, plain};

/// A table as `describe` prints it.
#[derive(Debug, Serialize)]
pub struct Description {
    name: String,
    tenant: String,
    id: u64,
    kind: &'static str,
    key_type: &'static str,
    rdma_reads: bool,
    protected: bool,
    /// Whether that protection allows new versions and restores.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    protected_from_drop: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    signed_keys: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    columns: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    restoring: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    padded: bool,
    state: &'static str,
    rows: u64,
    /// The nodes whose rows and bytes are not counted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    uncounted: Vec<String>,
    bytes: u64,
    planes: Vec<Plane>,
    #[serde(skip_serializing_if = "Option::is_none")]
    quantize: Option<Quantization>,
    dim: u32,
    row_bytes: u32,
    state_bytes: u32,
    shards: u32,
    #[serde(flatten)]
    copies: Copies,
    /// The durability that acknowledged rows have at present.
    durability: Durability,
    /// The configured durability. It is present only while the nodes are still writing the table's
    /// rows to disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    durability_pending: Option<Durability>,
    tier: TierChoice,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    previous_on_disk: bool,
    optimizer: OptimizerLine,
    #[serde(serialize_with = "as_text")]
    init: Initializer,
    seed: u64,
    #[serde(serialize_with = "as_text")]
    row_seed: RowSeed,
    default: f32,
    padding_key: Option<String>,
    max_rows: Option<u64>,
    max_bytes: Option<u64>,
    #[serde(flatten)]
    retention: Option<RetentionLines>,
    rounding: Rounding,
    master: Option<&'static str>,
    engram: Option<Box<EngramSpec>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pad_ends_text: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes_per_copy: Option<u32>,
    generation: u64,
    previous_generation: u64,
    #[serde(flatten)]
    versions: VersionNotes,
    /// Whether the mutable table that a sealed version replaced is kept for a rollback.
    keeps_mutable: bool,
    /// When its last snapshot was begun. It is absent if the cluster does not record that.
    #[serde(flatten)]
    last_snapshot: Option<SnapshotAge>,
    /// The time since the published version was first published, if the cluster has recorded that.
    #[serde(skip_serializing_if = "Option::is_none")]
    version_age_s: Option<u64>,
    /// The time since the last pull, or since a node got the table. Absent unless all nodes answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pull_idle_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    push_idle_s: Option<u64>,
    /// The grants by principal. Only admins may see them.
    #[serde(skip_serializing_if = "Option::is_none")]
    grants: Option<BTreeMap<String, Level>>,
    /// One copy of each shard: its primary, or the sealed copy that this client reads.
    placement: Vec<ShardLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replica_sets: Vec<SetLine>,
    #[serde(flatten)]
    outage: Option<Outage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lost_shards: Vec<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    out_of_service: Vec<OutageLine>,
}

/// The fields of a [`Description`] that a reader needs, which the cached map has.
#[derive(Debug, Serialize)]
pub struct Settings {
    id: u64,
    kind: &'static str,
    key_type: &'static str,
    state: &'static str,
    rows: u64,
    dim: u32,
    optimizer: OptimizerLine,
    padding_key: Option<String>,
}

impl Settings {
    /// Reads the cached map and sends no request, so a hashed table shows 0 rows.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        let spec = table.spec();
        Self {
            id: table.id().0,
            kind: kind_word(&spec.kind),
            key_type: spec.key_type.word(),
            state: table.state().word(),
            rows: rows_of(&spec.kind, 0),
            dim: spec.schema.dim(),
            optimizer: OptimizerLine::of(&spec),
            padding_key: spec.padding_key.map(|key| key.to_string()),
        }
    }
}

/// The time and age of the last snapshot. Both are null if the table has had none.
#[derive(Debug, Default, Serialize)]
struct SnapshotAge {
    last_snapshot_ms: Option<u64>,
    last_snapshot_age_s: Option<u64>,
}

impl SnapshotAge {
    fn of(last: LastSnapshot) -> Option<Self> {
        match last {
            LastSnapshot::Taken { begun_ms, age_ms } => Some(Self {
                last_snapshot_ms: Some(begun_ms),
                last_snapshot_age_s: Some(age_ms / 1000),
            }),
            LastSnapshot::Never => Some(Self::default()),
            _ => None,
        }
    }

    fn text(&self) -> String {
        let Some((ms, age_s)) = self.last_snapshot_ms.zip(self.last_snapshot_age_s) else {
            return "never".into();
        };
        let date = mneme_net::date::utc(UNIX_EPOCH + Duration::from_millis(ms));
        format!("{} ago, {date}", time(age_s))
    }
}

#[derive(Debug, Serialize)]
struct OutageLine {
    shard: u32,
    node: String,
    why: String,
}

impl From<&MissingShard> for OutageLine {
    fn from(missing: &MissingShard) -> Self {
        Self {
            shard: missing.shard.0,
            node: missing.node.clone(),
            why: missing.why.clone(),
        }
    }
}

#[derive(Debug, Serialize)]
struct OptimizerLine {
    name: &'static str,
    options: BTreeMap<&'static str, OptionValue>,
}

/// An age in seconds, rounded down to minutes, because scripts compare two descriptions of a table.
const fn whole_minutes_s(ms: u64) -> u64 {
    ms / 60_000 * 60
}

impl OptimizerLine {
    fn of(spec: &TableSpec) -> Self {
        Self {
            name: spec.optimizer.word(),
            options: spec.optimizer.options().into_iter().collect(),
        }
    }
}

#[derive(Debug, Serialize)]
struct ShardLine {
    shard: u32,
    node: String,
    region: u64,
    generation: u64,
    tier: Option<String>,
    rows: u64,
    bytes: u64,
}

fn as_text<S: serde::Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(value)
}

impl Description {
    /// What the nodes and the catalogue say of a table now.
    ///
    /// # Errors
    /// As [`Table::describe`].
    pub fn of(client: &Client, table: &Table) -> Result<Self, ClientError> {
        let report = table.describe()?;
        let grants = match client.grants(&report.spec.full_name()) {
            Ok(grants) => Some(grants),
            Err(ClientError::Refused(Refusal::NotPermitted { .. })) => None,
            Err(error) => return Err(error),
        };
        let mut described = Self::new(&report, grants, &table.map());
        described.last_snapshot = SnapshotAge::of(table.last_snapshot()?);
        if let Some(Ok(Some(last))) = client.last_use(&[table.map()], LAST_USE_WAIT)?.pop() {
            described.pull_idle_s = Some(whole_minutes_s(last.pull_idle_ms));
            described.push_idle_s =
                (report.generation.0 == 0).then_some(whole_minutes_s(last.push_idle_ms));
        }
        // Only the catalogue knows of staged versions, damage and failing disks.
        if table.map().allocated.0 != 0 {
            if let Some(notes) = client.health()?.of_table(table.id()) {
                described.versions = notes.into();
            }
            if let Some(copies) = client.list_copies()?.iter().find(|c| c.table == table.id()) {
                described.copies = copies.into();
            }
        }
        Ok(described)
    }

    fn new(report: &TableReport, grants: Option<Vec<Grant>>, map: &TableMap) -> Self {
        let spec = &report.spec;
        let row_seed = map.options.row_seed_of(map.table, spec);
        let is_pending = spec.durability == Durability::Disk && !report.is_on_disk;
        let placement = report.shards.iter().map(|shard| ShardLine {
            shard: shard.shard.0,
            node: shard.node_name.clone(),
            region: shard.region.region.0,
            generation: shard.region.generation.0,
            tier: tier_word(shard.tier, shard.is_on_disk),
            rows: shard.region.rows,
            bytes: shard.region.bytes,
        });
        Self {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            id: report.table.0,
            kind: kind_word(&spec.kind),
            key_type: spec.key_type.word(),
            rdma_reads: spec.rdma_reads,
            state: report.state.word(),
            rows: rows_of(&spec.kind, report.rows),
            uncounted: report.uncounted.clone(),
            bytes: report.bytes,
            planes: spec.schema.planes.clone(),
            quantize: spec.schema.quantization(),
            dim: spec.schema.dim(),
            row_bytes: spec.row_bytes(),
            state_bytes: spec.state_bytes(),
            shards: spec.shards,
            durability: if is_pending {
                Durability::Memory
            } else {
                spec.durability
            },
            durability_pending: is_pending.then_some(spec.durability),
            tier: map.options.tier_of(spec),
            previous_on_disk: map.options.previous_on_disk,
            optimizer: OptimizerLine::of(spec),
            init: spec.init,
            seed: row_seed.seed,
            row_seed,
            protected: map.options.protected,
            protected_from_drop: map.options.protected_from_drop,
            signed_keys: map.options.signed_keys,
            columns: map.options.columns.clone(),
            restoring: map.options.restoring,
            padded: map.options.padded,
            keeps_mutable: map.options.replaced.is_some(),
            default: spec.default_value,
            padding_key: spec.padding_key.map(|key| key.to_string()),
            max_rows: spec.limits.max_rows,
            max_bytes: spec.limits.max_bytes,
            retention: RetentionLines::of(&map.options.retention, &report.retention),
            rounding: spec.rounding,
            master: spec.master.then_some("f32"),
            engram: spec.engram.clone(),
            pad_ends_text: map.options.pad_ends_text,
            nodes_per_copy: Some(map.options.nodes).filter(|nodes| *nodes > 0),
            generation: report.generation.0,
            previous_generation: report.previous.0,
            last_snapshot: None,
            version_age_s: (map.options.version_notes.get(&map.generation))
                .and_then(|note| note.published_ms)
                .and_then(|ms| (UNIX_EPOCH + Duration::from_millis(ms)).elapsed().ok())
                .map(|age| whole_minutes_s(age.as_millis() as u64)),
            pull_idle_s: None,
            push_idle_s: None,
            versions: VersionNotes::default(),
            grants: grants.map(|all| all.into_iter().map(|g| (g.principal, g.level)).collect()),
            placement: placement.collect(),
            copies: Copies::of(map),
            replica_sets: SetLine::all(map),
            outage: Outage::of(map, &report.out_of_service),
            out_of_service: report.out_of_service.iter().map(Into::into).collect(),
            lost_shards: report.lost.iter().map(|shard| shard.0).collect(),
        }
    }

    /// Formats the table's state, row count and memory. Missing shards are not counted.
    fn condition(&self) -> [String; 3] {
        let mut rows = count(self.rows);
        let memory = bytes(self.bytes);
        let Some(outage) = &self.outage else {
            return [self.state.into(), rows, memory];
        };
        let counted = if self.out_of_service.is_empty() {
            " on live nodes"
        } else {
            " in the shards that are served"
        };
        // The rows of a dense table are not counted: its spec has their number.
        if self.kind == "hashed" {
            rows += counted;
        }
        let state = outage.state(self.state, self.shards);
        [state, rows, memory + counted]
    }

    /// The label for the table's size, which depends on whether its shards are on disk.
    fn size_label(&self) -> &'static str {
        let is_on_disk = |shard: &&ShardLine| shard.tier.as_deref() == Some("disk");
        match self.placement.iter().filter(is_on_disk).count() {
            0 => "memory",
            shards if shards == self.placement.len() => "disk",
            _ => "memory and disk",
        }
    }

    fn durability_text(&self) -> String {
        match self.durability_pending {
            Some(_) => format!("{}, until its nodes have written all rows", self.durability),
            None => self.durability.to_string(),
        }
    }

    /// The lines about shards and versions that are not served. For each node, only the reason of
    /// its first such shard is shown.
    fn missing_lines(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::from_iter(self.outage.iter().map(|o| ("unavailable", o.nodes_text())));
        if !self.uncounted.is_empty() {
            lines.push(("not counted", self.uncounted.join(", ")));
        }
        let shortage = self.copies.shortage(self.shards);
        lines.extend(shortage.map(|line| ("copies", line)));
        let mut by_node: BTreeMap<&str, Vec<&OutageLine>> = BTreeMap::new();
        for line in &self.out_of_service {
            by_node.entry(&line.node).or_default().push(line);
        }
        for (node, outages) in by_node {
            let shards = listed(outages.iter().map(|line| line.shard));
            let why = plain(&outages[0].why);
            lines.push(("out of service", format!("{shards} on {node}: {why}")));
        }
        lines.extend(self.versions.damage_text().map(|line| ("damage", line)));
        let staged = self.versions.staged_text();
        lines.extend(staged.map(|line| ("not published", line)));
        if !self.lost_shards.is_empty() {
            let lost = format!("{} of {}", self.lost_shards.len(), self.shards);
            lines.push(("lost shards", lost));
        }
        lines
    }

    /// The table's settings and condition, each as a label and a text.
    #[must_use]
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let plane = |p: &Plane| format!("{}:{}:{}", p.name, p.dtype.word(), p.width);
        let options = self.optimizer.options.iter();
        let options = joined(options.map(|(name, value)| format!("{name}={value}")), " ");
        let optimizer = format!("{} {options}", self.optimizer.name);
        let [state, rows, memory] = self.condition();
        let mut lines = vec![
            ("name", self.name.clone()),
            ("tenant", self.tenant.clone()),
            ("kind", self.kind.into()),
            ("key type", self.key_type.into()),
            ("state", state),
            ("durability", self.durability_text()),
            ("tier", self.tier.to_string()),
            ("rdma reads", self.rdma_reads.to_string()),
            ("rows", rows),
            (self.size_label(), memory),
            ("planes", joined(self.planes.iter().map(plane), " ")),
            ("row", format!("{} B", self.row_bytes)),
            ("optimizer", optimizer.trim_end().into()),
            ("optimizer state", format!("{} B a row", self.state_bytes)),
            ("init", self.init.to_string()),
            ("seed", self.seed.to_string()),
            ("default", number(self.default)),
            ("padding key", or_none(self.padding_key.as_ref())),
            ("most rows", or_none(self.max_rows.map(count))),
            ("most memory", or_none(self.max_bytes.map(bytes))),
            ("rounding", self.rounding.word().into()),
            ("master copy", or_none(self.master)),
            ("shards", self.shards.to_string()),
            ("generation", self.generation.to_string()),
        ];
        if self.copies.replicas > 1 {
            lines.push(("replicas", self.copies.replicas.to_string()));
            lines.push(("min replicas", self.copies.min_replicas.to_string()));
        }
        lines.extend(
            self.nodes_per_copy
                .map(|n| ("nodes per copy", format!("{n} at creation"))),
        );
        lines.extend(self.retention.iter().flat_map(RetentionLines::lines));
        let protected = if self.protected_from_drop {
            "from a drop, reset or seal"
        } else {
            "yes"
        };
        lines.extend(self.protected.then(|| ("protected", protected.into())));
        lines.extend(self.signed_keys.then(|| ("signed keys", "yes".into())));
        let names = || ("columns", plain(&self.columns.join(", ")).into_owned());
        lines.extend((!self.columns.is_empty()).then(names));
        let quantized = |to| ("quantized", format!("{to}, {} values a row", self.dim));
        lines.extend(self.quantize.map(quantized));
        lines.extend(self.padded.then(|| ("padded", "yes".into())));
        lines.extend(
            self.previous_on_disk
                .then(|| ("previous on disk", "yes".into())),
        );
        let incomplete = "under way or interrupted, so pulls and pushes are refused";
        lines.extend(self.restoring.then(|| ("restore", incomplete.into())));
        let name = format!("{}/{}", self.tenant, self.name);
        let kept = format!("kept on disk until `mneme table release {name} --mutable`");
        lines.extend(self.keeps_mutable.then_some(("mutable rows", kept)));
        let unknown = || "not recorded before `mneme cluster finalize`".into();
        let age = self.last_snapshot.as_ref();
        lines.push(("last snapshot", age.map_or_else(unknown, SnapshotAge::text)));
        let minutes = |seconds: u64| match seconds {
            0..60 => "under 1 min".into(),
            _ => time(seconds),
        };
        for (label, seconds) in [
            ("version age", self.version_age_s),
            ("not read for", self.pull_idle_s),
            ("not written for", self.push_idle_s),
        ] {
            lines.extend(seconds.map(|seconds| (label, minutes(seconds))));
        }
        lines.extend(self.engram.as_deref().into_iter().flat_map(engram_lines));
        let anew = "n-grams begin anew after the pad id";
        lines.extend(self.pad_ends_text.then(|| ("end of text", anew.into())));
        if let Some(grants) = &self.grants {
            let grants = grants.iter().map(|(who, level)| format!("{who}:{level}"));
            lines.push(("grants", joined(grants, " ")));
        }
        lines.extend(self.missing_lines());
        lines
    }

    /// The description as human-readable text, with the shards summed up per node.
    #[must_use]
    pub fn text(&self) -> String {
        let head = fields(self.lines());
        if self.placement.is_empty() {
            return head;
        }
        format!("{head}\n\n{}", self.by_node())
    }

    /// Sums up shards, rows and bytes by node. All copies of a shard count with the same size.
    fn by_node(&self) -> String {
        let mut nodes: BTreeMap<&str, (u64, u64, u64)> = BTreeMap::new();
        for shard in &self.placement {
            let set = self.replica_sets.get(shard.shard as usize);
            for node in set.map_or(std::slice::from_ref(&shard.node), |set| &set.live) {
                let sums = nodes.entry(node).or_default();
                *sums = (sums.0 + 1, sums.1 + shard.rows, sums.2 + shard.bytes);
            }
        }
        let led = SetLine::primaries(&self.replica_sets);
        let mut header = vec!["node", "shards"];
        header.extend((!led.is_empty()).then_some("primaries"));
        header.extend(["rows", self.size_label()]);
        let rows = nodes.into_iter().map(|(node, (shards, rows, held))| {
            let mut cells = vec![node.into(), shards.to_string()];
            cells.extend((!led.is_empty()).then(|| led.get(node).unwrap_or(&0).to_string()));
            cells.into_iter().chain([count(rows), bytes(held)])
        });
        columns(&header, rows)
    }
}

/// Labelled lines that summarise an Engram table's parameters, without its many primes and offsets.
#[must_use]
pub fn engram_lines(numbers: &EngramSpec) -> Vec<(&'static str, String)> {
    let layer = |l: &EngramLayer| format!("{}:{}", l.layer, count(l.rows));
    let layers = joined(numbers.layers.iter().map(layer), " ");
    let heads = format!("{} x {} heads", joined(&numbers.orders, ","), numbers.heads);
    let vocab = numbers.vocab;
    let pad = numbers.pad;
    let seed = numbers.seed;
    let map = match &numbers.vocabulary {
        Some(map) => format!("{} ids, digest {:016x}", map.tokens, map.digest),
        None => "none".into(),
    };
    vec![
        ("n-grams", heads),
        ("layers", format!("{layers} rows")),
        ("tokens", format!("vocab {vocab}, pad {pad}, seed {seed}")),
        ("vocabulary map", map),
    ]
}

//! The reports on caches and on the locations of their values.

use mneme_client::blocking::{Cache, Client};
use mneme_client::{CacheReport, CacheUsage, ClientError, TableId, ValueLocation};
use mneme_proto::map::Tier;
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;
use serde_json::Value;

use crate::text::{bytes, columns, count, fields, rate};

/// A cache's settings, its current usage, and its counters since its shards were created.
#[derive(Debug, Serialize)]
pub struct CacheDescription {
    name: String,
    tenant: String,
    bytes: u64,
    disk_bytes: u64,
    piece_bytes: usize,
    shards: u32,
    value_bytes_max: u64,
    layout: Value,
    #[serde(flatten)]
    usage: CacheUsage,
    /// The nodes whose shards are not counted.
    unreached: Vec<String>,
}

impl CacheDescription {
    /// Describes a cache, with the usage that its nodes report now.
    ///
    /// # Errors
    /// As [`Cache::describe`].
    pub fn of(cache: &Cache) -> Result<Self, ClientError> {
        let report = cache.describe()?;
        let spec = cache.table().spec();
        let geometry = cache.geometry();
        Ok(Self {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            bytes: geometry.bytes(),
            disk_bytes: geometry.disk_bytes(),
            piece_bytes: geometry.piece_bytes(),
            shards: spec.shards,
            value_bytes_max: geometry.value_bytes_max(),
            layout: cache.layout().parse().unwrap_or_default(),
            usage: report.usage,
            unreached: report.unreached,
        })
    }

    /// All caches that the client may read, by name.
    ///
    /// # Errors
    /// As [`Client::list_caches`] and [`Cache::describe`].
    pub fn all(client: &Client) -> Result<Vec<Self>, ClientError> {
        let all: Result<Vec<_>, _> = client.list_caches()?.iter().map(Self::of).collect();
        let mut all = all?;
        all.sort_by(|a, b| (&a.name, &a.tenant).cmp(&(&b.name, &b.tenant)));
        Ok(all)
    }

    /// The report for people.
    #[must_use]
    pub fn text(&self) -> String {
        let usage = &self.usage;
        let piece = bytes(self.piece_bytes as u64);
        let lookups = format!("{} hits, {} misses", count(usage.hits), count(usage.misses));
        let mut lines = vec![
            (
                "name",
                listed_name(&self.tenant, &self.name, TENANT_DEFAULT),
            ),
            (
                "memory",
                format!("{} in pieces of {piece}", bytes(self.bytes)),
            ),
            ("shards", self.shards.to_string()),
            ("largest value", bytes(self.value_bytes_max)),
            ("layout", self.layout.to_string()),
            ("values", count(usage.values)),
            ("used", bytes(usage.used_bytes)),
            ("puts", count(usage.puts)),
            ("lookups", lookups),
            ("evictions", count(usage.evictions)),
        ];
        if self.disk_bytes > 0 {
            lines.extend([
                ("disk", bytes(self.disk_bytes)),
                ("values on disk", count(usage.disk_values)),
                ("used on disk", bytes(usage.disk_used_bytes)),
                ("read from disk", count(usage.disk_hits)),
                ("disk errors", count(usage.disk_errors)),
                ("evicted unwritten", count(usage.evicted_unwritten)),
            ]);
        }
        if !self.unreached.is_empty() {
            lines.push(("not reached", self.unreached.join(", ")));
        }
        fields(lines)
    }

    /// One line for each cache. `own` is the tenant of the client that is shown the list.
    #[must_use]
    pub fn list_text(all: &[Self], own: &str) -> String {
        if all.is_empty() {
            return "no caches".into();
        }
        // Scripts may read the other columns by position, so the column `disk` is last.
        let has_disk = all.iter().any(|cache| cache.disk_bytes > 0);
        let line = |cache: &Self| {
            let usage = &cache.usage;
            let [used, room] = [usage.disk_used_bytes, cache.disk_bytes].map(bytes);
            [
                listed_name(&cache.tenant, &cache.name, own),
                bytes(cache.bytes),
                bytes(usage.used_bytes),
                count(usage.values),
                count(usage.hits),
                count(usage.misses),
                cache.unreached.join(", "),
            ]
            .into_iter()
            .chain(has_disk.then(|| format!("{used} of {room}")))
        };
        let header = [
            "cache",
            "memory",
            "used",
            "values",
            "hits",
            "misses",
            "not reached",
        ];
        let header = Vec::from_iter(header.into_iter().chain(has_disk.then_some("disk")));
        columns(&header, all.iter().map(line))
    }
}

/// A cache as `mneme top` and the console show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CacheLine {
    /// The id of its table.
    pub id: TableId,
    /// Its name.
    pub name: String,
    /// The tenant that owns it.
    pub tenant: String,
    /// The cache's capacity in bytes.
    pub bytes: u64,
    /// The cache's current usage, and its counters since its shards were created.
    #[serde(flatten)]
    pub usage: CacheUsage,
    /// The nodes whose shards are not counted.
    pub unreached: Vec<String>,
}

impl CacheLine {
    /// The titles of [`CacheLine::cells`].
    pub const HEADER: [&str; 7] = [
        "fill",
        "hit rate",
        "values",
        "misses",
        "hits",
        "puts",
        "evictions",
    ];

    pub(super) fn new((cache, report): (Cache, CacheReport)) -> Self {
        let spec = cache.table().spec();
        Self {
            id: cache.table().id(),
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            bytes: cache.geometry().bytes(),
            usage: report.usage,
            unreached: report.unreached,
        }
    }

    /// The figures as text. Large counts are rounded, to fit a narrow column.
    #[must_use]
    pub fn cells(&self) -> [String; 7] {
        let percent = |part: u64, whole: u64| match whole {
            0 => "-".into(),
            _ => format!("{:.1}%", 100.0 * part as f64 / whole as f64),
        };
        let short = |number: u64| match number {
            ..1_000_000 => count(number),
            _ => rate(number as f64),
        };
        let usage = &self.usage;
        [
            percent(usage.used_bytes, self.bytes),
            percent(usage.hits, usage.hits + usage.misses),
            short(usage.values),
            short(usage.misses),
            short(usage.hits),
            short(usage.puts),
            short(usage.evictions),
        ]
    }
}

/// Where a value is, and what a get of it costs.
#[derive(Debug, Serialize)]
pub struct ValuePlace {
    /// The value's bytes.
    pub length: u64,
    /// The name of its node.
    pub node: String,
    /// `dram` or `cxl`.
    pub tier: Option<Tier>,
    /// The path that a get would take.
    pub path: &'static str,
    /// The predicted time of a get.
    pub predicted_us: f64,
}

impl ValuePlace {
    /// A location as JSON, whose `tier` is `disk` for a value that is only there.
    #[must_use]
    pub fn json(location: &ValueLocation) -> Value {
        let mut place = serde_json::json!(Self::from(location.clone()));
        if location.is_on_disk {
            place["tier"] = "disk".into();
        }
        place
    }
}

impl From<ValueLocation> for ValuePlace {
    fn from(location: ValueLocation) -> Self {
        Self {
            length: location.length,
            node: location.node,
            tier: location.tier,
            path: location.path.word(),
            predicted_us: location.predicted_us,
        }
    }
}

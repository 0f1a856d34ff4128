//! Creates, opens and lists caches, and compares their layouts.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use mneme_proto::cache::{self, CacheGeometry};
use mneme_proto::capacity::free_bytes;
use mneme_proto::control::{CatalogueRequest, TableSummary};
use mneme_proto::limits::{
    CACHE_PIECE_BYTES, DENSE_BLOCK_BYTES, DENSE_ROW_OVERHEAD_BYTES, SHARDS_MAX,
    SHARDS_PER_NODE_DEFAULT,
};
use mneme_proto::map::TierChoice;
use mneme_proto::readable::bytes;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, Durability, Plane, RowSchema, SchemaError, TableKind, TableSpec};
use mneme_proto::table_options::TableOptions;
use serde_json::{Map, Value};

use super::{Cache, CacheReport};
use crate::client::Client;
use crate::error::ClientError;
use crate::limits::{CACHE_CREATION_FACTOR, CACHE_SHARD_BYTES, made_within};
use crate::table::Table;

/// The name of a cache table's only plane (column group). It identifies caches in table lists.
const PLANE: &str = "piece";

/// How a cache is created.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheOptions {
    /// The capacity in bytes. It is rounded down to a multiple of 2 MiB in each shard.
    pub bytes: u64,
    /// The room for cold values on the disks of nodes with a `--cache-dir`: 0 for none, or at least
    /// `bytes`.
    pub disk_bytes: u64,
    /// A JSON object that says what the values mean, such as engine, model and dtype.
    pub layout: String,
    /// The unit in which values take memory: a power of two from 4 KiB to 64 KiB.
    pub piece_bytes: u64,
    /// A power of two. By default shards have at least 1 GiB, as far as the nodes have room.
    pub shards: Option<u32>,
    /// The kind of memory.
    pub tier: TierChoice,
    /// Whether a cache of this name and layout is opened if it exists, whatever its size.
    pub exist_ok: bool,
}

impl CacheOptions {
    /// A cache of `bytes` with pieces of 64 KiB and an empty layout.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self {
            bytes,
            disk_bytes: 0,
            layout: "{}".into(),
            piece_bytes: *CACHE_PIECE_BYTES.end(),
            shards: None,
            tier: TierChoice::Auto,
            exist_ok: false,
        }
    }

    /// The number of shards, given the `free` memory of each node.
    fn shards_for(&self, free: &[u64]) -> u32 {
        let most = (free.len() as u32 * SHARDS_PER_NODE_DEFAULT).clamp(1, SHARDS_MAX);
        let usual = (self.bytes / CACHE_SHARD_BYTES).clamp(1, most.into());
        let usual = 1_u32 << usual.ilog2();
        let fit = |shards: &u32| {
            let bytes = self.bytes / u64::from(*shards);
            let overhead = bytes / self.piece_bytes * DENSE_ROW_OVERHEAD_BYTES + DENSE_BLOCK_BYTES;
            let each = free
                .iter()
                .map(|free| free / bytes.saturating_add(overhead));
            bytes >= DENSE_BLOCK_BYTES && each.sum::<u64>() >= u64::from(*shards)
        };
        let more = std::iter::successors(Some(usual), |shards| Some(shards * 2));
        let mut more = more.take_while(|shards| *shards <= most);
        // If no count fits, use the usual one: the nodes' refusal reports the missing memory.
        more.find(fit).unwrap_or(usual)
    }

    fn spec(&self, name: &str, shards: u32) -> Result<TableSpec, SchemaError> {
        if !shards.is_power_of_two() {
            let why = format!("{shards} is not a power of two");
            return Err(SchemaError::new("shards", why));
        }
        let unit = DENSE_BLOCK_BYTES * u64::from(shards);
        if self.bytes < unit {
            let why = format!("a cache of {shards} shards has at least {}", bytes(unit));
            return Err(SchemaError::new("bytes", why));
        }
        let rows = self.bytes / unit * unit / self.piece_bytes;
        let planes = vec![Plane {
            name: PLANE.into(),
            dtype: Dtype::U8,
            width: self.piece_bytes as u32,
        }];
        let spec = TableSpec::new(name, TableKind::Dense { rows }, RowSchema { planes });
        Ok(TableSpec {
            shards,
            tier: self.tier,
            durability: Durability::Memory,
            ..spec
        })
    }
}

#[mneme_macros::blocking]
impl Client {
    /// Creates a cache, which takes all its memory at once, and waits until its nodes serve it.
    ///
    /// # Errors
    /// [`Refusal::Schema`] naming the option; otherwise as [`Client::create_table`].
    pub async fn create_cache(
        &self,
        name: &str,
        options: &CacheOptions,
    ) -> Result<Cache, ClientError> {
        let mut settings = TableOptions::default();
        settings.cache_layout = Some(Value::Object(parse_layout(&options.layout)?).to_string());
        settings.cache_disk_bytes = options.disk_bytes;
        cache::validate_piece(options.piece_bytes).map_err(Refusal::from)?;
        let shards = match options.shards {
            Some(shards) => shards,
            None => {
                let nodes = self.status().await?.nodes;
                let live = nodes.iter().filter(|node| node.alive);
                let free = live.filter_map(|node| free_bytes(&node.pools, options.tier));
                options.shards_for(&Vec::from_iter(free))
            }
        };
        let mut spec = options.spec(name, shards).map_err(Refusal::from)?;
        settings.set_tier(&mut spec, options.tier);
        settings.check_disk_tier(true).map_err(Refusal::from)?;
        spec.tenant.clone_from(&self.config().tenant);
        let spec = spec.with_name_split();
        spec.validate().map_err(Refusal::from)?;
        cache::validate(&spec, &settings).map_err(Refusal::from)?;
        let deadline =
            self.cluster().deadline(None) + CACHE_CREATION_FACTOR * made_within(options.bytes);
        let request = CatalogueRequest::CreateTable {
            request: mneme_host::random(),
            spec: spec.clone(),
            loading: false,
            expected_rows: None,
            options: settings,
        };
        match self.cluster().ask_map(request, deadline).await {
            Err(ClientError::Refused(Refusal::TableExists { .. })) if options.exist_ok => {
                let cache = self.cache(name, Some(&options.layout)).await?;
                let map = cache.table.cached();
                map.served(map.router(), deadline).await?;
                Ok(cache)
            }
            map => {
                let map = map?;
                self.warn_of_new_tenant(&spec).await;
                Cache::of(self.tables().open_served(&map, deadline).await?)
            }
        }
    }

    /// Opens a cache of the client's tenant. If `layout`, a JSON object, is given, it must equal
    /// the layout that the cache was created with.
    ///
    /// # Errors
    /// [`Refusal::Schema`] naming the first field that differs, or if the table is not a cache;
    /// otherwise as [`Client::table`].
    pub async fn cache(&self, name: &str, layout: Option<&str>) -> Result<Cache, ClientError> {
        let wanted = layout.map(parse_layout).transpose()?;
        let cache = Cache::of(self.table(name).await?)?;
        if let Some(wanted) = wanted
            && let Some((field, why)) = difference(&parse_layout(cache.layout())?, &wanted)
        {
            let field = format!("layout of cache '{name}', field '{field}'");
            let why = format!("{why}: values of another layout need a cache of their own");
            return Err(Refusal::schema(field, why).into());
        }
        Ok(cache)
    }

    /// All caches that this client may read, of any tenant.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn list_caches(&self) -> Result<Vec<Cache>, ClientError> {
        self.caches_among(&self.list_tables().await?).await
    }

    /// The caches among `tables`, with the usage that their nodes report within `time`.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn cache_reports(
        &self,
        tables: &[TableSummary],
        time: Duration,
    ) -> Result<Vec<(Cache, CacheReport)>, ClientError> {
        let caches = self.caches_among(tables).await?;
        let report = |cache| Cache::report(cache, self.cluster().deadline(Some(time)));
        let reports = join_all(caches.iter().map(report)).await;
        // A node refuses if the grant has ended meanwhile.
        let all = caches.into_iter().zip(reports);
        let reported = all.filter_map(|(cache, report)| Some((cache, report.ok()?)));
        Ok(reported.collect())
    }

    async fn caches_among(&self, tables: &[TableSummary]) -> Result<Vec<Cache>, ClientError> {
        let mut caches = Vec::new();
        for table in tables {
            if table.spec.schema.planes.iter().all(|p| p.name == PLANE) {
                match self.table_by_id(table.table).await.and_then(Cache::of) {
                    Ok(cache) => caches.push(cache),
                    // The table is not a cache, or was dropped meanwhile.
                    Err(ClientError::Refused(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(caches)
    }
}

impl Cache {
    fn of(table: Table) -> Result<Self, ClientError> {
        let map = table.map();
        let geometry = CacheGeometry::of(&map.spec, &map.options);
        let found = geometry.zip(map.options.cache_layout);
        let (geometry, layout) = found.ok_or_else(|| cache::no_cache(&map.spec.full_name()))?;
        Ok(Self::new(table, geometry, layout))
    }
}

type Layout = Map<String, Value>;

fn parse_layout(text: &str) -> Result<Layout, Refusal> {
    serde_json::from_str(text)
        .map_err(|error| Refusal::schema("layout", format!("it is not a JSON object: {error}")))
}

/// The path of the first field in which two layouts differ, and how they differ there.
fn difference(own: &Layout, given: &Layout) -> Option<(String, String)> {
    let fields: BTreeSet<&String> = own.keys().chain(given.keys()).collect();
    let shown = |value: Option<&Value>| value.map_or("none".into(), Value::to_string);
    fields
        .into_iter()
        .find_map(|field| match (own.get(field), given.get(field)) {
            (Some(Value::Object(own)), Some(Value::Object(given))) => {
                difference(own, given).map(|(inner, why)| (format!("{field}.{inner}"), why))
            }
            (own, given) => (own != given).then(|| {
                let why = format!("the cache has {}, the caller {}", shown(own), shown(given));
                (field.clone(), why)
            }),
        })
}

//! What the pages of a table and of a key show. These functions ask the cluster, and block.

use mneme_admin::reports::{Description, Whereabouts};
use mneme_admin::snapshots::{Place, Snapshots};
use mneme_admin::text::number;
use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, KeyType, PullOptions, SealedVersion, TableMap, string_key};
use mneme_proto::map::{ReplicaEntry, ReplicaRole, ShardEntry};
use serde_json::{Value, json};

use crate::limits::{EXAMPLE_KEYS, VALUES_SHOWN_MAX};
use crate::monitor::now_ms;
use crate::state::{Overview, table_label};

/// Why a request for the details of a table or key failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("there is no such page")]
    NoPage,
    #[error("'{0}' is not a key of this table: give a whole number from -2^63 to 2^64 - 1")]
    Key(String),
    #[error(transparent)]
    Cluster(#[from] ClientError),
}

/// Each copy of a shard as the index of its node in the map, and its role.
fn copies(map: &TableMap, set: &ShardEntry) -> Vec<(u32, &'static str)> {
    let role = |copy: &ReplicaEntry| match copy.role {
        _ if copy.lost => "lost",
        _ if map.nodes.get(copy.node as usize).is_none_or(|n| n.dead) => "dead",
        _ if map.generation.0 != 0 && copy.region.is_none() => "loading",
        _ if map.generation.0 != 0 => "sealed",
        ReplicaRole::Primary => "primary",
        ReplicaRole::Backup => "backup",
    };
    set.replicas.iter().map(|c| (c.node, role(c))).collect()
}

/// Returns each shard's copies and row rate. It asks no node, so a dead node causes no delay.
pub(super) fn shards(table: &Table, overview: &Overview) -> Value {
    let map = table.map();
    let busy = overview.traffic.tables.iter().find(|t| t.id == map.table);
    let shard = |(index, set): (u32, &ShardEntry)| {
        let rows = busy.and_then(|busy| busy.shards.get(&index));
        json!({ "copies": copies(&map, set), "rows_per_s": rows.map_or(0.0, |r| r.round()) })
    };
    let nodes = map.nodes.iter();
    let nodes = nodes.map(|n| json!({ "name": n.name, "domain": n.domain, "dead": n.dead }));
    json!({
        "table": overview.table(map.table),
        "nodes": Vec::from_iter(nodes),
        "shards": Vec::from_iter((0..).zip(&map.shards).map(shard)),
        "paths": busy.map_or(&[][..], |busy| &busy.paths),
    })
}

/// The settings and grants as `mneme table describe` has them, and the sealed versions.
pub(super) fn settings(client: &Client, table: &Table) -> Result<Value, Failure> {
    let description = Description::of(client, table)?;
    let versions = table.versions()?;
    let version = |state: &str, version: &SealedVersion| {
        let mut shards: Vec<_> = version.replicas.iter().collect();
        shards.sort_by_key(|copy| copy.shard);
        shards.dedup_by_key(|copy| copy.shard);
        let rows: u64 = shards.iter().map(|copy| copy.region.rows).sum();
        let bytes: u64 = shards.iter().map(|copy| copy.region.bytes).sum();
        json!({ "state": state, "generation": version.generation, "rows": rows, "bytes": bytes })
    };
    let staged = versions.staged.iter().rev().map(|v| version("staged", v));
    let previous = versions.previous.iter().map(|v| version("previous", v));
    let described = json!(description);
    Ok(json!({
        "settings": description.lines(),
        "cache_layout": table.map().options.cache_layout,
        "grants": described["grants"],
        "keeps_mutable": described["keeps_mutable"],
        "versions": Vec::from_iter(staged.chain(previous)),
    }))
}

/// The table's snapshots in each repository that the principal may read.
pub(super) fn snapshots(client: &Client, table: &Table) -> Result<Value, Failure> {
    let spec = table.spec();
    let mut all = Vec::new();
    for name in client.repositories()?.into_iter().map(|found| found.name) {
        let place = Snapshots::open(client, &Place::Repository(name.clone()));
        let deadline = Some(client.config().deadline);
        all.push(match place.and_then(|p| p.deadline(deadline).list()) {
            Ok(mut found) => {
                found.retain(|info| info.tenant == spec.tenant && info.tables.contains(&spec.name));
                json!({ "name": name, "snapshots": found })
            }
            Err(error) => json!({ "name": name, "snapshots": [], "error": error.to_string() }),
        });
    }
    Ok(json!({ "repositories": all }))
}

/// A key as the table's users write it.
fn key_text(table: &Table, key: u64) -> String {
    if table.map().options.signed_keys {
        key.cast_signed().to_string()
    } else {
        key.to_string()
    }
}

/// Describes the table's keys, with a few examples if the table can be scanned.
pub(super) fn example_keys(table: &Table, overview: &Overview) -> Result<Value, Failure> {
    let spec = table.spec();
    let mut keys = Vec::new();
    if let Ok(mut scan) = table.scan_partial(None) {
        while let Some(left @ 1..) = EXAMPLE_KEYS.checked_sub(keys.len() as u32)
            && let Ok(Some(rows)) = scan.next(left)
        {
            match spec.key_type {
                KeyType::String => keys.extend(rows.ids),
                KeyType::U64 => keys.extend(rows.keys.iter().map(|key| key_text(table, *key))),
            }
        }
    }
    let label = table_label(&spec.tenant, &spec.name, &overview.viewer);
    Ok(json!({ "label": label, "key_type": spec.key_type.word(), "keys": keys }))
}

/// A key's row, its copies, and the cost of each path to it from the console's host. A row that
/// cannot be pulled is still located. The pull creates no row.
pub(super) fn row(client: &Client, table: &Table, text: &str) -> Result<Value, Failure> {
    let spec = table.spec();
    let options = PullOptions::default();
    let mut values = vec![0.0; spec.schema.dim() as usize];
    let key = match spec.key_type {
        KeyType::String => string_key(text),
        KeyType::U64 => {
            let signed = |_| text.trim().parse().map(i64::cast_unsigned);
            let key = text.trim().parse().or_else(signed);
            key.map_err(|_| Failure::Key(text.into()))?
        }
    };
    let located = table.where_key(key)?;
    let map = table.map();
    let shard = located.shard as usize;
    let set = map.shards.get(shard).map(|set| copies(&map, set));
    let named = |(node, role): (u32, _)| Some((&map.nodes.get(node as usize)?.name, role));
    let set: Vec<_> = set.into_iter().flatten().filter_map(named).collect();
    let planes = spec.schema.decoded().planes;
    let mut answer = json!({ "key": text, "planes": planes, "copies": set });
    let place = match table.pull_f32(&[key], &mut values, &options) {
        Ok(statuses) => {
            let shown = values.iter().take(VALUES_SHOWN_MAX).map(|v| number(*v));
            answer["values"] = shown.collect();
            answer["status"] = statuses[0].word().into();
            Whereabouts::of(table, key, client.config().path)?
        }
        Err(error) => {
            answer["error"] = error.to_string().into();
            located.into()
        }
    };
    answer["place"] = json!(place);
    answer["place"]["key"] = key_text(table, key).into();
    answer["read_ms"] = now_ms().into();
    Ok(answer)
}

//! The node's counts of pulls and pushes by table, path, shard and client.
//!
//! Each serving thread counts under a lock that it shares with no other. These counts are collected
//! into a [`Ledger`] at every tick and whenever somebody asks. Clients report the rows that they
//! read in place or by READ, which the node never sees.

mod clients;
mod exposition;
mod ledger;

use std::sync::{Mutex, MutexGuard};

use mneme_host::sync::lock;
use mneme_net::{Certificate, Principal};
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::limits::LATENCY_BUCKETS;
use mneme_proto::traffic::{
    ClientTraffic, DirectReads, Flows, LastUse, Operation, TableTraffic, TrafficPath,
};
use rustc_hash::FxHashMap;

use crate::clock::now_ms;
use crate::contention::stripe;
use crate::limits::{COUNTER_STRIPES, TRAFFIC_CLIENTS_COUNTED_MAX};
use crate::tables::Table;
use clients::ClientLinks;
use ledger::{Counts, Ledger};

/// A pull or push that was answered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Served<'a> {
    pub(crate) client: &'a Certificate,
    pub(crate) operation: Operation,
    pub(crate) path: TrafficPath,
    pub(crate) bytes: usize,
    pub(crate) took_ns: u64,
}

/// What one thread has counted of one table since the last collection.
#[derive(Debug, Default)]
struct Pending {
    flows: Flows,
    /// Rows by shard index.
    shards: Vec<u64>,
    clients: FxHashMap<Certificate, Flows>,
}

/// One thread's counts, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(Mutex<FxHashMap<TableId, Pending>>);

/// The traffic of a node.
#[derive(Debug)]
pub(crate) struct Traffic {
    stripes: Box<[Stripe]>,
    ledger: Mutex<Ledger>,
    pub(crate) links: ClientLinks,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            stripes: (0..COUNTER_STRIPES).map(|_| Stripe::default()).collect(),
            ledger: Mutex::new(Ledger::new(now_ms())),
            links: ClientLinks::default(),
        }
    }
}

impl Traffic {
    /// Counts a request. `groups` has each of its shards with the number of keys.
    pub(crate) fn count(
        &self,
        table: &Table,
        served: Served<'_>,
        groups: impl Iterator<Item = (u32, u32)>,
    ) {
        let mut own = lock(&self.stripes[stripe()].0);
        let pending = own.entry(table.id).or_default();
        let mut rows = 0;
        pending.shards.resize(table.places.len(), 0);
        for (shard, keys) in groups {
            if let Some(count) = pending.shards.get_mut(shard as usize) {
                *count += u64::from(keys);
                rows += keys as usize;
            }
        }
        let count_in = |flows: &mut Flows| {
            let tally = flows.of(served.operation, served.path);
            tally.count(rows, served.bytes, served.took_ns);
        };
        count_in(&mut pending.flows);
        if let Some(flows) = pending.clients.get_mut(served.client) {
            count_in(flows);
        } else if pending.clients.len() < TRAFFIC_CLIENTS_COUNTED_MAX {
            count_in(pending.clients.entry(served.client.clone()).or_default());
        }
    }

    /// Notes a use that is no pull, and that keeps the table from a prune of its bundle.
    pub(crate) fn hold(&self, table: TableId) {
        lock(&self.ledger).hold(table, now_ms());
    }

    /// Counts what a client says that it has read of a table.
    pub(crate) fn report(&self, table: &Table, client: &Principal, reads: &DirectReads) {
        if reads.shards.is_empty() {
            return self.hold(table.id);
        }
        let exists = |(shard, _): &&(ShardIndex, u64)| (shard.0 as usize) < table.places.len();
        let shards = reads.shards.iter().take(table.places.len()).filter(exists);
        let mut total = TableTraffic {
            table: table.id,
            flows: Flows::default(),
            shards: shards.map(|(at, rows)| (*at, *rows as f64)).collect(),
        };
        let path = match reads.by_rdma {
            true => TrafficPath::RdmaRead,
            false => TrafficPath::InPlace,
        };
        let tally = total.flows.of(Operation::Pull, path);
        tally.rows = total.shards.iter().map(|(_, rows)| rows).sum();
        tally.bytes = tally.rows * table.rules.row_bytes as f64;
        tally.seconds = reads.total_ns as f64 * 1e-9;
        let latencies = reads.latencies.iter().take(LATENCY_BUCKETS);
        tally.latencies = latencies.map(|count| *count as f64).collect();
        let clients = vec![(client.clone(), total.flows.clone())];
        lock(&self.ledger).add_reported(Counts { total, clients }, now_ms());
    }

    /// Moves the threads' counts into the ledger, and returns that.
    fn collect(&self) -> MutexGuard<'_, Ledger> {
        let mut ledger = lock(&self.ledger);
        let mut all = Vec::new();
        for stripe in &self.stripes {
            let taken = std::mem::take(&mut *lock(&stripe.0));
            all.extend(taken.into_iter().map(|(table, pending)| {
                let used = (0..).zip(pending.shards).filter(|(_, rows)| *rows > 0);
                let total = TableTraffic {
                    table,
                    flows: pending.flows,
                    shards: (used.map(|(at, rows)| (ShardIndex(at), rows as f64))).collect(),
                };
                let clients = pending.clients.into_iter();
                let clients = clients.map(|(of, flows)| (of.qualified(), flows)).collect();
                Counts { total, clients }
            }));
        }
        ledger.add_served(all, now_ms());
        ledger
    }

    /// Collects the threads' counts, and follows the node's `tables`.
    pub(crate) fn tick(&self, tables: impl Iterator<Item = TableId>) {
        self.collect().retain(&tables.collect());
    }

    /// For how long each of these tables has not been used. It knows nothing of views.
    pub(crate) fn last_use(&self, tables: Vec<TableId>) -> Vec<(TableId, LastUse)> {
        let ledger = self.collect();
        Vec::from_iter(tables.into_iter().map(|id| (id, ledger.last_use(id))))
    }

    /// The recent traffic per second of the tables that are `shown`.
    pub(crate) fn rates(&self, shown: impl Fn(TableId) -> bool) -> Vec<TableTraffic> {
        self.collect().rates(shown)
    }

    /// Lists the busiest clients. `shows_links` selects the clients whose links the caller may see,
    /// and `shows_rates` the pairs of client and table whose traffic it may see.
    pub(crate) fn clients(
        &self,
        shows_links: impl Fn(&Principal) -> bool,
        shows_rates: impl Fn(&Principal, TableId) -> bool,
    ) -> Vec<ClientTraffic> {
        let rates = self.collect().client_rates(shows_rates);
        self.links.list(rates, shows_links)
    }

    /// The totals as Prometheus text. `tables` get series of their own, with the labels tenant and
    /// table.
    pub(crate) fn text(&self, tables: &[(TableId, (String, String))]) -> String {
        exposition::text(&self.collect(), tables)
    }
}

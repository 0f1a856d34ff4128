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
    pub(crate) took_ns: u64,
}

/// What one thread has counted of one table since the last collection.
#[derive(Debug, Default)]
struct Pending {
    /// The traffic of the clients that `clients` had no room for.
    others: Flows,
    /// Rows by shard index.
    shards: Vec<u64>,
    /// By the client's number in [`Counted::clients`].
    clients: FxHashMap<usize, Flows>,
}

/// What one thread has counted since the last collection.
#[derive(Debug, Default)]
struct Counted {
    tables: FxHashMap<TableId, Pending>,
    /// A number for each client, so that a frame of many tables hashes its certificate once.
    clients: FxHashMap<Certificate, usize>,
}

/// Counts the requests of one frame.
pub(crate) struct Counter<'a> {
    own: MutexGuard<'a, Counted>,
    client: Option<usize>,
    served: Served<'a>,
}

impl Counter<'_> {
    /// Counts a request. `groups` has each of its shards with the number of keys.
    pub(crate) fn count(
        &mut self,
        table: &Table,
        bytes: usize,
        groups: impl Iterator<Item = (u32, u32)>,
    ) {
        let Counted { tables, clients } = &mut *self.own;
        let pending = tables.entry(table.id).or_default();
        let mut rows = 0;
        pending.shards.resize(table.places.len(), 0);
        for (shard, keys) in groups {
            if let Some(count) = pending.shards.get_mut(shard as usize) {
                *count += u64::from(keys);
                rows += keys as usize;
            }
        }
        let has_room = pending.clients.len() < TRAFFIC_CLIENTS_COUNTED_MAX;
        let flows = match self.client.and_then(|own| pending.clients.get_mut(&own)) {
            Some(flows) => flows,
            None if has_room => {
                let next = clients.len();
                let number = || *clients.entry(self.served.client.clone()).or_insert(next);
                let own = *self.client.get_or_insert_with(number);
                pending.clients.entry(own).or_default()
            }
            None => &mut pending.others,
        };
        let tally = flows.of(self.served.operation, self.served.path);
        tally.count(rows, bytes, self.served.took_ns);
    }
}

/// One thread's counts, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(Mutex<Counted>);

/// The traffic of a node.
#[derive(Debug)]
#[doc(hidden)]
pub struct Traffic {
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
    /// Locks this thread's counts until the counter is dropped.
    pub(crate) fn counter<'a>(&'a self, served: Served<'a>) -> Counter<'a> {
        let own = lock(&self.stripes[stripe()].0);
        Counter {
            client: own.clients.get(served.client).copied(),
            own,
            served,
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
        let path = if reads.by_rdma {
            TrafficPath::RdmaRead
        } else {
            TrafficPath::InPlace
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
            let named = |(client, number): (Certificate, usize)| (number, client.qualified());
            let names = FxHashMap::from_iter(taken.clients.into_iter().map(named));
            all.extend(taken.tables.into_iter().map(|(table, pending)| {
                let used = (0..).zip(pending.shards).filter(|(_, rows)| *rows > 0);
                let mut total = TableTraffic {
                    table,
                    flows: pending.others,
                    shards: (used.map(|(at, rows)| (ShardIndex(at), rows as f64))).collect(),
                };
                let mut clients = Vec::with_capacity(pending.clients.len());
                for (number, flows) in pending.clients {
                    total.flows.add(&flows, 1.0);
                    clients.push((names[&number].clone(), flows));
                }
                Counts { total, clients }
            }));
        }
        ledger.add_served(all, now_ms());
        ledger
    }

    /// Collects the threads' counts, and follows the node's `tables`.
    #[doc(hidden)]
    pub fn tick(&self, tables: impl Iterator<Item = TableId>) {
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
    #[doc(hidden)]
    pub fn text(&self, tables: &[(TableId, (String, String))]) -> String {
        exposition::text(&self.collect(), tables)
    }
}

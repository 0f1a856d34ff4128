//! The node's counts of pulls and pushes by table, path, shard and client.
//!
//! Each serving thread counts under a lock that it shares with no other. These counts are collected
//! into a [`Ledger`] at every tick and on request. Clients report the rows that they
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
    ClientTraffic, DirectReads, Flows, LastUse, Operation, TableTraffic, Tally, TrafficPath,
    latency_bucket,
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

/// Stands for the clients that a table's counts had no room for.
const OTHERS: usize = usize::MAX;

/// Stands for a client that has not been counted since the last collection.
const UNNUMBERED: usize = OTHERS - 1;

/// The [`Tally`] of a client's operation on a path, in integers, which are cheaper to add to.
#[derive(Debug)]
struct Sums {
    /// The number in [`Counted::clients`], or [`OTHERS`].
    client: usize,
    operation: Operation,
    path: TrafficPath,
    rows: u64,
    bytes: u64,
    took_ns: u64,
    latencies: [u64; LATENCY_BUCKETS],
}

/// What one thread has counted of one table since the last collection.
#[derive(Debug, Default)]
struct Pending {
    /// Rows by shard index.
    shards: Vec<u64>,
    /// By [`Served::key`].
    flows: FxHashMap<usize, Box<Sums>>,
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
    /// The client's number, or [`UNNUMBERED`].
    client: usize,
    latency_bucket: usize,
    served: Served<'a>,
}

impl Counter<'_> {
    /// Counts a request. `groups` has each of its shards with the number of keys.
    #[inline(always)]
    pub(crate) fn count(
        &mut self,
        table: &Table,
        bytes: usize,
        groups: impl Iterator<Item = (u32, u32)>,
    ) {
        let key = self.served.key(self.client);
        let known = self.own.tables.get_mut(&table.id);
        let known = known.and_then(|own| Some((&mut own.shards, own.flows.get_mut(&key)?)));
        let took_ns = self.served.took_ns;
        let bucket = self.latency_bucket;
        let (shards, sums) = match known {
            Some(known) => known,
            None => self.add_sums(table),
        };
        for (shard, keys) in groups {
            if let Some(count) = shards.get_mut(shard as usize) {
                *count += u64::from(keys);
                sums.rows += u64::from(keys);
            }
        }
        sums.bytes += bytes as u64;
        sums.took_ns += took_ns;
        sums.latencies[bucket] += 1;
    }

    #[cold]
    fn add_sums(&mut self, table: &Table) -> (&mut Vec<u64>, &mut Box<Sums>) {
        let Counted { tables, clients } = &mut *self.own;
        let pending = tables.entry(table.id).or_default();
        pending.shards.resize(table.places.len(), 0);
        let has_room = pending.flows.len() < TRAFFIC_CLIENTS_COUNTED_MAX;
        if self.client == UNNUMBERED && has_room {
            self.client = clients.len();
            clients.insert(self.served.client.clone(), self.client);
        }
        let client = if has_room { self.client } else { OTHERS };
        let sums = pending.flows.entry(self.served.key(client));
        let sums = sums.or_insert_with(|| {
            Box::new(Sums {
                client,
                operation: self.served.operation,
                path: self.served.path,
                rows: 0,
                bytes: 0,
                took_ns: 0,
                latencies: [0; LATENCY_BUCKETS],
            })
        });
        (&mut pending.shards, sums)
    }
}

impl Served<'_> {
    /// The key of its [`Sums`], as one word that is quick to hash.
    const fn key(&self, client: usize) -> usize {
        client << 16 | (self.operation as usize) << 8 | self.path as usize
    }
}

impl Sums {
    fn tally(&self) -> Tally {
        let last = self.latencies.iter().rposition(|count| *count > 0);
        let latencies = self.latencies.iter().take(last.map_or(0, |last| last + 1));
        Tally {
            rows: self.rows as f64,
            bytes: self.bytes as f64,
            seconds: self.took_ns as f64 * 1e-9,
            latencies: latencies.map(|count| *count as f64).collect(),
        }
    }
}

/// One thread's counts, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(Mutex<Counted>);

/// The traffic of a node.
#[derive(Debug)]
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
        let client = own.clients.get(served.client).copied();
        Counter {
            client: client.unwrap_or(UNNUMBERED),
            latency_bucket: latency_bucket(served.took_ns),
            own,
            served,
        }
    }

    /// Notes a use other than a pull, so that a prune of the table's bundle keeps the table.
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
                    flows: Flows::default(),
                    shards: (used.map(|(at, rows)| (ShardIndex(at), rows as f64))).collect(),
                };
                let mut clients = Vec::with_capacity(pending.flows.len());
                for sums in pending.flows.into_values() {
                    let flows = Flows(vec![(sums.operation, sums.path, sums.tally())]);
                    total.flows.add(&flows, 1.0);
                    clients.extend(names.get(&sums.client).map(|name| (name.clone(), flows)));
                }
                Counts { total, clients }
            }));
        }
        ledger.add_served(all, now_ms());
        ledger
    }

    /// Collects the threads' counts, and follows the node's `tables`.
    pub fn tick(&self, tables: impl Iterator<Item = TableId>) {
        self.collect().retain(&tables.collect());
    }

    /// For how long each of these tables has not been used. Views are not considered.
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
    pub fn text(&self, tables: &[(TableId, (String, String))]) -> String {
        exposition::text(&self.collect(), tables)
    }
}

//! The cluster's pulls and pushes of the last seconds, as `mneme top --once` prints them.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::time::Duration;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, ClusterStatus, TableId, TableSpec, TableTraffic};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use mneme_proto::traffic::{ClientTraffic, Flows, Operation, Tally, TrafficPath};
use serde::Serialize;

use super::CacheLine;
use crate::text::{bytes, columns, latency, listed, rate};

/// Rates and latencies. Latency is measured at the node for requests, and at the client for reads
/// in place and RDMA READs. It is `None` where there was no request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Rates {
    /// Keys pulled in a second.
    pub pulled_rows_per_s: f64,
    /// Keys pushed in a second.
    pub pushed_rows_per_s: f64,
    /// Bytes of rows and gradients in a second.
    pub bytes_per_s: f64,
    /// Pull requests and direct reads in a second. One call of a client may make several.
    pub pulls_per_s: f64,
    /// Push requests in a second.
    pub pushes_per_s: f64,
    /// The median latency of pulls.
    pub pull_p50_us: Option<f64>,
    /// The 99th percentile of pulls.
    pub pull_p99_us: Option<f64>,
    /// The median latency of pushes.
    pub push_p50_us: Option<f64>,
    /// The 99th percentile of pushes.
    pub push_p99_us: Option<f64>,
}

impl Rates {
    /// The titles of [`Rates::cells`].
    pub const HEADER: [&str; 7] = [
        "pulled/s", "pushed/s", "bytes/s", "pull p50", "pull p99", "push p50", "push p99",
    ];

    /// The rates of one path, or of all.
    fn of(flows: &Flows, only: Option<TrafficPath>) -> Self {
        let mut pulls = Tally::default();
        let mut pushes = Tally::default();
        for (operation, path, tally) in &flows.0 {
            match operation {
                _ if only.is_some_and(|only| only != *path) => {}
                Operation::Pull => pulls.add(tally, 1.0),
                Operation::Push => pushes.add(tally, 1.0),
            }
        }
        let us = |tally: &Tally, fraction| Some(round(tally.quantile_ns(fraction)? / 1000.0));
        Self {
            pulled_rows_per_s: round(pulls.rows),
            pushed_rows_per_s: round(pushes.rows),
            bytes_per_s: round(pulls.bytes + pushes.bytes),
            pulls_per_s: round(pulls.requests()),
            pushes_per_s: round(pushes.requests()),
            pull_p50_us: us(&pulls, 0.5),
            pull_p99_us: us(&pulls, 0.99),
            push_p50_us: us(&pushes, 0.5),
            push_p99_us: us(&pushes, 0.99),
        }
    }

    /// Keys pulled and pushed in a second.
    #[must_use]
    pub fn rows_per_s(&self) -> f64 {
        self.pulled_rows_per_s + self.pushed_rows_per_s
    }

    /// The figures as text.
    #[must_use]
    pub fn cells(&self) -> [String; 7] {
        let time = |us: Option<f64>| us.map_or_else(|| "-".into(), latency);
        [
            rate(self.pulled_rows_per_s),
            rate(self.pushed_rows_per_s),
            bytes(self.bytes_per_s as u64),
            time(self.pull_p50_us),
            time(self.pull_p99_us),
            time(self.push_p50_us),
            time(self.push_p99_us),
        ]
    }
}

/// The rates of a path, a tenant or a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct NamedRates {
    /// The name of the path, tenant or node.
    pub name: String,
    /// The rates.
    #[serde(flatten)]
    pub rates: Rates,
}

/// The rates of a table.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct TableRates {
    /// The table's id.
    pub id: TableId,
    /// The table's name.
    pub name: String,
    /// The tenant that owns it.
    pub tenant: String,
    /// Its rates on all paths.
    #[serde(flatten)]
    pub rates: Rates,
    /// Its rates on each path.
    pub paths: Vec<NamedRates>,
    /// Keys per second for each shard that had traffic.
    #[serde(skip)]
    pub shards: BTreeMap<u32, f64>,
}

/// The links and rates of all processes whose certificates have one name and role.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClientRates {
    /// The name in the certificate, as `TENANT/NAME` if it has a tenant.
    pub name: String,
    /// `client` or `admin`.
    pub role: String,
    /// The client's open connections to all nodes. Only admins and that client see more than 0.
    pub links: u32,
    /// The IP addresses that these links come from. Each node names at most 8.
    pub hosts: BTreeSet<String>,
    /// Its rates at all nodes.
    #[serde(flatten)]
    pub rates: Rates,
    /// Its rates at each node that it is connected to or has used.
    pub nodes: Vec<NamedRates>,
    /// Its rates on each path.
    pub paths: Vec<NamedRates>,
    /// Its busiest tables. Each node names at most 8.
    pub tables: Vec<ClientTable>,
}

/// What one client pulls from one table and pushes to it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClientTable {
    /// The table's id.
    pub id: TableId,
    /// The table's name, as `TENANT/TABLE` outside the default tenant.
    pub name: String,
    /// Keys pulled in a second.
    pub pulled_rows_per_s: f64,
    /// Keys pushed in a second.
    pub pushed_rows_per_s: f64,
}

impl ClientRates {
    /// Sums up what nodes have answered about one client. Each answer comes with its node's name.
    fn sum(answers: &[(&str, &ClientTraffic)], specs: &BTreeMap<TableId, &TableSpec>) -> Self {
        let mut client = Self::default();
        let mut flows = Flows::default();
        let mut tables = BTreeMap::<TableId, ClientTable>::new();
        for (_, answer) in answers {
            client.name.clone_from(&answer.name);
            client.role.clone_from(&answer.role);
            client.links += answer.links;
            client.hosts.extend(answer.hosts.iter().cloned());
            flows.add(&answer.flows, 1.0);
            for &(id, pulled, pushed) in &answer.tables {
                let Some(spec) = specs.get(&id) else {
                    continue;
                };
                let table = tables.entry(id).or_default();
                table.id = id;
                table.name = listed_name(&spec.tenant, &spec.name, TENANT_DEFAULT);
                table.pulled_rows_per_s = round(table.pulled_rows_per_s + pulled);
                table.pushed_rows_per_s = round(table.pushed_rows_per_s + pushed);
            }
        }
        let rows = |table: &ClientTable| table.pulled_rows_per_s + table.pushed_rows_per_s;
        client.tables = tables.into_values().collect();
        client.tables.sort_by(|a, b| rows(b).total_cmp(&rows(a)));
        client.rates = Rates::of(&flows, None);
        client.paths = by_path(&flows);
        let nodes = answers.iter();
        client.nodes = busiest_first(nodes.map(|(node, at)| (*node, Rates::of(&at.flows, None))));
        client
    }

    /// Its busiest tables and nodes, such as `items, users at n1, n2`.
    #[must_use]
    pub fn uses(&self) -> String {
        let tables = listed(self.tables.iter().map(|table| table.name.as_str()));
        let nodes = listed(self.nodes.iter().map(|node| node.name.as_str()));
        if self.tables.is_empty() {
            format!("idle at {nodes}")
        } else {
            format!("{tables} at {nodes}")
        }
    }
}

/// The traffic of the tables that a client may read. Each list omits idle entries, and has the
/// busiest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Traffic {
    /// The sum over all tables.
    pub total: Rates,
    /// By table.
    pub tables: Vec<TableRates>,
    /// By path.
    pub paths: Vec<NamedRates>,
    /// By the tenant that owns the table.
    pub tenants: Vec<NamedRates>,
    /// By node.
    pub nodes: Vec<NamedRates>,
    /// The nodes that are not dead and have not answered. Their traffic is missing.
    pub unanswered: Vec<String>,
    /// All caches, also idle ones. The other lists count each piece of a cached value as a row.
    pub caches: Vec<CacheLine>,
    /// The rates by client, including idle connected ones. Each node reports its 256 busiest. A
    /// caller without the role `admin` sees other clients' use only of tables that it administers.
    pub clients: Vec<ClientRates>,
    /// The nodes that reported their traffic but not their clients.
    pub clients_unknown_at: Vec<String>,
}

fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

fn busiest_first<'a>(all: impl Iterator<Item = (&'a str, Rates)>) -> Vec<NamedRates> {
    let named = |(name, rates): (&str, _)| NamedRates {
        name: name.into(),
        rates,
    };
    let mut all: Vec<_> = all.map(named).collect();
    all.sort_by(|a, b| b.rates.rows_per_s().total_cmp(&a.rates.rows_per_s()));
    all
}

fn by_path(flows: &Flows) -> Vec<NamedRates> {
    let mut paths: Vec<_> = flows.0.iter().map(|(_, path, _)| *path).collect();
    paths.sort_unstable();
    paths.dedup();
    let rates = |path: TrafficPath| (path.word(), Rates::of(flows, Some(path)));
    busiest_first(paths.into_iter().map(rates))
}

fn by_name(all: &BTreeMap<&str, Flows>) -> Vec<NamedRates> {
    busiest_first(all.iter().map(|(name, f)| (*name, Rates::of(f, None))))
}

impl Traffic {
    /// Collects the traffic of all nodes, waiting for them until the client's deadline.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub fn of(client: &Client) -> Result<Self, ClientError> {
        Self::within(client, &client.status()?, client.config().deadline)
    }

    /// Collects the traffic of the nodes in `status`, waiting at most `time` for them.
    ///
    /// # Errors
    /// [`ClientError::Interrupted`], [`ClientError::Catalogue`].
    pub fn within(
        client: &Client,
        status: &ClusterStatus,
        time: Duration,
    ) -> Result<Self, ClientError> {
        // Run the three queries in parallel, because each would wait for a node that just died.
        let (answers, caches, clients) = std::thread::scope(|scope| {
            let caches = scope.spawn(|| client.cache_reports(&status.tables, time));
            let clients = scope.spawn(|| client.clients_of(&status.nodes, time));
            let answers = client.traffic(&status.nodes, time);
            (answers, caches.join(), clients.join())
        });
        let caches = caches.unwrap_or_else(|panic| resume_unwind(panic))?;
        let clients = clients.unwrap_or_else(|panic| resume_unwind(panic))?;
        let mut traffic = Self::sum(status, &answers?);
        traffic.caches = caches.into_iter().map(CacheLine::new).collect();
        traffic.add_clients(status, &clients);
        Ok(traffic)
    }

    /// Sums up the answers of the nodes of `status`, in their order.
    fn sum(status: &ClusterStatus, answers: &[Option<Vec<TableTraffic>>]) -> Self {
        let specs: BTreeMap<_, _> = status.tables.iter().map(|t| (t.table, &t.spec)).collect();
        let mut total = Flows::default();
        let mut unanswered = Vec::new();
        let mut tenants = BTreeMap::<&str, Flows>::new();
        let mut nodes = BTreeMap::new();
        let mut tables = BTreeMap::<TableId, (Flows, BTreeMap<u32, f64>)>::new();
        for (node, answer) in status.nodes.iter().map(|node| &node.entry).zip(answers) {
            unanswered.extend((answer.is_none() && !node.dead).then(|| node.name.clone()));
            for counts in answer.iter().flatten() {
                let Some(spec) = specs.get(&counts.table) else {
                    continue;
                };
                let (flows, shards) = tables.entry(counts.table).or_default();
                for (shard, rows) in &counts.shards {
                    *shards.entry(shard.0).or_default() += rows;
                }
                let tenant = tenants.entry(&spec.tenant).or_default();
                let node = nodes.entry(node.name.as_str()).or_default();
                for sum in [&mut total, flows, tenant, node] {
                    sum.add(&counts.flows, 1.0);
                }
            }
        }
        let table = |(id, (flows, shards)): (TableId, (Flows, _))| TableRates {
            id,
            name: specs[&id].name.clone(),
            tenant: specs[&id].tenant.clone(),
            rates: Rates::of(&flows, None),
            paths: by_path(&flows),
            shards,
        };
        let mut tables: Vec<_> = tables.into_iter().map(table).collect();
        tables.sort_by(|a, b| b.rates.rows_per_s().total_cmp(&a.rates.rows_per_s()));
        Self {
            total: Rates::of(&total, None),
            tables,
            paths: by_path(&total),
            tenants: by_name(&tenants),
            nodes: by_name(&nodes),
            unanswered,
            ..Self::default()
        }
    }

    /// Adds the clients that the nodes of `status` have named. `answers` is in the nodes' order.
    fn add_clients(&mut self, status: &ClusterStatus, answers: &[Option<Vec<ClientTraffic>>]) {
        let specs = status.tables.iter().map(|t| (t.table, &t.spec)).collect();
        let mut clients = BTreeMap::<_, Vec<_>>::new();
        for (node, answer) in status.nodes.iter().map(|node| &node.entry).zip(answers) {
            if answer.is_none() && !node.dead && !self.unanswered.contains(&node.name) {
                self.clients_unknown_at.push(node.name.clone());
            }
            for client in answer.iter().flatten() {
                let at_nodes = clients.entry((&client.name, &client.role)).or_default();
                at_nodes.push((node.name.as_str(), client));
            }
        }
        self.clients = Vec::from_iter(clients.values().map(|all| ClientRates::sum(all, &specs)));
        self.clients
            .sort_by(|a, b| b.rates.rows_per_s().total_cmp(&a.rates.rows_per_s()));
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let list = |title, lines: Vec<(String, &Rates)>| {
            let line = |(name, rates): (String, &Rates)| [name].into_iter().chain(rates.cells());
            let header = [&[title][..], &Rates::HEADER].concat();
            columns(&header, lines.into_iter().map(line))
        };
        let name = |table: &TableRates| match self.tenants.len() {
            1 if table.tenant == TENANT_DEFAULT => table.name.clone(),
            _ => format!("{}/{}", table.tenant, table.name),
        };
        let mut parts = vec![if self.tables.is_empty() {
            "no pulls or pushes in the last seconds".into()
        } else {
            list(
                "table",
                Vec::from_iter(self.tables.iter().map(|t| (name(t), &t.rates))),
            )
        }];
        if !self.caches.is_empty() {
            let line = |cache: &CacheLine| {
                let name = listed_name(&cache.tenant, &cache.name, TENANT_DEFAULT);
                [name]
                    .into_iter()
                    .chain(cache.cells())
                    .chain([cache.unreached.join(", ")])
            };
            let header = [&["cache"][..], &CacheLine::HEADER, &["not reached"]].concat();
            parts.push(columns(&header, self.caches.iter().map(line)));
        }
        let groups = [
            ("path", &self.paths),
            ("tenant", &self.tenants),
            ("node", &self.nodes),
        ];
        for (title, all) in groups.into_iter().filter(|(_, all)| !all.is_empty()) {
            let lines = all.iter().map(|line| (line.name.clone(), &line.rates));
            parts.push(list(title, lines.collect()));
        }
        if !self.clients.is_empty() {
            let line = |client: &ClientRates| {
                let [pulled, pushed, moved, ..] = client.rates.cells();
                let hosts = listed(&client.hosts);
                [
                    client.name.clone(),
                    pulled,
                    pushed,
                    moved,
                    hosts,
                    client.uses(),
                ]
            };
            let header = ["client", "pulled/s", "pushed/s", "bytes/s", "from", "uses"];
            parts.push(columns(&header, self.clients.iter().map(line)));
        }
        if !self.clients_unknown_at.is_empty() {
            let names = listed(&self.clients_unknown_at);
            parts.push(format!("these nodes did not list their clients: {names}"));
        }
        if !self.unanswered.is_empty() {
            let names = listed(&self.unanswered);
            parts.push(format!(
                "not included, because they did not answer: {names}"
            ));
        }
        parts.join("\n\n")
    }
}

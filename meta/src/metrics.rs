//! The catalogue's metrics. Each member has its own registry, so that several members can run in
//! one process.
//!
//! Labels have bounded cardinality: request kinds and states, never a client or an address. Only
//! the leader has series for nodes and tables.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};

use mneme_host::sync::lock;
use mneme_net::EndpointStats;
use mneme_proto::health::NodeProblem;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

/// The names and values of labels whose values come from fixed sets.
type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The values that are sampled at each scrape.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Revision of the state.
    pub revision: u64,
    /// Whether this member leads.
    pub leads: bool,
    /// Raft's term.
    pub term: u64,
    /// Last log index applied.
    pub applied_index: u64,
    /// Last log index on disk.
    pub log_index: u64,
    /// Statistics of the member's network endpoint.
    pub endpoint: EndpointStats,
    /// Nodes (alive, suspect).
    pub nodes: (usize, usize),
    /// The number of tables in each state, by the state's name.
    pub tables: Vec<(&'static str, usize)>,
    /// Shards of replicated tables with fewer live copies than their table asks for.
    pub under_replicated_shards: u32,
    /// Mutable shards that wait for a promotion.
    pub shards_without_primary: u32,
}

/// What the metrics say of one table's snapshots.
#[derive(Debug)]
pub(crate) struct TableSnapshot {
    pub(crate) tenant: String,
    pub(crate) table: String,
    /// The age of its last snapshot, if it has had one.
    pub(crate) age_s: Option<u64>,
    /// Whether the last backup left the table out.
    pub(crate) is_left_out: bool,
}

/// A gauge that has no series while it has no value.
type OptionalGauge = Family<Labels<0>, Gauge>;

/// A gauge for each value of two labels.
type PairGauges = Family<[(&'static str, String); 2], Gauge>;

/// The labels that say which version an age belongs to.
pub(crate) type AgeLabels = Vec<(&'static str, String)>;

/// Registers a new counter, gauge or family, and returns a handle to it.
fn metric<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn set_optional(gauge: &OptionalGauge, value: Option<u64>) {
    match value {
        Some(value) => _ = gauge.get_or_create(&[]).set(signed(value)),
        None => gauge.clear(),
    }
}

/// The metrics that have their own setters, instead of being sampled through [`Gauges`].
#[derive(Debug, Default)]
struct Watched {
    voters: Gauge,
    voters_answering: OptionalGauge,
    members_unhealthy: OptionalGauge,
    backup_age: OptionalGauge,
    snapshot_ages: PairGauges,
    left_out: PairGauges,
    version_ages: Family<AgeLabels, Gauge>,
}

impl Watched {
    fn new(registry: &mut Registry) -> Self {
        let own = Self::default();
        registry.register("voters", "Members that have a vote", own.voters.clone());
        let help = "On the leader, the voters that answer it, including itself";
        registry.register("voters_answering", help, own.voters_answering.clone());
        let help = "On the leader, the members that are silent, behind, or on a sick disk";
        registry.register("members_unhealthy", help, own.members_unhealthy.clone());
        let help = "On the leader, the age of the last snapshot of all tables by an admin";
        registry.register("backup_age_seconds", help, own.backup_age.clone());
        let help = "On the leader, the age of the last snapshot of each table that has had one";
        registry.register("snapshot_age_seconds", help, own.snapshot_ages.clone());
        let help = "1 on the leader for each table that the last backup lacks";
        registry.register("backup_left_out", help, own.left_out.clone());
        let help = "On the leader, the age of each version and label of a bundle, and of each \
                    other table's published version";
        registry.register("version_age_seconds", help, own.version_ages.clone());
        own
    }
}

/// Counters and gauges of one member.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    requests: Family<Labels<2>, Counter>,
    revision: Gauge,
    leads: Gauge,
    term: Gauge,
    applied_index: Gauge,
    log_index: Gauge,
    links: Gauge,
    cert_not_after: Gauge,
    under_replicated_shards: Gauge,
    shards_without_primary: Gauge,
    cert_reloads_refused: Counter,
    handshakes_failed: Counter,
    nodes: Family<Labels<1>, Gauge>,
    tables: Family<Labels<1>, Gauge>,
    node_problems: PairGauges,
    watched: Watched,
    scrape: Mutex<()>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("mneme_catalogue");
        let r = &mut registry;
        Self {
            requests: metric(r, "requests", "Requests answered, by outcome"),
            revision: metric(r, "revision", "Revision of the catalogue's state"),
            leads: metric(r, "leads", "1 if this member leads"),
            term: metric(r, "raft_term", "Raft term"),
            applied_index: metric(r, "raft_applied_index", "Last log index applied"),
            log_index: metric(r, "raft_log_index", "Last log index on disk"),
            links: metric(r, "links", "Links open"),
            cert_not_after: metric(r, "cert_not_after_seconds", "End of the certificate"),
            under_replicated_shards: metric(
                r,
                "under_replicated_shards",
                "Shards of replicated tables with fewer live copies than their table asks for",
            ),
            shards_without_primary: metric(
                r,
                "shards_without_primary",
                "Mutable shards that wait for a backup to be promoted",
            ),
            cert_reloads_refused: metric(
                r,
                "cert_reloads_refused",
                "New certificate files that could not be used: the old ones were kept",
            ),
            handshakes_failed: metric(
                r,
                "handshakes_failed",
                "Connections that did not come to be: strangers, bad certificates, slow peers",
            ),
            nodes: metric(r, "nodes", "Storage nodes, by liveness"),
            tables: metric(r, "tables", "Tables, by state"),
            node_problems: metric(
                r,
                "node_problems",
                "1 on the leader for each node that needs attention, by cause",
            ),
            watched: Watched::new(r),
            scrape: Mutex::default(),
            registry,
        }
    }
}

impl Metrics {
    /// Counts an answered request. Both labels must come from fixed sets.
    pub fn count_request(&self, request: &'static str, outcome: &'static str) {
        let labels = [("request", request), ("outcome", outcome)];
        self.requests.get_or_create(&labels).inc();
    }

    /// Serialises scrapes. Each scrape clears series and sets them again, so a concurrent one could
    /// miss a series, which would end that series' alert.
    pub(crate) fn begin_scrape(&self) -> MutexGuard<'_, ()> {
        lock(&self.scrape)
    }

    /// Sets the node problems that the next scrape reports.
    pub(crate) fn set_problems<'a>(&self, problems: impl Iterator<Item = &'a NodeProblem>) {
        self.node_problems.clear();
        for NodeProblem { node, cause, .. } in problems {
            // Sanitise the cause: it comes from a node, and labels are not escaped.
            let cause = cause.replace(|c: char| !c.is_ascii_lowercase(), "_");
            let labels = [("node", node.clone()), ("cause", cause)];
            self.node_problems.get_or_create(&labels).set(1);
        }
    }

    /// Sets, on the leader, the number of members that have a problem.
    pub(crate) fn set_unhealthy(&self, members: Option<usize>) {
        set_optional(&self.watched.members_unhealthy, members.map(|n| n as u64));
    }

    /// Sets the number of voters, and on the leader the number of those that answer.
    pub(crate) fn set_voters(&self, voters: usize, answering: Option<usize>) {
        self.watched.voters.set(signed(voters as u64));
        set_optional(&self.watched.voters_answering, answering.map(|n| n as u64));
    }

    /// Sets the ages of the last backup and of each table's last snapshot for the next scrape.
    pub(crate) fn set_snapshots(&self, backup_age_s: Option<u64>, tables: &[TableSnapshot]) {
        let own = &self.watched;
        set_optional(&own.backup_age, backup_age_s);
        own.snapshot_ages.clear();
        own.left_out.clear();
        for of in tables {
            let labels = [("tenant", of.tenant.clone()), ("table", of.table.clone())];
            if let Some(age_s) = of.age_s {
                own.snapshot_ages.get_or_create(&labels).set(signed(age_s));
            }
            if of.is_left_out {
                own.left_out.get_or_create(&labels).set(1);
            }
        }
    }

    /// Sets the ages of versions for the next scrape.
    pub(crate) fn set_version_ages(&self, ages_s: &[(AgeLabels, u64)]) {
        let own = &self.watched.version_ages;
        own.clear();
        for (labels, age_s) in ages_s {
            own.get_or_create(labels).set(signed(*age_s));
        }
    }

    /// The Prometheus text, with the gauges as given.
    #[must_use]
    pub fn text(&self, now: &Gauges) -> String {
        self.revision.set(signed(now.revision));
        self.leads.set(i64::from(now.leads));
        self.term.set(signed(now.term));
        self.applied_index.set(signed(now.applied_index));
        self.log_index.set(signed(now.log_index));
        (self.under_replicated_shards).set(now.under_replicated_shards.into());
        (self.shards_without_primary).set(now.shards_without_primary.into());
        let endpoint = &now.endpoint;
        self.links.set(signed(endpoint.links as u64));
        self.cert_not_after.set(signed(endpoint.cert_not_after_s));
        for (counter, count) in [
            (&self.cert_reloads_refused, endpoint.reloads_refused),
            (&self.handshakes_failed, endpoint.handshakes_failed),
        ] {
            // The endpoint keeps these counts, and they only grow.
            counter.inner().store(count, Ordering::Relaxed);
        }
        let set = |family: &Family<Labels<1>, Gauge>, state, count: usize| {
            let gauge = family.get_or_create(&[("state", state)]);
            gauge.set(signed(count as u64));
        };
        set(&self.nodes, "alive", now.nodes.0);
        set(&self.nodes, "suspect", now.nodes.1);
        for (state, count) in &now.tables {
            set(&self.tables, state, *count);
        }
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string cannot fail");
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_text_shows_the_recorded_values() {
        let metrics = Metrics::default();
        metrics.count_request("get_map", "ok");
        metrics.count_request("get_map", "ok");
        let gauges = Gauges {
            revision: 9,
            tables: vec![("sealed", 2)],
            ..Gauges::default()
        };
        let text = metrics.text(&gauges);
        assert!(
            text.contains("mneme_catalogue_requests_total{request=\"get_map\",outcome=\"ok\"} 2")
        );
        assert!(text.contains("mneme_catalogue_revision 9"));
        assert!(text.contains("mneme_catalogue_tables{state=\"sealed\"} 2"));
    }
}

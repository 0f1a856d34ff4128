//! The node's counters and gauges. Each node has its own registry, so that several nodes can run in
//! one process. Labels have bounded cardinality: kinds of refusals, tables and tenants up to
//! limits, and pools; never a key or a client.

mod tenants;

pub mod copies;
pub mod disk;
mod scrape;
pub mod scrub;

use std::sync::atomic::AtomicU64;

use mneme_net::EndpointStats;
use mneme_proto::control::DiskReport;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::RetentionReport;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::{Atomic, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry, Unit};

use crate::contention::{Striped, take_waits};
use crate::log::LogFigures;
use crate::sharing::client_leases::LeaseFigures;
use crate::sharing::rdma::RdmaFigures;
pub use tenants::TenantFigures;

/// Label of a refusal counter.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RefusalLabel {
    kind: &'static str,
}

/// Label of a path's counter.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PathLabel {
    path: &'static str,
}

/// Labels of a table's gauges.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TableLabel {
    tenant: String,
    table: String,
}

/// Label of a pool's gauges.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PoolLabel {
    pool: String,
}

/// Figures of one table on this node.
#[derive(Debug, Clone)]
pub struct TableFigures {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub table: String,
    /// Rows held.
    pub rows: u64,
    /// Bytes held.
    pub bytes: u64,
    /// Memory of the table's push sessions, which is allocated outside the pools.
    pub session_bytes: u64,
    /// The table's admitted and removed rows, if it has admission, a time to live or eviction.
    pub retention: Option<RetentionReport>,
}

/// Figures of one pool.
#[derive(Debug, Clone)]
pub struct PoolFigures {
    /// As given on the command line.
    pub pool: String,
    /// The pool's capacity.
    pub limit_bytes: u64,
    /// Bytes allocated to regions.
    pub used_bytes: u64,
    /// Bytes of those regions that are resident in memory.
    pub resident_bytes: u64,
    /// Regions kept over a restart that were damaged.
    pub damaged_regions: u32,
}

/// The values that are sampled at each scrape.
#[derive(Debug, Clone, Default)]
pub struct Figures {
    /// All tables.
    pub tables: Vec<TableFigures>,
    /// The tenants that have limits or have sent requests.
    pub tenants: Vec<TenantFigures>,
    /// All pools.
    pub pools: Vec<PoolFigures>,
    /// Bytes of answers under way.
    pub reply_bytes: u64,
    /// Memory of the snapshots that are being taken.
    pub snapshot_bytes: u64,
    /// Statistics of the node's network endpoint.
    pub endpoint: EndpointStats,
    /// Whether the node's lease with the catalogue is live.
    pub lease_live: bool,
    /// Clients that read regions in place.
    pub sharing: LeaseFigures,
    /// Queue pairs and registered memory.
    pub rdma: RdmaFigures,
    /// Statistics of the write-ahead log.
    pub log: LogFigures,
    /// The disk report that heartbeats carry.
    pub disk: DiskReport,
}

type GaugeFamily<L> = Family<L, Gauge<u64, AtomicU64>>;

/// A counter that all serving threads add to.
pub type SharedCounter = Counter<u64, Striped>;

/// Label of a serving thread's counters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ThreadLabel {
    thread: usize,
}

/// The counters of one serving thread.
#[derive(Debug)]
pub(crate) struct ThreadMetrics {
    answered: Counter,
    lock_waits: Counter,
    lock_wait_s: Counter<f64>,
}

impl ThreadMetrics {
    /// Counts a request, and adds the calling thread's lock waits since the previous one.
    pub(crate) fn answered(&self) {
        self.answered.inc();
        if let (waits @ 1.., waited) = take_waits() {
            self.lock_waits.inc_by(waits);
            self.lock_wait_s.inc_by(waited.as_secs_f64());
        }
    }
}

/// All metrics of a node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// Pull frames answered.
    pub pulls: SharedCounter,
    /// Push frames answered.
    pub pushes: SharedCounter,
    /// Rows answered by pulls.
    pub pulled_rows: SharedCounter,
    /// Bytes of pull answers.
    pub pulled_bytes: SharedCounter,
    /// Keys pulled that had no row.
    pub pulled_missing: SharedCounter,
    /// Requests for rows that were dropped because their deadline had passed.
    pub(crate) expired_pulls: SharedCounter,
    /// Rows that pushes changed.
    pub pushed_rows: SharedCounter,
    /// Bytes of push requests.
    pub pushed_bytes: SharedCounter,
    /// Push parts refused because a gradient or a result was not finite.
    pub rejected_nonfinite: Counter,
    /// Requests answered over QUIC.
    pub by_quic: SharedCounter,
    /// Requests answered over TCP with TLS.
    pub by_tcp: SharedCounter,
    /// Requests answered over TCP in the clear.
    pub by_tcp_clear: SharedCounter,
    /// Requests answered over the local socket.
    pub by_local: SharedCounter,
    /// Requests answered over RDMA.
    pub by_rdma: SharedCounter,
    /// Links open.
    pub links: Gauge,
    /// TCP connections open.
    pub tcp_connections: Gauge,
    /// Connections to the local socket.
    pub local_connections: Gauge,
    /// Requests being worked on.
    pub requests: Box<Striped>,
    requests_shown: Gauge,
    thread_answered: Family<ThreadLabel, Counter>,
    lock_waits: Family<ThreadLabel, Counter>,
    lock_wait_s: Family<ThreadLabel, Counter<f64>>,
    refusals: Family<RefusalLabel, Counter>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates a registry with all metrics at zero.
    #[must_use]
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("mneme");
        let r = &mut registry;
        let answered: Family<PathLabel, SharedCounter> =
            metric(r, "answered", "Requests answered, by path");
        let by = |path| answered.get_or_create(&PathLabel { path }).clone();
        Self {
            pulls: metric(r, "pulls", "Pull frames answered"),
            pushes: metric(r, "pushes", "Push frames answered"),
            pulled_rows: metric(r, "pulled_rows", "Rows answered by pulls"),
            pulled_bytes: metric(r, "pulled_bytes", "Bytes of pull answers"),
            pulled_missing: metric(r, "pulled_missing", "Pulled keys that had no row"),
            expired_pulls: metric(
                r,
                "expired_pulls",
                "Pull requests dropped at their deadline",
            ),
            pushed_rows: metric(r, "pushed_rows", "Rows changed by pushes"),
            pushed_bytes: metric(r, "pushed_bytes", "Bytes of push requests"),
            rejected_nonfinite: metric(
                r,
                "push_rejected_nonfinite",
                "Push parts refused because a gradient or result was not finite",
            ),
            by_quic: by("quic"),
            by_tcp: by("tcp"),
            by_tcp_clear: by("tcp-clear"),
            by_local: by("local"),
            by_rdma: by("rdma"),
            links: metric(r, "links", "Links open"),
            tcp_connections: metric(r, "tcp_connections", "TCP connections open"),
            local_connections: metric(r, "local_connections", "Connections to the local socket"),
            requests: Box::default(),
            thread_answered: metric(r, "thread_answered", "Requests answered, by thread"),
            lock_waits: metric(r, "lock_waits", "Waits for a shard's lock"),
            lock_wait_s: with_unit(r, "lock_wait", "Time in these waits", Unit::Seconds),
            requests_shown: metric(r, "requests", "Requests being worked on"),
            refusals: metric(r, "refusals", "Requests and parts refused, by kind"),
            registry,
        }
    }

    /// The counters of the serving thread with this number.
    pub(crate) fn of_thread(&self, thread: usize) -> ThreadMetrics {
        let label = &ThreadLabel { thread };
        ThreadMetrics {
            answered: self.thread_answered.get_or_create_owned(label),
            lock_waits: self.lock_waits.get_or_create_owned(label),
            lock_wait_s: self.lock_wait_s.get_or_create_owned(label),
        }
    }

    /// Counts a refusal.
    pub fn refused(&self, refusal: &Refusal) {
        if matches!(refusal, Refusal::NonFinite { .. }) {
            self.rejected_nonfinite.inc();
        }
        let kind = kind_of(refusal);
        self.refusals.get_or_create(&RefusalLabel { kind }).inc();
    }

    /// The Prometheus text, with the gauges set from `figures`. Tables beyond the label limit are
    /// summed under one label.
    #[must_use]
    pub fn text(&self, figures: &Figures) -> String {
        self.requests_shown.set(self.requests.get() as i64);
        text_of(&self.registry) + &text_of(&scrape::registry_of(figures)) + "# EOF\n"
    }
}

/// The Prometheus text of a registry, without the line that ends a scrape.
fn text_of(registry: &Registry) -> String {
    let mut text = String::new();
    encode_registry(&mut text, registry).expect("writing to a string cannot fail");
    text
}

/// Registers a new counter, gauge or family, and returns a handle to it.
fn metric<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

/// As [`metric`], with a unit that is appended to the name.
fn with_unit<M>(registry: &mut Registry, name: &str, help: &str, unit: Unit) -> M
where
    M: Metric + Clone + Default,
{
    let metric = M::default();
    registry.register_with_unit(name, help, unit, metric.clone());
    metric
}

const fn kind_of(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::Version { .. } => "version",
        Refusal::Malformed { .. } => "malformed",
        Refusal::PermissionDenied { .. } => "permission_denied",
        Refusal::Schema { .. } => "schema",
        Refusal::UnknownTable { .. } => "unknown_table",
        Refusal::NotPermitted { .. } => "not_permitted",
        Refusal::TableState { .. } => "table_state",
        Refusal::TableLost { .. } => "table_lost",
        Refusal::NotServed { .. } => "not_served",
        Refusal::WrongEpoch { .. } => "wrong_epoch",
        Refusal::GenerationGone { .. } => "generation_gone",
        Refusal::RowOutOfRange { .. } => "row_out_of_range",
        Refusal::Mode { .. } => "mode",
        Refusal::Shape { .. } => "shape",
        Refusal::NonFinite { .. } => "non_finite",
        Refusal::UnknownSession { .. } => "unknown_session",
        Refusal::Sequence { .. } => "sequence",
        Refusal::Limit { .. } | Refusal::TableLimit { .. } => "limit",
        Refusal::OverQuota { .. } => "over_quota",
        Refusal::Unavailable { .. } => "unavailable",
        Refusal::Internal { .. } => "internal",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::METRIC_TABLES_MAX;

    /// The number of series is bounded, dropped tables vanish, and label values are escaped.
    #[test]
    fn series_are_bounded_and_end_with_their_tables() {
        let metrics = Metrics::new();
        metrics.refused(&Refusal::NonFinite {
            what: "the gradient".into(),
            key: 2,
        });
        let table = |i: usize| TableFigures {
            tenant: "default".into(),
            table: format!("t{i}\"\n"),
            rows: 1,
            bytes: 10,
            session_bytes: 0,
            retention: None,
        };
        let tables = (0..METRIC_TABLES_MAX + 500).map(table).collect();
        let text = metrics.text(&Figures {
            tables,
            ..Figures::default()
        });
        assert!(text.contains("mneme_push_rejected_nonfinite_total 1\n"));
        assert!(text.contains("mneme_refusals_total{kind=\"non_finite\"} 1\n"));
        assert!(
            text.contains("table=\"t7\\\"\\n\"} 1\n"),
            "{}",
            &text[..2000]
        );
        assert!(text.contains("table=\"(others)\"} 500\n"));
        // Rows, memory and sessions of each table.
        assert!(text.lines().count() < 3 * METRIC_TABLES_MAX + 170);
        let mut figures = Figures::default();
        figures.rdma.is_offered = true;
        let text = metrics.text(&figures);
        assert!(!text.contains("transport=\"quic\""));
        assert!(!text.contains("table=\""));
    }
}

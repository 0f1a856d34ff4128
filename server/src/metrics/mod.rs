//! The node's counters and gauges. Each node has its own registry, so that several nodes can run in
//! one process. Labels have bounded cardinality: kinds of refusals, tables and tenants up to
//! limits, and pools; never a key or a client.

mod tenants;

pub(crate) mod disk;
mod retention;
pub(crate) mod scrub;

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_net::EndpointStats;
use mneme_proto::control::DiskReport;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::RetentionReport;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{Atomic, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry, Unit};

use crate::contention::{Striped, take_waits};
use crate::limits::METRIC_TABLES_MAX;
use crate::log::LogFigures;
use crate::sharing::client_leases::LeaseFigures;
use crate::sharing::rdma::RdmaFigures;
pub use tenants::TenantFigures;
use tenants::TenantMetrics;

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

type BytesGauge<L> = Family<L, Gauge<u64, AtomicU64>>;

/// A counter that all serving threads add to.
pub type SharedCounter = Counter<u64, Striped>;

/// Label of a serving thread's counters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ThreadLabel {
    thread: usize,
}

#[derive(Debug)]
struct ThreadFamilies {
    answered: Family<ThreadLabel, Counter>,
    lock_waits: Family<ThreadLabel, Counter>,
    lock_wait_s: Family<ThreadLabel, Counter<f64>>,
}

impl ThreadFamilies {
    fn new(r: &mut Registry) -> Self {
        Self {
            answered: metric(r, "thread_answered", "Requests answered, by thread"),
            lock_waits: metric(r, "lock_waits", "Waits for a shard's lock"),
            lock_wait_s: with_unit(r, "lock_wait", "Time in these waits", Unit::Seconds),
        }
    }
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

/// Metrics that mirror the network endpoint's own counters.
#[derive(Debug)]
struct EndpointMetrics {
    cert_not_after: Gauge,
    cert_reloads_refused: Counter,
    handshakes: Counter,
    handshakes_resumed: Counter,
    handshakes_failed: Counter,
}

impl EndpointMetrics {
    fn new(r: &mut Registry) -> Self {
        Self {
            cert_not_after: metric(r, "cert_not_after_seconds", "End of the certificate"),
            cert_reloads_refused: metric(
                r,
                "cert_reloads_refused",
                "New certificate files that could not be used: the old ones were kept",
            ),
            handshakes: metric(r, "handshakes", "Connections made"),
            handshakes_resumed: metric(r, "handshakes_resumed", "TLS sessions resumed"),
            handshakes_failed: metric(
                r,
                "handshakes_failed",
                "Connections that did not come to be: strangers, bad certificates, slow peers",
            ),
        }
    }

    fn set(&self, endpoint: &EndpointStats) {
        self.cert_not_after.set(endpoint.cert_not_after_s as i64);
        for (counter, count) in [
            (&self.cert_reloads_refused, endpoint.reloads_refused),
            (&self.handshakes, endpoint.handshakes),
            (&self.handshakes_resumed, endpoint.handshakes_resumed),
            (&self.handshakes_failed, endpoint.handshakes_failed),
        ] {
            // The endpoint keeps these counts, and they only grow.
            counter.inner().store(count, Ordering::Relaxed);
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
    threads: ThreadFamilies,
    refusals: Family<RefusalLabel, Counter>,
    table_rows: BytesGauge<TableLabel>,
    table_bytes: BytesGauge<TableLabel>,
    session_bytes: BytesGauge<TableLabel>,
    retention: retention::RetentionMetrics,
    pool_limit: BytesGauge<PoolLabel>,
    pool_used: BytesGauge<PoolLabel>,
    pool_resident: BytesGauge<PoolLabel>,
    pool_damaged: BytesGauge<PoolLabel>,
    reply_bytes: Gauge,
    snapshot_bytes: Gauge,
    endpoint: EndpointMetrics,
    lease_live: Gauge,
    client_leases: Gauge,
    attached_regions: Gauge,
    draining_regions: Gauge,
    disk: DiskMetrics,
    rdma: RdmaMetrics,
    tenants: TenantMetrics,
}

/// RDMA metrics. A node does not see RDMA READs, so clients count those.
#[derive(Debug)]
struct RdmaMetrics {
    transport: Family<[(&'static str, &'static str); 1], Gauge>,
    pairs: Gauge,
    domains: Gauge,
    windows: Gauge,
    registered_bytes: Gauge,
    failures: Counter,
}

impl RdmaMetrics {
    fn new(r: &mut Registry) -> Self {
        Self {
            transport: metric(r, "transport", "The best path for other hosts"),
            pairs: metric(r, "rdma_queue_pairs", "Queue pairs of clients"),
            domains: metric(r, "rdma_domains", "Protection domains for READs"),
            windows: metric(r, "rdma_memory_regions", "Memory regions that hold rows"),
            registered_bytes: metric(r, "rdma_registered_bytes", "Memory pinned for the device"),
            failures: metric(r, "rdma_failures", "Sessions and registrations that failed"),
        }
    }

    fn set(&self, rdma: &RdmaFigures) {
        let best = if rdma.is_offered { "rdma" } else { "quic" };
        self.transport.get_or_create(&[("transport", best)]).set(1);
        self.pairs.set(rdma.pairs as i64);
        self.domains.set(rdma.domains as i64);
        self.windows.set(rdma.windows as i64);
        self.registered_bytes.set(rdma.registered_bytes as i64);
        self.failures
            .inner()
            .store(rdma.failures, Ordering::Relaxed);
    }
}

/// Metrics of the write-ahead log and its disk.
#[derive(Debug)]
struct DiskMetrics {
    log_bytes: Gauge,
    checkpoint_bytes: Gauge,
    free_bytes: Gauge,
    recovering_shards: Gauge,
    fault: Gauge,
    syncs: Counter,
    checkpoints: Counter,
}

impl DiskMetrics {
    fn new(r: &mut Registry) -> Self {
        Self {
            log_bytes: metric(r, "log_bytes", "Disk that the write-ahead log takes"),
            checkpoint_bytes: metric(r, "checkpoint_bytes", "Disk that checkpoints take"),
            free_bytes: metric(r, "disk_free_bytes", "What their disk has left"),
            recovering_shards: metric(r, "recovering_shards", "Shards being recovered"),
            fault: metric(
                r,
                "disk_fault",
                "1 while the disk is full, failed or damaged",
            ),
            syncs: metric(r, "log_syncs", "Groups of entries written and fsynced"),
            checkpoints: metric(r, "checkpoints", "Checkpoints of shards made"),
        }
    }

    fn set(&self, Figures { log, disk, .. }: &Figures) {
        self.log_bytes.set(log.log_bytes as i64);
        self.checkpoint_bytes.set(log.checkpoint_bytes as i64);
        self.free_bytes.set(log.free_bytes as i64);
        self.recovering_shards.set(disk.recovering_shards.into());
        self.fault.set(disk.fault.is_some().into());
        self.syncs.inner().store(log.syncs, Ordering::Relaxed);
        self.checkpoints
            .inner()
            .store(log.checkpoints, Ordering::Relaxed);
    }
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
            threads: ThreadFamilies::new(r),
            requests_shown: metric(r, "requests", "Requests being worked on"),
            refusals: metric(r, "refusals", "Requests and parts refused, by kind"),
            table_rows: metric(r, "table_rows", "Rows held of a table"),
            table_bytes: with_unit(r, "table", "Memory held of a table", Unit::Bytes),
            session_bytes: with_unit(r, "push_sessions", "Memory of sessions", Unit::Bytes),
            retention: retention::RetentionMetrics::new(r),
            pool_limit: with_unit(r, "pool_limit", "What a pool may hold", Unit::Bytes),
            pool_used: with_unit(r, "pool_used", "What regions have taken", Unit::Bytes),
            pool_resident: with_unit(r, "pool_resident", "What the system holds", Unit::Bytes),
            pool_damaged: metric(
                r,
                "pool_damaged_regions",
                "Regions kept over a restart that were damaged, and are not served",
            ),
            reply_bytes: metric(r, "reply_bytes", "Bytes of answers under way"),
            snapshot_bytes: metric(r, "snapshot_bytes", "Memory of the snapshots being taken"),
            endpoint: EndpointMetrics::new(r),
            lease_live: metric(r, "lease_live", "1 while mutable shards may be served"),
            client_leases: metric(r, "client_leases", "Leases of clients that read in place"),
            attached_regions: metric(r, "attached_regions", "Regions that clients have attached"),
            draining_regions: metric(
                r,
                "draining_regions",
                "Dropped regions that clients may still be reading",
            ),
            disk: DiskMetrics::new(r),
            rdma: RdmaMetrics::new(r),
            tenants: TenantMetrics::new(r),
            registry,
        }
    }

    /// The counters of the serving thread with this number.
    pub(crate) fn of_thread(&self, thread: usize) -> ThreadMetrics {
        let all = &self.threads;
        let label = &ThreadLabel { thread };
        ThreadMetrics {
            answered: all.answered.get_or_create_owned(label),
            lock_waits: all.lock_waits.get_or_create_owned(label),
            lock_wait_s: all.lock_wait_s.get_or_create_owned(label),
        }
    }

    /// Counts a refusal.
    pub fn refused(&self, refusal: &Refusal) {
        if matches!(refusal, Refusal::NonFinite { .. }) {
            self.rejected_nonfinite.inc();
        }
        self.refusals
            .get_or_create(&RefusalLabel {
                kind: kind_of(refusal),
            })
            .inc();
    }

    /// The Prometheus text, with the gauges set from `figures`. Tables beyond the label limit are
    /// summed under one label.
    #[must_use]
    pub fn text(&self, figures: &Figures) -> String {
        self.table_rows.clear();
        self.table_bytes.clear();
        self.session_bytes.clear();
        self.retention.clear();
        for (at, t) in figures.tables.iter().enumerate() {
            let label = if at < METRIC_TABLES_MAX {
                TableLabel {
                    tenant: t.tenant.clone(),
                    table: t.table.clone(),
                }
            } else {
                TableLabel {
                    tenant: String::new(),
                    table: "(others)".into(),
                }
            };
            self.table_rows.get_or_create(&label).inc_by(t.rows);
            self.table_bytes.get_or_create(&label).inc_by(t.bytes);
            self.session_bytes
                .get_or_create(&label)
                .inc_by(t.session_bytes);
            t.retention.inspect(|own| self.retention.add(&label, own));
        }
        for p in &figures.pools {
            let label = PoolLabel {
                pool: p.pool.clone(),
            };
            self.pool_limit.get_or_create(&label).set(p.limit_bytes);
            self.pool_used.get_or_create(&label).set(p.used_bytes);
            self.pool_resident
                .get_or_create(&label)
                .set(p.resident_bytes);
            self.pool_damaged
                .get_or_create(&label)
                .set(p.damaged_regions.into());
        }
        self.reply_bytes.set(figures.reply_bytes as i64);
        self.snapshot_bytes.set(figures.snapshot_bytes as i64);
        self.requests_shown.set(self.requests.get() as i64);
        self.endpoint.set(&figures.endpoint);
        self.lease_live.set(figures.lease_live.into());
        self.client_leases.set(figures.sharing.leases as i64);
        self.attached_regions.set(figures.sharing.attached as i64);
        self.draining_regions.set(figures.sharing.draining as i64);
        self.disk.set(figures);
        self.rdma.set(&figures.rdma);
        self.tenants.set(&figures.tenants);
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string cannot fail");
        text
    }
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

    /// The number of series is bounded, dropped tables vanish, and label values are escaped.
    #[test]
    fn series_are_bounded_and_vanish() {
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
        let text = metrics.text(&Figures::default());
        assert!(!text.contains("table=\""));
    }
}

//! The metrics whose values other parts of the node keep. Each scrape registers them anew, so a
//! series ends with the table or the state that it describes.

use mneme_net::EndpointStats;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::{Figures, GaugeFamily, PoolLabel, TableLabel, metric, tenants, with_unit};
use crate::limits::METRIC_TABLES_MAX;

pub(super) fn registry_of(figures: &Figures) -> Registry {
    let mut registry = Registry::with_prefix("mneme");
    let r = &mut registry;
    register_tables(r, figures);
    register_memory(r, figures);
    register_endpoint(r, &figures.endpoint);
    register_leases(r, figures);
    register_log(r, figures);
    register_rdma(r, figures);
    tenants::register(r, &figures.tenants);
    registry
}

pub(super) fn gauge(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    metric(registry, name, help)
}

fn counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    metric(registry, name, help)
}

fn register_tables(r: &mut Registry, figures: &Figures) {
    type Gauges = GaugeFamily<TableLabel>;
    let rows: Gauges = metric(r, "table_rows", "Rows held of a table");
    let bytes: Gauges = with_unit(r, "table", "Memory held of a table", Unit::Bytes);
    let sessions: Gauges = with_unit(r, "push_sessions", "Memory of sessions", Unit::Bytes);
    // These counts belong to shards and follow their primaries from node to node, so they are
    // gauges. A table's sum over all nodes only grows.
    let counts = [
        ("table_admitted_rows", "Rows that keys got by enough pushes"),
        ("table_refused_rows", "Pushed rows dropped before admission"),
        ("table_expired_rows", "Rows removed for their age"),
        ("table_evicted_rows", "Rows removed at the table's limit"),
    ];
    let counts: [Gauges; 4] = counts.map(|(name, help)| metric(r, name, help));
    let sketch: Gauges = with_unit(r, "table_sketch", "Memory for counting pushes", Unit::Bytes);
    let help = "Memory of the rows' ages and counts";
    let usage: Gauges = with_unit(r, "table_usage", help, Unit::Bytes);
    for (at, own) in figures.tables.iter().enumerate() {
        let (tenant, table) = if at < METRIC_TABLES_MAX {
            (own.tenant.clone(), own.table.clone())
        } else {
            (String::new(), "(others)".into())
        };
        let label = &TableLabel { tenant, table };
        rows.get_or_create(label).inc_by(own.rows);
        bytes.get_or_create(label).inc_by(own.bytes);
        sessions.get_or_create(label).inc_by(own.session_bytes);
        if let Some(report) = &own.retention {
            for (gauge, (_, count)) in counts.iter().zip(report.counts.named()) {
                gauge.get_or_create(label).inc_by(count);
            }
            sketch.get_or_create(label).inc_by(report.sketch_bytes);
            usage.get_or_create(label).inc_by(report.usage_bytes);
        }
    }
}

fn register_memory(r: &mut Registry, figures: &Figures) {
    type Gauges = GaugeFamily<PoolLabel>;
    let limit: Gauges = with_unit(r, "pool_limit", "What a pool may hold", Unit::Bytes);
    let used: Gauges = with_unit(r, "pool_used", "What regions have taken", Unit::Bytes);
    let resident: Gauges = with_unit(r, "pool_resident", "What the system holds", Unit::Bytes);
    let help = "Regions kept over a restart that were damaged, and are not served";
    let damaged: Gauges = metric(r, "pool_damaged_regions", help);
    for own in &figures.pools {
        let pool = own.pool.clone();
        let label = &PoolLabel { pool };
        limit.get_or_create(label).set(own.limit_bytes);
        used.get_or_create(label).set(own.used_bytes);
        resident.get_or_create(label).set(own.resident_bytes);
        damaged.get_or_create(label).set(own.damaged_regions.into());
    }
    gauge(r, "reply_bytes", "Bytes of answers under way").set(figures.reply_bytes as i64);
    gauge(r, "snapshot_bytes", "Memory of the snapshots being taken")
        .set(figures.snapshot_bytes as i64);
}

/// The network endpoint keeps these counts, and they only grow.
fn register_endpoint(r: &mut Registry, stats: &EndpointStats) {
    gauge(r, "cert_not_after_seconds", "End of the certificate").set(stats.cert_not_after_s as i64);
    let help = "New certificate files that could not be used: the old ones were kept";
    counter(r, "cert_reloads_refused", help).inc_by(stats.reloads_refused);
    counter(r, "handshakes", "Connections made").inc_by(stats.handshakes);
    counter(r, "handshakes_resumed", "TLS sessions resumed").inc_by(stats.handshakes_resumed);
    let help = "Connections that did not come to be: strangers, bad certificates, slow peers";
    counter(r, "handshakes_failed", help).inc_by(stats.handshakes_failed);
}

fn register_leases(r: &mut Registry, figures: &Figures) {
    let sharing = &figures.sharing;
    gauge(r, "lease_live", "1 while mutable shards may be served").set(figures.lease_live.into());
    gauge(r, "client_leases", "Leases of clients that read in place").set(sharing.leases as i64);
    gauge(r, "attached_regions", "Regions that clients have attached").set(sharing.attached as i64);
    let help = "Dropped regions that clients may still be reading";
    gauge(r, "draining_regions", help).set(sharing.draining as i64);
}

/// Registers the metrics of the write-ahead log and its disk.
fn register_log(r: &mut Registry, Figures { log, disk, .. }: &Figures) {
    gauge(r, "log_bytes", "Disk that the write-ahead log takes").set(log.log_bytes as i64);
    gauge(r, "checkpoint_bytes", "Disk that checkpoints take").set(log.checkpoint_bytes as i64);
    gauge(r, "disk_free_bytes", "What their disk has left").set(log.free_bytes as i64);
    gauge(r, "recovering_shards", "Shards being recovered").set(disk.recovering_shards.into());
    let help = "1 while the disk is full, failed or damaged";
    gauge(r, "disk_fault", help).set(disk.fault.is_some().into());
    counter(r, "log_syncs", "Groups of entries written and fsynced").inc_by(log.syncs);
    counter(r, "checkpoints", "Checkpoints of shards made").inc_by(log.checkpoints);
}

/// A node does not see RDMA READs, so clients count those.
fn register_rdma(r: &mut Registry, Figures { rdma, .. }: &Figures) {
    let transport: GaugeFamily<[(&'static str, &'static str); 1]> =
        metric(r, "transport", "The best path for other hosts");
    let best = if rdma.is_offered { "rdma" } else { "quic" };
    transport.get_or_create(&[("transport", best)]).set(1);
    gauge(r, "rdma_queue_pairs", "Queue pairs of clients").set(rdma.pairs as i64);
    gauge(r, "rdma_domains", "Protection domains for READs").set(rdma.domains as i64);
    gauge(r, "rdma_memory_regions", "Memory regions that hold rows").set(rdma.windows as i64);
    gauge(r, "rdma_registered_bytes", "Memory pinned for the device")
        .set(rdma.registered_bytes as i64);
    counter(r, "rdma_failures", "Sessions and registrations that failed").inc_by(rdma.failures);
}

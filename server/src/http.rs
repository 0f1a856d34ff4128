//! The node's HTTP endpoints: liveness, readiness and metrics.

use std::sync::{Arc, OnceLock};

use mneme_host::blocking::block_in_place;
use mneme_host::sort::SharedSort;
use mneme_memory::Pool;
use mneme_net::Endpoint;
use mneme_net::http::Probe;

use crate::limits::METRIC_TABLES_MAX;
use crate::metrics::{Figures, PoolFigures, TableFigures};
use crate::node::Node;
use crate::tables::Table;

/// A node as probes and scrapers see it.
pub(crate) struct NodeProbe {
    pub(crate) node: Arc<Node>,
    pub(crate) endpoint: Endpoint,
    /// Whether metric labels show the names of tables and tenants, rather than table ids.
    pub(crate) names: bool,
}

impl NodeProbe {
    /// The labels `tenant` and `table` of a table's series.
    fn labels(&self, table: &Table) -> (String, String) {
        if self.names {
            (table.spec.tenant.clone(), table.spec.name.clone())
        } else {
            (String::new(), format!("#{}", table.id))
        }
    }

    /// Samples the gauges.
    fn figures(&self, tables: &[Arc<Table>]) -> Figures {
        let engine = self.node.engine();
        let table = |table: &Arc<Table>| {
            let (tenant, name) = self.labels(table);
            let sessions = table.shards().map(|(_, s)| s.core().sessions().bytes());
            let keeps_usage = table.rules.retention.keeps_usage();
            TableFigures {
                tenant,
                table: name,
                rows: table.rows(),
                bytes: table.bytes(),
                session_bytes: sessions.sum(),
                retention: keeps_usage.then(|| table.retention_report()),
            }
        };
        let pool = |(at, pool): (usize, &Arc<Pool>)| {
            let usage = pool.usage();
            PoolFigures {
                pool: format!("{at}:{}", pool.spec()),
                limit_bytes: usage.limit_bytes,
                used_bytes: usage.used_bytes,
                resident_bytes: usage.resident_bytes,
                damaged_regions: usage.damaged_regions,
            }
        };
        let mut tenants = engine.tenant_figures();
        if !self.names {
            // Unnamed tenants are summed into one series, where quotas would be meaningless.
            for figures in &mut tenants {
                figures.tenant = String::new();
                figures.quotas = None;
            }
        }
        Figures {
            tenants,
            tables: tables.iter().map(table).collect(),
            pools: self.node.pools().iter().enumerate().map(pool).collect(),
            reply_bytes: engine.reply_bytes() as u64,
            snapshot_bytes: self.node.snapshot_bytes(),
            endpoint: self.endpoint.stats(),
            lease_live: engine.moment().lease_live,
            sharing: self.node.sharing().figures(),
            rdma: self.node.sharing().rdma().figures(),
            log: self.node.log().figures(),
            disk: engine.disk(),
        }
    }
}

impl Probe for NodeProbe {
    /// Fails only if the write-ahead log has failed. The node then still serves tables that need no
    /// log, and needs a restart for the others. Any worse fault ends the process.
    fn life(&self) -> Result<(), String> {
        let failed = |_| Err("the write-ahead log has failed".into());
        self.node.log().failure().map_or(Ok(()), failed)
    }

    fn health(&self) -> Result<(), String> {
        self.life()?;
        self.node.health()
    }

    fn copies(&self) -> Result<(), String> {
        self.health()?;
        if let copies @ 1.. = self.node.damaged_copies() {
            return Err(format!(
                "not ready: {copies} of its copies are damaged: see `mneme status`"
            ));
        }
        let tables = self.node.engine().tables.all();
        match tables.iter().map(|t| t.awaited_copies()).sum::<usize>() {
            0 => Ok(()),
            copies => Err(format!(
                "not ready: {copies} of its copies are not back in their replica sets: see `mneme \
                 status`"
            )),
        }
    }

    fn metrics(&self) -> String {
        let engine = self.node.engine();
        let mut tables = engine.tables.all();
        tables.shared_sort_by_key(|table| table.id);
        let labelled = tables.iter().take(METRIC_TABLES_MAX);
        let labelled: Vec<_> = labelled.map(|t| (t.id, self.labels(t))).collect();
        let files = self.node.scrub_metrics()
            + &engine.disk_reads.metrics.text()
            + &crate::metrics::disk::text_of_caches(&engine.cache_dir.metrics);
        let copies = self.node.local_copies().metrics.text();
        let figures = block_in_place(|| self.figures(&tables));
        engine.traffic.text(&labelled) + &files + &copies + &engine.metrics.text(&figures)
    }
}

/// The probe that answers from the start of the process, which may wait a long time for its
/// catalogue. It delegates to the node once that is running.
#[derive(Default)]
pub(crate) struct StartupProbe(pub(crate) OnceLock<NodeProbe>);

impl Probe for StartupProbe {
    fn life(&self) -> Result<(), String> {
        self.0.get().map_or(Ok(()), NodeProbe::life)
    }

    fn health(&self) -> Result<(), String> {
        let node = self.0.get();
        node.ok_or("not ready: it waits for the catalogue")?
            .health()
    }

    fn copies(&self) -> Result<(), String> {
        self.0.get().map_or_else(|| self.health(), Probe::copies)
    }

    fn metrics(&self) -> String {
        self.0
            .get()
            .map_or_else(|| "# EOF\n".into(), NodeProbe::metrics)
    }
}

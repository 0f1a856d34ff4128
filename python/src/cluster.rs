//! The upkeep of a cluster. Reports travel as the JSON that the command line prints.

use std::path::PathBuf;

use mneme_admin::backup::{self, BackupError};
use mneme_admin::limits::MOVES_POLL_INTERVAL;
use mneme_admin::reports::{Obstacle, Traffic, Upkeep};
use mneme_admin::{Awaited, MoveWait};
use mneme_client::Maintenance;
use pyo3::prelude::*;

use crate::errors;
use crate::link::{Link, json};

/// The calls of `mneme.Cluster`.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct ClusterLink(Py<Link>);

impl ClusterLink {
    fn maintain(&self, py: Python<'_>, change: Maintenance) -> PyResult<String> {
        let link = self.0.get();
        link.call(py, None, |client| {
            json(&Upkeep::from(client.maintain(change)?))
        })
    }
}

#[pymethods]
impl ClusterLink {
    #[new]
    const fn new(link: Py<Link>) -> Self {
        Self(link)
    }

    fn show(&self, py: Python<'_>, with_rebalance: bool) -> PyResult<String> {
        self.0.get().call(py, None, |client| {
            json(&Upkeep::from(if with_rebalance {
                client.plan_rebalance()?
            } else {
                client.maintenance_status()?
            }))
        })
    }

    fn traffic(&self, py: Python<'_>) -> PyResult<String> {
        let link = self.0.get();
        link.call(py, None, |client| json(&Traffic::of(client)?))
    }

    fn drain(&self, py: Python<'_>, node: String, drains: bool) -> PyResult<String> {
        self.maintain(py, Maintenance::Drain { node, drains })
    }

    fn rebalance(&self, py: Python<'_>, runs: bool) -> PyResult<String> {
        self.maintain(py, Maintenance::Rebalance { runs })
    }

    fn set(
        &self,
        py: Python<'_>,
        repair_after_ms: Option<u64>,
        copy_bytes_per_s: Option<u64>,
        even_primaries: Option<bool>,
    ) -> PyResult<()> {
        let change = Maintenance::Set {
            repair_after_ms,
            copy_bytes_per_s,
        };
        let set = |client: &_| mneme_admin::set_cluster(client, change, even_primaries).map(drop);
        self.0.get().call(py, None, set)
    }

    fn finalize(&self, py: Python<'_>) -> PyResult<String> {
        self.maintain(py, Maintenance::Finalize)
    }

    fn back_up(&self, py: Python<'_>, file: PathBuf) -> PyResult<String> {
        let link = self.0.get();
        let written = link.call(py, None, |client| match backup::write(client, &file) {
            Ok(report) => json(&report).map(Ok),
            Err(BackupError::Client(error)) => Err(error),
            Err(other) => Ok(Err(other)),
        })?;
        written.map_err(|error| errors::invalid(py, error))
    }

    fn stop_obstacles(&self, py: Python<'_>, node: &str) -> PyResult<String> {
        let link = self.0.get();
        link.call(py, None, |client| json(&Obstacle::all(client, node)?))
    }

    /// Waits for the moves of the kind `what`; `name` is that of a node or a table.
    fn wait(&self, py: Python<'_>, what: &str, name: String) -> PyResult<()> {
        let mut wait = MoveWait::new(match what {
            "drain" => Awaited::Drain(name),
            "rebalance" => Awaited::Rebalance,
            "relocation" => Awaited::Relocation(name),
            _ => Awaited::All,
        });
        let link = self.0.get();
        while link.call(py, None, |client| wait.poll(client))?.is_some() {
            py.detach(|| std::thread::sleep(MOVES_POLL_INTERVAL));
            py.check_signals()?;
        }
        Ok(())
    }
}

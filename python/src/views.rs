//! Views of sealed rows, the waits for their holders, and sealed tables from arrays.

use std::sync::Arc;
use std::time::Instant;

use mneme_admin::limits::MOVES_POLL_INTERVAL;
use mneme_admin::{Views, publish_bytes, still_held};
use mneme_client::{CreateOptions, View};
use mneme_proto::ids::TableId;
use mneme_proto::schema::{Dtype, RowSchema, TableKind, TableSpec};
use numpy::PyUntypedArray;
use pyo3::prelude::*;

use crate::arrays::Plain;
use crate::errors;
use crate::files::report_import;
use crate::fork::ProcessLocal;
use crate::link::{Link, json};
use crate::log::detached;
use crate::table::{Table, deadline_of};

/// The memory of a view. It is the base of the view's arrays, and lasts as long as they do.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Mapping {
    view: Arc<View>,
    /// A forked child reads the mapping, but must never close the connections of its parent.
    _kept: ProcessLocal<Arc<View>>,
}

#[pymethods]
impl Mapping {
    #[new]
    fn new(py: Python<'_>, table: &Table, partial: bool) -> PyResult<Self> {
        let opened = table.opened(py)?;
        let own = opened.table(py)?;
        let view = detached(py, || {
            if partial {
                own.partial_view()
            } else {
                own.view()
            }
        })?;
        let view = Arc::new(view.map_err(|error| table.error(py, &error))?);
        let _kept = ProcessLocal::new(Arc::clone(&view));
        Ok(Self { view, _kept })
    }

    fn is_valid(&self) -> bool {
        self.view.is_valid()
    }

    /// The generation, the rows, the rows of a block, and the bytes from one row to the next.
    fn layout(&self) -> (u64, u64, u64, usize) {
        let view = &self.view;
        let layout = self.view.layout();
        let rows = layout.rows();
        let block_rows = layout.block_rows();
        (view.generation().0, rows, block_rows, view.stride_bytes())
    }

    /// For each shard its rows, and its address if it is mapped.
    fn shards(&self) -> Vec<(u64, Option<usize>)> {
        let shard = |shard| {
            let address = self.view.shard(shard).map(<*const u8>::expose_provenance);
            (self.view.layout().rows_of_shard(shard), address)
        };
        (0..self.view.spec().shards).map(shard).collect()
    }

    /// Name, dtype and width of each plane.
    fn planes(&self) -> Vec<(String, String, u32)> {
        let planes = self.view.spec().schema.planes.iter();
        let planes = planes.map(|plane| (plane.name.clone(), plane.dtype.to_string(), plane.width));
        planes.collect()
    }
}

/// A table's id, and whether it is protected. `None` if it can have no views.
#[pyfunction]
pub fn viewable(py: Python<'_>, link: &Link, name: &str) -> PyResult<Option<(u64, bool)>> {
    link.call_table(py, name, |table| {
        Ok(Views::are_possible(table).then(|| (table.id().0, table.map().options.protected)))
    })
}

/// As the views of `mneme table views --json`.
#[pyfunction]
pub fn view_holders(py: Python<'_>, link: &Link, name: &str, force: bool) -> PyResult<String> {
    link.call(py, Some(name), |client| {
        // Fail unless this client is an admin of the table: nodes would just list nothing.
        client.grants(name)?;
        json(&Views::OfTable(client.table(name)?.id()).holders(client, force)?)
    })
}

/// Which views are waited for.
#[derive(Debug, FromPyObject)]
pub enum Awaited {
    OnNode(String),
    /// A table's id, and whether to wait only for views of regions that it no longer uses.
    OfTable(u64, bool),
}

/// Waits until views are closed, or with `force` ends them. `timeout` is the client's deadline by
/// default.
#[pyfunction]
pub fn wait_for_views(
    py: Python<'_>,
    link: &Link,
    views: Awaited,
    force: bool,
    timeout: Option<f64>,
) -> PyResult<()> {
    let views = match views {
        Awaited::OnNode(node) => Views::OnNode(node),
        Awaited::OfTable(id, false) if force => Views::OfTable(TableId(id)),
        Awaited::OfTable(id, false) => Views::Lasting(TableId(id)),
        Awaited::OfTable(id, true) => Views::OfOldRegions(TableId(id)),
    };
    let begun = Instant::now();
    let timeout = deadline_of(py, timeout)?;
    while link.call(py, None, |client| {
        let holders = views.holders(client, force)?;
        let is_late = begun.elapsed() >= timeout.unwrap_or(client.config().deadline);
        let is_held = !holders.is_empty();
        if is_held && is_late {
            return Err(still_held(&holders));
        }
        Ok(is_held)
    })? {
        py.detach(|| std::thread::sleep(MOVES_POLL_INTERVAL));
        py.check_signals()?;
    }
    Ok(())
}

/// Creates a dense table of u8 rows that waits for its first version.
#[pyfunction]
pub fn create_to_load(
    py: Python<'_>,
    link: &Link,
    name: &str,
    rows: u64,
    row_bytes: u32,
    replicas: u32,
) -> PyResult<()> {
    let kind = TableKind::Dense { rows };
    let spec = TableSpec::new(name, kind, RowSchema::single(Dtype::U8, row_bytes));
    let options = CreateOptions::default().to_load(true).replicas(replicas);
    link.call(py, Some(name), |client| {
        client.create_table_with(spec, options).map(drop)
    })
}

/// Publishes the bytes of a C-contiguous array as a version of a dense table, with as many rows as
/// the table has.
#[pyfunction]
pub fn load_sealed(link: &Link, name: &str, rows: &Bound<'_, PyUntypedArray>) -> PyResult<()> {
    let Some(plain) = Plain::of(rows) else {
        return Err(errors::invalid(rows.py(), "rows must be C-contiguous"));
    };
    let bytes = plain.bytes();
    report_import(rows.py(), link, name, |client, check| {
        publish_bytes(client, name, bytes, check)
    })
    .map(drop)
}

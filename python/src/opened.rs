//! A table as one process has opened it.

use std::sync::Arc;
use std::time::Duration;

use mneme_client::{RowBuffer, TableId, blocking, large};
use mneme_proto::schema::KeyType;
use pyo3::prelude::*;

use crate::arrays::{Plain, Shape};
use crate::errors;
use crate::fork::ProcessLocal;
use crate::limits::COPIED_BYTES_MAX;
use crate::link::{Link, Live};
use crate::log::detached;
use crate::resume::Origin;
use crate::rows::RowType;

/// The table as this process has opened it.
#[derive(Debug)]
pub struct Opened {
    pub live: Arc<Live>,
    pub id: TableId,
    table: ProcessLocal<Arc<blocking::Table>>,
    pub rows: RowType,
    pub key_type: KeyType,
}

impl Opened {
    /// `deadline` includes the time to connect.
    pub fn new(
        py: Python<'_>,
        link: &Link,
        name: &str,
        bound: Option<Duration>,
        deadline: Option<Duration>,
    ) -> PyResult<Arc<Self>> {
        let live = match deadline {
            Some(_) => link.live_at_once(py)?,
            None => link.live(py)?,
        };
        let client = live.own(py)?;
        let found = detached(py, || {
            client
                .table_within(name, deadline)?
                .with_max_staleness(bound)
        })?;
        let table = found.map_err(|error| errors::of_lookup(py, client, Some(name), &error))?;
        Self::of(py, live, table)
    }

    pub fn of(py: Python<'_>, live: Arc<Live>, table: blocking::Table) -> PyResult<Arc<Self>> {
        let rows = RowType::new(py, &table.spec())?;
        Ok(Arc::new(Self {
            id: table.id(),
            key_type: table.spec().key_type,
            table: ProcessLocal::new(Arc::new(table)),
            live,
            rows,
        }))
    }

    #[inline(always)]
    pub fn table(&self, py: Python<'_>) -> PyResult<&blocking::Table> {
        Ok(self.table.own(py)?)
    }

    /// The table, unless this process has inherited it.
    pub fn own_table(&self) -> Option<&blocking::Table> {
        self.table.get().map(Arc::as_ref)
    }

    /// The table, for a job.
    #[inline(always)]
    pub fn shared_table(&self, py: Python<'_>) -> PyResult<Arc<blocking::Table>> {
        self.table.own(py).cloned()
    }

    /// Whether this process can no longer use it, as far as it has heard.
    pub fn is_gone(&self) -> bool {
        self.table.get().is_none_or(|table| table.is_gone())
    }

    /// Puts rows as they are stored into `out`, or into a new array.
    #[inline(always)]
    pub fn rows_into<'py>(
        &self,
        py: Python<'py>,
        stored: &[u8],
        out: Option<&Bound<'py, PyAny>>,
        keys: &Shape,
    ) -> PyResult<Plain<'py>> {
        let mut out = self.rows.out_for(py, out, keys)?;
        if self.rows.quantized.is_some() || out.bytes().len() != stored.len() {
            let (spec, to) = (self.table(py)?.spec(), out.floats_mut().unwrap_or_default());
            py.detach(|| large::widen(&spec, stored, to));
        } else if stored.len() > COPIED_BYTES_MAX {
            let to = out.bytes_mut();
            py.detach(|| large::copy(stored, to));
        } else {
            out.bytes_mut().copy_from_slice(stored);
        }
        Ok(out)
    }

    /// As [`Opened::rows_into`]. A large buffer becomes the new array.
    pub fn rows_of<'py>(
        &self,
        py: Python<'py>,
        stored: RowBuffer,
        out: Option<&Bound<'py, PyAny>>,
        keys: &Shape,
    ) -> PyResult<Plain<'py>> {
        if stored.len() <= COPIED_BYTES_MAX || out.is_some() || self.rows.quantized.is_some() {
            return self.rows_into(py, &stored, out, keys);
        }
        Plain::over(
            self.rows.dtype.bind(py),
            &keys.of_rows(self.rows.dim),
            stored,
        )
    }

    pub fn origin(&self) -> Origin {
        Origin {
            live: Arc::downgrade(&self.live),
            table: self.rows.table.clone(),
            key_type: self.key_type,
        }
    }
}

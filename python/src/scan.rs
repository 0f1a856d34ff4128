//! Scans all rows of a table in batches.

use std::sync::Mutex;

use mneme_client::blocking;
use mneme_host::sync::lock;
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::errors;
use crate::fork::ProcessLocal;

/// A scan under way.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Scan {
    /// The scan. It is `None` while a thread is fetching a batch.
    scan: ProcessLocal<Mutex<Option<blocking::Scan>>>,
    table: String,
    row_bytes: usize,
}

impl Scan {
    pub fn new(scan: blocking::Scan, table: String, row_bytes: usize) -> Self {
        Self {
            scan: ProcessLocal::new(Mutex::new(Some(scan))),
            table,
            row_bytes,
        }
    }
}

#[pymethods]
impl Scan {
    /// Keys, their string ids and their rows, `rows_max` at most; `None` when all were seen.
    fn next<'py>(&self, py: Python<'py>, rows_max: u32) -> PyResult<Option<Piece<'py>>> {
        let busy = || {
            let line = "the scan belongs to another process, or another thread uses it";
            errors::plain(py, "MnemeError", line)
        };
        let slot = self.scan.get().ok_or_else(busy)?;
        let mut scan = lock(slot).take().ok_or_else(busy)?;
        let next = py.detach(|| scan.next(rows_max));
        *lock(slot) = Some(scan);
        crate::log::forward(py)?;
        let next = next.map_err(|error| errors::of_client(py, Some(&self.table), &error))?;
        let Some(piece) = next else { return Ok(None) };
        let rows = match piece.stride_bytes {
            stride if stride == self.row_bytes => piece.rows,
            // The node sends the optimizer's state along.
            stride => {
                let rows = piece.rows.chunks_exact(stride);
                rows.flat_map(|row| &row[..self.row_bytes])
                    .copied()
                    .collect()
            }
        };
        let keys = PyArray1::from_vec(py, piece.keys);
        Ok(Some((keys, piece.ids, PyArray1::from_vec(py, rows))))
    }
}

type Piece<'py> = (
    Bound<'py, PyArray1<u64>>,
    Vec<String>,
    Bound<'py, PyArray1<u8>>,
);

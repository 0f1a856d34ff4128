//! Engram rows by the tokens of texts.

use std::sync::{Arc, Mutex};

use mneme_client::{Tokens, Vocabulary, blocking};
use mneme_host::sync::lock;
use mneme_proto::engram::{EngramGeometry, EngramModel, VocabularyDigest};
use numpy::PyUntypedArray;
use pyo3::prelude::*;
use serde::Deserialize;

use crate::arrays::Shape;
use crate::errors;
use crate::files::from_json;
use crate::fork::ProcessLocal;
use crate::key_reader::read_keys;
use crate::log::{detached, forward};
use crate::opened::Opened;
use crate::table::{Table, deadline_of};

/// Looks up a table's rows by tokens. `mneme.engram.Engram` wraps it.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Lookup {
    table: Py<Table>,
    vocabulary: Vocabulary,
    /// The lookup for the table as it was last opened. Locked only under the GIL, as `Link::live`.
    made: Mutex<OpenLookup>,
}

type OpenLookup = (Arc<Opened>, Arc<ProcessLocal<blocking::Engram>>);

/// Which rows are wanted: those of each text's `last` tokens, in one layer or in all layers.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct RowSelection {
    last: usize,
    layer: Option<u32>,
}

/// Texts of equal length, concatenated.
struct Texts {
    ids: Vec<i64>,
    length: usize,
}

impl Texts {
    /// `tokens` has the axes (texts, length).
    fn read(tokens: &Bound<'_, PyAny>) -> PyResult<Self> {
        let mut keys = Vec::new();
        let shape = read_keys::<u64>(tokens, &mut keys)?;
        let ids = keys.into_iter().map(|id| id as i64).collect();
        let length = shape.sizes().last().copied().unwrap_or_default();
        Ok(Self { ids, length })
    }

    fn last(&self, count: usize) -> Vec<Tokens<'_>> {
        let texts = self.ids.chunks_exact(self.length.max(1));
        texts.map(|text| Tokens::last(text, count)).collect()
    }
}

impl Lookup {
    pub(crate) fn made(&self, py: Python<'_>) -> PyResult<OpenLookup> {
        let opened = self.table.get().opened(py)?;
        let found = lock(&self.made).clone();
        if Arc::ptr_eq(&found.0, &opened) {
            return Ok(found);
        }
        let made = make(py, self.table.get(), opened, &self.vocabulary)?;
        *lock(&self.made) = made.clone();
        Ok(made)
    }
}

fn make(
    py: Python<'_>,
    table: &Table,
    opened: Arc<Opened>,
    vocabulary: &Vocabulary,
) -> PyResult<OpenLookup> {
    let engram = opened.table(py)?.engram(vocabulary.clone());
    let engram = engram.map_err(|error| table.error(py, &error))?;
    Ok((opened, Arc::new(ProcessLocal::new(engram))))
}

#[pymethods]
impl Lookup {
    /// `vocabulary` is a map from a tokenizer's ids; `compressed` says that ids are mapped already.
    #[new]
    fn new(
        py: Python<'_>,
        table: Py<Table>,
        vocabulary: Option<Vec<u64>>,
        compressed: bool,
    ) -> PyResult<Self> {
        let vocabulary = match vocabulary {
            Some(map) => Vocabulary::Map(map.into()),
            None if compressed => Vocabulary::Compressed,
            None => Vocabulary::Plain,
        };
        let made = make(py, table.get(), table.get().opened(py)?, &vocabulary)?;
        Ok(Self {
            table,
            vocabulary,
            made: Mutex::new(made),
        })
    }

    /// The table's Engram hash parameters, as JSON.
    fn numbers(&self, py: Python<'_>) -> PyResult<String> {
        let (opened, _) = self.made(py)?;
        let spec = opened.table(py)?.spec();
        serde_json::to_string(&spec.engram).map_err(|e| errors::plain(py, "MnemeError", e))
    }

    /// Row ids of tokens: layer after layer, text after text, token after token, head after head.
    fn row_ids<'py>(
        &self,
        py: Python<'py>,
        tokens: &Bound<'py, PyAny>,
        wanted: RowSelection,
    ) -> PyResult<Bound<'py, numpy::PyArray1<u64>>> {
        let (_, engram) = self.made(py)?;
        let texts = Texts::read(tokens)?;
        let engram = engram.own(py)?;
        let ids = engram.row_ids(&texts.last(wanted.last), wanted.layer);
        let ids = ids.map_err(|error| self.table.get().error(py, &error))?;
        Ok(numpy::PyArray1::from_vec(py, ids))
    }

    /// Pulls the rows of tokens into `out`, or into a new array of the shape `sizes`, which is that
    /// of the row ids.
    fn pull<'py>(
        &self,
        py: Python<'py>,
        tokens: &Bound<'py, PyAny>,
        wanted: RowSelection,
        sizes: Vec<usize>,
        out: Option<&Bound<'py, PyAny>>,
        deadline: Option<f64>,
    ) -> PyResult<Bound<'py, PyUntypedArray>> {
        let (opened, engram) = self.made(py)?;
        let texts = Texts::read(tokens)?;
        let engram = engram.own(py)?;
        let deadline = deadline_of(py, deadline)?;
        let shape = Shape::of_keys(py, &sizes)?;
        let table = self.table.get();
        let mut rows = table.own_rows_for(py, out, &opened.rows, &shape)?;
        let texts = texts.last(wanted.last);
        let pulled = opened.rows.fill(py, &mut rows, |bytes| {
            engram
                .pull_into(&texts, wanted.layer, bytes, deadline)
                .map(drop)
        });
        forward(py)?;
        pulled.map_err(|error| table.error(py, &error))?;
        Ok(rows.into_array())
    }

    /// Begins to fetch the rows of tokens.
    fn prefetch(
        &self,
        py: Python<'_>,
        tokens: &Bound<'_, PyAny>,
        wanted: RowSelection,
    ) -> PyResult<Ticket> {
        let (opened, engram) = self.made(py)?;
        let texts = Texts::read(tokens)?;
        let engram = engram.own(py)?;
        let texts = texts.last(wanted.last);
        let ticket = detached(py, || engram.prefetch(&texts, wanted.layer))?;
        let ticket = ticket.map_err(|error| self.table.get().error(py, &error))?;
        Ok(Ticket {
            table: self.table.clone_ref(py),
            opened,
            ticket: ProcessLocal::new(Mutex::new(Some(ticket))),
        })
    }
}

/// A prefetch in flight.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Ticket {
    table: Py<Table>,
    opened: Arc<Opened>,
    ticket: ProcessLocal<Mutex<Option<blocking::Ticket>>>,
}

#[pymethods]
impl Ticket {
    /// Waits at most `within` seconds for the rows, which can be taken only once. `sizes` and `out`
    /// are as for `Lookup.pull`.
    fn wait<'py>(
        &self,
        py: Python<'py>,
        sizes: Vec<usize>,
        out: Option<&Bound<'py, PyAny>>,
        within: Option<f64>,
    ) -> PyResult<Bound<'py, PyUntypedArray>> {
        let within = deadline_of(py, within)?;
        let shape = Shape::of_keys(py, &sizes)?;
        let table = self.table.get();
        if out.is_some() {
            // A wrong `out` must not use up the ticket.
            table.own_rows_for(py, out, &self.opened.rows, &shape)?;
        }
        let Some(ticket) = self.ticket.get().and_then(|ticket| lock(ticket).take()) else {
            let line = "the rows were taken already, or were prefetched before a fork";
            return Err(errors::plain(py, "MnemeError", line));
        };
        let rows = detached(py, || ticket.wait(within))?;
        let rows = rows.map_err(|error| table.error(py, &error))?;
        Ok(self.opened.rows_of(py, rows, out, &shape)?.into_array())
    }
}

/// The hash settings of a model's configuration, as JSON.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Geometry {
    vocab: u64,
    orders: Vec<u32>,
    heads: u32,
    sizes: Vec<u64>,
    layers: Vec<u32>,
    pad: i64,
    seed: Option<u64>,
    model: String,
}

/// Multipliers, primes and offsets of a model, as JSON.
#[pyfunction]
pub fn engram_numbers(
    py: Python<'_>,
    geometry: &str,
    vocabulary: Option<Vec<u64>>,
) -> PyResult<String> {
    let asked: Geometry = from_json(py, geometry)?;
    let model: Result<EngramModel, _> = asked.model.parse();
    let model = model.map_err(|e| errors::invalid(py, e))?;
    let geometry = EngramGeometry {
        vocab: asked.vocab,
        orders: asked.orders,
        heads: asked.heads,
        sizes: asked.sizes,
        layers: asked.layers,
        pad: asked.pad,
        seed: asked.seed.unwrap_or(model.default_seed()),
        vocabulary: vocabulary.map(|map| VocabularyDigest::of(&map)),
    };
    let spec = py.detach(|| geometry.spec_of(model));
    let spec = spec.map_err(|e| errors::invalid(py, e))?;
    serde_json::to_string(&spec).map_err(|e| errors::plain(py, "MnemeError", e))
}

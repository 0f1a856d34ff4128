//! The lookups of `mneme.torch`: one call for the forward pass of a module, one for its backward
//! pass, whatever the number of its tables. `mneme.torch.lookup` prepares the arguments.
//!
//! Ids, offsets and weights are copied and checked before anything is pulled.

use std::sync::Arc;

use mneme_client::{ClientError, KeyType, Missing, PullOptions, TablePull};
use mneme_proto::numeric::all_finite;
use mneme_proto::schema::Dtype;
use numpy::ndarray::{ArrayView2, CowArray, Ix2};
use numpy::{
    PyArray1, PyArrayMethods, PyReadonlyArray1, PyReadonlyArray2, PyReadwriteArray2,
    PyUntypedArrayMethods,
};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use zerocopy::IntoBytes;

use crate::arrays::read_keys;
use crate::bags::{Bags, Mode, Rows, Stored, distinct, distinct_numbers};
use crate::errors;
use crate::keys::Keys;
use crate::log::detached;
use crate::table::{Opened, Table};

type Any<'py> = Bound<'py, PyAny>;

/// A table of a lookup. `mneme.torch.lookup.Use` describes the fields.
#[derive(FromPyObject)]
pub struct Use<'py> {
    table: Bound<'py, Table>,
    dim: usize,
    padding: Option<Any<'py>>,
    padding_row: Option<PyReadonlyArray1<'py, f32>>,
    inserts: bool,
    is_trained: bool,
}

/// The input of one output. `mneme.torch.lookup.Feature` describes the fields.
#[derive(FromPyObject)]
pub struct Feature<'py> {
    name: String,
    source: usize,
    mode: String,
    ids: Any<'py>,
    bags: usize,
    offsets: Option<Any<'py>>,
}

/// A feature's weights, and whether they need a gradient.
type Weights<'py> = Option<(PyReadonlyArray1<'py, f32>, bool)>;

/// One table's part of a batch.
#[derive(Debug)]
struct Part {
    /// The distinct keys, and then the padding key if its row is pulled.
    keys: Keys,
    rows: Rows,
    is_trained: bool,
}

/// One output of a batch.
#[derive(Debug)]
struct Output {
    part: usize,
    bags: Bags,
    trains_weights: bool,
}

/// What the backward pass of a lookup needs.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug, Default)]
pub struct Batch {
    parts: Vec<Part>,
    outputs: Vec<Output>,
}

/// The error for inconsistent arguments, which `mneme.torch.lookup` should never pass.
fn misfit(py: Python<'_>, what: &str) -> PyErr {
    errors::plain(py, "InvalidError", format!("{what} do not fit the lookup"))
}

impl Use<'_> {
    fn padding_keys(&self, key_type: KeyType) -> PyResult<Keys> {
        let mut padding = Keys::NONE;
        if let Some(ids) = &self.padding {
            padding.read(ids, key_type)?;
        }
        Ok(padding)
    }
}

impl Part {
    fn new(given: &Use<'_>, key_type: KeyType, ids: &Keys) -> PyResult<Self> {
        let padding = given.padding_keys(key_type)?;
        let pulled = usize::from(given.padding_row.is_none());
        let mut keys = Keys::NONE;
        let (count, index) = if key_type == KeyType::String {
            let ids = borrowed(ids);
            let padding = borrowed(&padding);
            let (found, index) = distinct(&ids, &padding);
            let all = found.iter().chain(padding.iter().take(pulled));
            keys.strings = Some(all.map(|&id| id.to_owned()).collect());
            (found.len(), index)
        } else {
            let ids = signed(ids);
            let padding = signed(&padding);
            let (found, index) = distinct_numbers(ids, padding);
            let all = found.iter().chain(padding.iter().take(pulled));
            keys.numbers = all.map(|&key| key as u64).collect();
            (found.len(), index)
        };
        let rows = Rows {
            dim: given.dim,
            keys: count,
            index,
            values: Vec::new(),
        };
        Ok(Self {
            keys,
            rows,
            is_trained: given.is_trained,
        })
    }

    /// Makes room for the rows, and sets the padding row.
    fn allocate(&mut self, given: &Use<'_>) -> PyResult<()> {
        let Rows { dim, keys, .. } = self.rows;
        self.rows.values = vec![0.0; (keys + 1) * dim];
        match given.padding_row.as_ref().map(|row| row.as_slice()) {
            Some(Ok(row)) if row.len() == dim => {
                self.rows.values[keys * dim..].copy_from_slice(row);
            }
            Some(_) => return Err(misfit(given.table.py(), "the padding rows")),
            None => (),
        }
        Ok(())
    }

    /// The first `count` keys as an array of int64, or of strings as objects.
    fn key_array<'py>(&self, py: Python<'py>, count: usize) -> PyResult<Any<'py>> {
        let Some(ids) = &self.keys.strings else {
            return Ok(PyArray1::from_slice(py, &signed(&self.keys)[..count]).into_any());
        };
        let objects = ids[..count].iter().map(|id| id.into_py_any(py));
        Ok(PyArray1::from_vec(py, objects.collect::<PyResult<_>>()?).into_any())
    }
}

/// Reinterprets integer keys as `i64`, the type that torch uses.
fn signed(keys: &Keys) -> &[i64] {
    zerocopy::transmute_ref!(keys.numbers.as_slice())
}

fn borrowed(keys: &Keys) -> Vec<&str> {
    keys.strings.iter().flatten().map(String::as_str).collect()
}

impl Output {
    /// Checks a feature, and appends its ids to those of its table.
    fn new(
        given: &Feature<'_>,
        weights: &Weights<'_>,
        key_type: KeyType,
        ids: &mut Keys,
    ) -> PyResult<Self> {
        let py = given.ids.py();
        let first = ids.len();
        let mut own = Keys::NONE;
        own.read(&given.ids, key_type)?;
        ids.append(own);
        let mode = match given.mode.as_str() {
            "select" if given.offsets.is_none() && given.bags == ids.len() - first => Mode::Select,
            "sum" => Mode::Sum,
            "mean" => Mode::Mean,
            "max" => Mode::Max,
            _ => return Err(misfit(py, "the modes")),
        };
        let mut offsets = Vec::new();
        if let Some(given) = &given.offsets {
            read_keys(given, &mut offsets)?;
        }
        let offsets = given.offsets.as_ref().map(|_| offsets.as_slice());
        let copied = weights.as_ref().map(|(own, _)| own.to_vec()).transpose()?;
        let bags = Bags::new(mode, first..ids.len(), given.bags, offsets, copied);
        let wrong = |why| errors::plain(py, "InvalidError", format!("{}: {why}", given.name));
        Ok(Self {
            part: given.source,
            bags: bags.map_err(wrong)?,
            trains_weights: matches!(weights, Some((_, true))),
        })
    }
}

/// The checked input of a lookup.
struct Input {
    opened: Vec<Arc<Opened>>,
    /// The ids of each table.
    ids: Vec<Keys>,
    outputs: Vec<Output>,
}

impl Input {
    fn new(
        py: Python<'_>,
        tables: &[Use<'_>],
        features: &[Feature<'_>],
        weights: &[Weights<'_>],
    ) -> PyResult<Self> {
        let opened = tables.iter().map(|own| own.table.get().opened(py));
        let opened = opened.collect::<PyResult<Vec<_>>>()?;
        let is_known = |feature: &Feature<'_>| feature.source < tables.len();
        if !features.iter().all(is_known) || tables.iter().any(|own| own.dim == 0) {
            return Err(misfit(py, "the tables"));
        }
        let mut ids = vec![Keys::NONE; tables.len()];
        let mut outputs = Vec::with_capacity(features.len());
        for (at, feature) in features.iter().enumerate() {
            let weights = weights.get(at).unwrap_or(&None);
            let key_type = opened[feature.source].key_type;
            let ids = &mut ids[feature.source];
            outputs.push(Output::new(feature, weights, key_type, ids)?);
        }
        Ok(Self {
            opened,
            ids,
            outputs,
        })
    }

    /// Pools the rows as they are read in place, which needs no matrix of f32. Returns false if the
    /// backward pass reads the rows, or if a row needs a request.
    fn pool_in_place(
        &self,
        py: Python<'_>,
        tables: &[Use<'_>],
        outs: &mut [&mut [f32]],
    ) -> PyResult<bool> {
        let is_plain = |output: &Output| {
            let table = &tables[output.part];
            let needs_all = match output.bags.mode {
                Mode::Select => table.padding.is_some(),
                mode => mode == Mode::Max,
            };
            !(needs_all || output.trains_weights || table.inserts)
                && self.opened[output.part].key_type == KeyType::U64
        };
        if !self.outputs.iter().all(is_plain) {
            return Ok(false);
        }
        for (at, given) in tables.iter().enumerate() {
            let table = self.opened[at].table(py)?;
            let spec = &table.spec();
            let ids = &self.ids[at].numbers;
            let padding = &given.padding_keys(self.opened[at].key_type)?.numbers;
            let mut own = Vec::from_iter(
                self.outputs
                    .iter()
                    .zip(&mut *outs)
                    .filter(|(output, _)| output.part == at),
            );
            let pool = |first, rows: &[u8]| {
                for (output, out) in &mut own {
                    if first == 0 {
                        out.fill(0.0);
                    }
                    output.bags.pool_stored(
                        &Stored {
                            spec,
                            ids,
                            padding,
                            first,
                            rows,
                        },
                        out,
                    );
                }
            };
            if spec.schema.dim() as usize != given.dim
                || !detached(py, || table.read_in_place(ids, pool))?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Batch {
    /// Finds each table's distinct keys. Returns the open tables too.
    fn new(input: Input, tables: &[Use<'_>]) -> PyResult<(Self, Vec<Arc<Opened>>)> {
        let Input {
            opened,
            ids,
            outputs,
        } = input;
        let parts = tables.iter().zip(&opened).zip(&ids);
        let parts = parts.map(|((given, opened), ids)| Part::new(given, opened.key_type, ids));
        let parts = parts.collect::<PyResult<_>>()?;
        Ok((Self { parts, outputs }, opened))
    }

    /// Pulls the rows of all tables, in one call per client. If pulls fail, raises the first
    /// exception, whose attribute `others` lists the remaining exceptions.
    fn pull(&mut self, py: Python<'_>, tables: &[Use<'_>], opened: &[Arc<Opened>]) -> PyResult<()> {
        let mut left: Vec<_> = self.parts.iter_mut().zip(tables).zip(opened).collect();
        let mut failures = Vec::new();
        while let Some(&(_, first)) = left.first() {
            let mut pulls = Vec::with_capacity(left.len());
            let mut origins = Vec::with_capacity(left.len());
            let own = left.extract_if(.., |(_, opened)| Arc::ptr_eq(&opened.live, &first.live));
            for ((Part { keys, rows, .. }, given), opened) in own {
                let mut options = PullOptions::default();
                if given.inserts {
                    options.missing = Missing::Init;
                }
                let out = &mut rows.values[..keys.len() * rows.dim];
                pulls.push(TablePull::f32(opened.table(py)?, keys.lend(), out).options(options));
                origins.push(opened);
            }
            let client = first.live.own(py)?;
            for (pulled, opened) in detached(py, || client.pull_many(pulls))?
                .iter()
                .zip(origins)
            {
                let Err(error) = pulled else { continue };
                let exception = opened.origin().exception(py, error);
                if matches!(error, ClientError::Interrupted) {
                    return Err(exception);
                }
                failures.push(exception);
            }
        }
        let mut failures = failures.into_iter();
        let Some(first) = failures.next() else {
            return Ok(());
        };
        let others: Vec<_> = failures.map(|other| other.into_value(py)).collect();
        first.value(py).setattr("others", others)?;
        Err(first)
    }

    /// Takes rows that were pulled ahead of time.
    fn take(&mut self, py: Python<'_>, pulled: &[PyReadonlyArray2<'_, f32>]) -> PyResult<()> {
        let shape = |part: &Part| [part.keys.len(), part.rows.dim];
        let shapes = pulled.iter().map(|rows| rows.shape());
        if !self.parts.iter().map(shape).eq(shapes) {
            return Err(misfit(py, "the prefetched rows"));
        }
        for (part, rows) in self.parts.iter_mut().zip(pulled) {
            part.rows.values[..rows.len()].copy_from_slice(rows.as_slice()?);
        }
        Ok(())
    }

    fn shapes(&self) -> impl Iterator<Item = [usize; 2]> {
        let shape = |own: &Output| [own.bags.count(), self.parts[own.part].rows.dim];
        self.outputs.iter().map(shape)
    }

    /// Writes the outputs, and frees the rows that the backward pass does not read.
    fn pool(&mut self, outs: Vec<&mut [f32]>) {
        let mut is_read = vec![false; self.parts.len()];
        for (output, out) in self.outputs.iter().zip(outs) {
            output.bags.pool(&self.parts[output.part].rows, out);
            is_read[output.part] |= output.trains_weights || output.bags.mode == Mode::Max;
        }
        for (part, _) in self.parts.iter_mut().zip(is_read).filter(|own| !own.1) {
            part.rows.values = Vec::new();
        }
    }

    /// The gradient of each part's rows, and of each output's weights.
    fn sum(&self, gradients: Vec<Option<ArrayView2<'_, f32>>>) -> [Vec<Option<Vec<f32>>>; 2] {
        let mut of_rows = vec![None; self.parts.len()];
        let mut of_weights = vec![None; self.outputs.len()];
        for (at, (output, gradient)) in self.outputs.iter().zip(gradients).enumerate() {
            let Some(gradient) = gradient else { continue };
            // The gradient of a part of `torch.cat` has contiguous rows, and is read in place.
            let gradient: CowArray<'_, f32, Ix2> = match gradient.strides()[1] {
                1 => gradient.into(),
                _ => gradient.as_standard_layout().into_owned().into(),
            };
            let bags = gradient.rows().into_iter().map(|row| row.to_slice());
            let bags: Vec<_> = bags.map(|row| row.expect("it is contiguous")).collect();
            let Part {
                rows, is_trained, ..
            } = &self.parts[output.part];
            if *is_trained {
                let sums =
                    of_rows[output.part].get_or_insert_with(|| vec![0.0; rows.keys * rows.dim]);
                output.bags.sum(rows, &bags, sums);
            }
            if output.trains_weights {
                of_weights[at] = Some(output.bags.weight_gradients(rows, &bags));
            }
        }
        [of_rows, of_weights]
    }
}

/// The keys and summed gradients of each table, and the gradients of each feature's weights.
type Summed<'py> = (Vec<Option<(Any<'py>, Any<'py>)>>, Vec<Option<Any<'py>>>);

#[pymethods]
impl Batch {
    /// The backward pass, from the gradient of each output. A result is `None` if it is not trained
    /// or none of its outputs has a gradient.
    fn backward<'py>(
        &self,
        py: Python<'py>,
        gradients: Vec<Option<PyReadonlyArray2<'py, f32>>>,
    ) -> PyResult<Summed<'py>> {
        let fits = |(given, shape): (&Option<PyReadonlyArray2<'py, f32>>, [usize; 2])| {
            given
                .as_ref()
                .is_none_or(|own| own.shape() == shape && own.is_aligned())
        };
        if gradients.len() != self.outputs.len() || !gradients.iter().zip(self.shapes()).all(fits) {
            return Err(misfit(py, "the gradients"));
        }
        let views = gradients.iter().map(|own| Some(own.as_ref()?.as_array()));
        let views = views.collect();
        let [of_rows, of_weights] = py.detach(|| self.sum(views));
        let sparse = |part: &Part, sums| {
            let Rows { dim, keys, .. } = part.rows;
            let sums = PyArray1::from_vec(py, sums).reshape([keys, dim])?;
            Ok((part.key_array(py, keys)?, sums.into_any()))
        };
        let of_rows = self.parts.iter().zip(of_rows);
        let of_rows = of_rows.map(|(part, sums)| sums.map(|sums| sparse(part, sums)).transpose());
        let array = |own: Option<Vec<f32>>| Some(PyArray1::from_vec(py, own?).into_any());
        let of_weights = of_weights.into_iter().map(array).collect();
        Ok((of_rows.collect::<PyResult<_>>()?, of_weights))
    }
}

/// The forward pass: pulls each distinct key once, and pools the bags of each feature into its
/// array of `outs`. `pulled` has the rows of [`keys_to_pull`], if they were pulled ahead of time.
#[pyfunction]
#[pyo3(signature = (tables, features, weights, outs, pulled))]
pub fn look_up<'py>(
    py: Python<'py>,
    tables: Vec<Use<'py>>,
    features: Vec<Feature<'py>>,
    weights: Vec<Weights<'py>>,
    mut outs: Vec<PyReadwriteArray2<'py, f32>>,
    pulled: Option<Vec<PyReadonlyArray2<'py, f32>>>,
) -> PyResult<Batch> {
    let input = Input::new(py, &tables, &features, &weights)?;
    let shapes = input
        .outputs
        .iter()
        .map(|own| [own.bags.count(), tables[own.part].dim]);
    if !shapes.eq(outs.iter().map(|out| out.shape())) {
        return Err(misfit(py, "the outputs"));
    }
    let outs = outs.iter_mut().map(|out| out.as_slice_mut());
    let mut outs: Vec<_> = outs.collect::<Result<_, _>>()?;
    if pulled.is_none() && input.pool_in_place(py, &tables, &mut outs)? {
        return if tables.iter().any(|table| table.is_trained) {
            Ok(Batch::new(input, &tables)?.0)
        } else {
            Ok(Batch::default())
        };
    }
    let (mut batch, opened) = Batch::new(input, &tables)?;
    for (part, given) in batch.parts.iter_mut().zip(&tables) {
        part.allocate(given)?;
    }
    match pulled {
        Some(pulled) => batch.take(py, &pulled)?,
        None => batch.pull(py, &tables, &opened)?,
    }

    py.detach(|| batch.pool(outs));
    Ok(batch)
}

/// The keys that [`look_up`] would pull from each table.
#[pyfunction]
pub fn keys_to_pull<'py>(
    py: Python<'py>,
    tables: Vec<Use<'py>>,
    features: Vec<Feature<'py>>,
) -> PyResult<Vec<Any<'py>>> {
    let (batch, _) = Batch::new(Input::new(py, &tables, &features, &[])?, &tables)?;
    let keys = |part: &Part| part.key_array(py, part.keys.len());
    batch.parts.iter().map(keys).collect()
}

/// Whether all values of a C-contiguous array are finite.
#[pyfunction]
pub fn is_finite(values: PyReadonlyArray2<'_, f32>) -> PyResult<bool> {
    Ok(all_finite(Dtype::F32, values.as_slice()?.as_bytes()))
}

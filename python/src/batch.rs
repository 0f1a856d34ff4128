//! The lookups of `mneme.torch`: one call for the forward pass of a module, one for its backward
//! pass, whatever the number of its tables. `mneme.torch.lookup` prepares the arguments.
//!
//! Ids, offsets and weights are copied and checked before anything is pulled.

use std::borrow::Cow;
use std::sync::Arc;

use mneme_client::{ClientError, InPlace, KeyType, Missing, PullOptions, TablePull};
use mneme_host::pieces::share;
use mneme_proto::numeric::all_finite;
use mneme_proto::pooling::{Format, Sums};
use mneme_proto::schema::Dtype;
use numpy::{
    PyArray1, PyArrayMethods, PyReadonlyArray1, PyReadonlyArray2, PyUntypedArray,
    PyUntypedArrayMethods,
};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use zerocopy::IntoBytes;

use crate::arrays::{Plain, Shape};
use crate::bags::{
    Bags, Gradients, Mode, Rows, Take, distinct, distinct_numbers, long_bags, sum_by_key,
    terms_by_key,
};
use crate::dlpack::Matrix;
use crate::errors::{self, check_room};
use crate::key_reader::read_keys;
use crate::keys::Keys;
use crate::limits::LOOKUP_BYTES_PER_ID;
use crate::log::detached;
use crate::many::BagGradients;
use crate::opened::Opened;
use crate::pulls::raise_first;
use crate::table::Table;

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
    name: Any<'py>,
    source: usize,
    mode: PyBackedStr,
    ids: Any<'py>,
    bags: usize,
    offsets: Option<Any<'py>>,
}

/// A feature's weights.
type Weights<'py> = Option<PyReadonlyArray1<'py, f32>>;

/// One table's part of a batch.
#[derive(Debug, Default)]
struct Part {
    /// The distinct keys, and then the padding key if its row is pulled.
    keys: Keys,
    rows: Rows,
    is_trained: bool,
    /// Whether its rows are pulled, because they were not pooled in place.
    is_pulled: bool,
    /// The bags that the nodes pool, so that their rows are not pulled.
    at_nodes: Option<BagsAtNodes>,
}

/// The sums of all outputs of a table. They are one pull, so that they have one version (I-8).
#[derive(Debug, Default)]
struct BagsAtNodes {
    ids: Vec<u64>,
    offsets: Vec<usize>,
    sums: Vec<f32>,
}

/// One output of a batch.
#[derive(Debug)]
struct Output {
    part: usize,
    bags: Bags,
    dim: usize,
    /// The tensor that holds it, and its first column there.
    tensor: usize,
    column: usize,
}

/// The elements of a tensor of outputs, and the stride of its rows.
type Out<'a> = (&'a mut [f32], usize);

/// What the backward pass of a lookup needs.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Batch {
    parts: Vec<Part>,
    outputs: Vec<Output>,
    /// The shape of each tensor of outputs.
    shapes: Vec<[usize; 2]>,
}

/// The error for inconsistent arguments, which `mneme.torch.lookup` should never pass.
fn misfit(py: Python<'_>, what: &str) -> PyErr {
    errors::invalid(py, format!("{what} do not fit the lookup"))
}

impl Use<'_> {
    fn pull_options(&self) -> PullOptions {
        if self.inserts {
            PullOptions::missing(Missing::Init)
        } else {
            PullOptions::default()
        }
    }

    fn padding_keys(&self, key_type: KeyType) -> PyResult<Keys> {
        let mut padding = Keys::NONE;
        if let Some(ids) = &self.padding {
            padding.read(ids, key_type)?;
        }
        Ok(padding)
    }
}

impl Part {
    /// Finds the distinct keys. `pulled` is the number of padding keys whose rows are pulled.
    fn find_keys(&mut self, input: &Input, padding: &Keys, pulled: usize) {
        let (ids, keys) = (&input.ids, &mut self.keys);
        (self.rows.keys, self.rows.index) = if input.opened.key_type == KeyType::String {
            let ids = borrowed(ids);
            let padding = borrowed(padding);
            let (found, index) = distinct(&ids, &padding);
            let all = found.iter().chain(padding.iter().take(pulled));
            keys.strings = Some(all.map(|&id| id.to_owned()).collect());
            (found.len(), index)
        } else {
            let ids = signed(ids);
            let padding = signed(padding);
            let (found, index) = distinct_numbers(ids, padding);
            let all = found.iter().chain(padding.iter().take(pulled));
            keys.numbers = all.map(|&key| key as u64).collect();
            (found.len(), index)
        };
    }

    /// Gives these parts their distinct keys.
    fn prepare<'a, 'py: 'a>(
        parts: impl Iterator<Item = (&'a mut Self, (&'a Use<'py>, &'a Input))>,
    ) -> PyResult<()> {
        let (mut all, mut bytes) = (Vec::with_capacity(parts.size_hint().1.unwrap_or(0)), 0);
        for (part, (given, input)) in parts {
            (part.rows.dim, part.is_trained) = (given.dim, given.is_trained);
            bytes += input.ids.len() * LOOKUP_BYTES_PER_ID;
            let padding = given.padding_keys(input.opened.key_type)?;
            all.push((part, input, padding, given.padding_row.is_none()));
        }
        share(
            bytes,
            all.iter_mut(),
            |(part, input, padding, is_pulled)| {
                part.find_keys(input, padding, usize::from(*is_pulled));
            },
        );
        Ok(())
    }

    const fn needs_rows(&self) -> bool {
        self.is_pulled && self.at_nodes.is_none()
    }

    /// Makes room for the rows, and sets the padding row.
    fn allocate(&mut self, given: &Use<'_>) -> PyResult<()> {
        let Rows { dim, keys, .. } = self.rows;
        check_room(given.table.py(), keys + 1, dim * size_of::<f32>())?;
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

    /// The table's gradient as [`BagGradients`] of so many `bags`, if it can take that form.
    fn bag_gradients<'py>(
        &self,
        py: Python<'py>,
        bags: usize,
        features: &[(&Bags, Gradients<'_>)],
    ) -> PyResult<Option<Any<'py>>> {
        let shape = Shape::of_keys(py, &[bags, self.rows.dim])?;
        let mut rows = Plain::new(&numpy::dtype::<f32>(py), &shape)?;
        let values = rows.floats_mut().unwrap_or_default();
        let terms = py.detach(|| terms_by_key(&self.rows, features, values));
        let made = terms.map(|terms| BagGradients {
            rows: rows.into_array().into_any().unbind(),
            bags,
            keys: self.rows.keys,
            terms: terms.into(),
        });
        made.map(|made| made.into_bound_py_any(py)).transpose()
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
        dim: usize,
        ids: &mut Keys,
    ) -> PyResult<Self> {
        let py = given.ids.py();
        let first = ids.len();
        if key_type == KeyType::String || given.ids.is_instance_of::<PyUntypedArray>() {
            let mut own = Keys::NONE;
            own.read(&given.ids, key_type)?;
            ids.append(own);
        } else {
            let matrix = Matrix::of(&given.ids)?;
            let count = matrix.shape[0].saturating_mul(matrix.shape[1]);
            check_room(py, count.saturating_add(first), size_of::<u64>())?;
            if !matrix.copy_integers(&mut ids.numbers) {
                return Err(misfit(py, "the ids"));
            }
        }
        check_room(py, ids.len() + given.bags, LOOKUP_BYTES_PER_ID)?;
        let mode = match &*given.mode {
            "select" if given.offsets.is_none() && given.bags == ids.len() - first => Mode::Select,
            "sum" => Mode::Sum,
            "mean" => Mode::Mean,
            "max" => Mode::Max,
            _ => return Err(misfit(py, "the modes")),
        };
        let mut offsets = Vec::new();
        if let Some(given) = &given.offsets {
            read_keys::<u64>(given, &mut offsets)?;
        }
        let offsets = given.offsets.as_ref().map(|_| offsets.as_slice());
        let copied = weights.as_ref().map(|own| own.to_vec()).transpose()?;
        let bags = Bags::new(mode, first..ids.len(), given.bags, offsets, copied);
        let wrong = |why| errors::invalid(py, format!("{}: {why}", given.name));
        Ok(Self {
            part: given.source,
            bags: bags.map_err(wrong)?,
            dim,
            tensor: 0,
            column: 0,
        })
    }

    /// Its rows among the tensors of all outputs.
    fn rows_in<'a>(&self, outs: &'a mut [Out<'_>]) -> Sums<'a> {
        let (values, stride) = &mut outs[self.tensor];
        Sums {
            values: values.get_mut(self.column..).unwrap_or_default(),
            dim: self.dim,
            stride: *stride,
        }
    }

    /// Whether the backward pass reads the rows.
    fn keeps_rows(&self) -> bool {
        self.bags.mode == Mode::Max
    }
}

impl BagsAtNodes {
    /// Writes an output whose bags begin with the bag `first`.
    fn write(&self, first: usize, output: &Output, mut out: Sums<'_>) {
        let sums = self.sums.chunks_exact(output.dim).skip(first);
        for (bag, sum) in sums.take(output.bags.count()).enumerate() {
            out.row(bag).copy_from_slice(sum);
            if output.bags.mode == Mode::Mean {
                let end = self.offsets.get(first + bag + 1).copied();
                let ids = end.unwrap_or(self.ids.len()) - self.offsets[first + bag];
                let divisor = ids.max(1) as f32;
                out.row(bag).iter_mut().for_each(|sum| *sum /= divisor);
            }
        }
    }
}

/// A table of a lookup, with the ids of all its features.
struct Input {
    opened: Arc<Opened>,
    ids: Keys,
    /// The positions of its outputs.
    outputs: Vec<usize>,
}

impl Batch {
    /// Checks the input of a lookup. The batch has no parts yet.
    fn new(
        py: Python<'_>,
        tables: &[Use<'_>],
        features: &[Feature<'_>],
        weights: &[Weights<'_>],
        is_joined: bool,
    ) -> PyResult<(Self, Vec<Input>)> {
        let mut inputs = Vec::with_capacity(tables.len());
        for given in tables {
            inputs.push(Input {
                opened: given.table.get().opened(py)?,
                ids: Keys::NONE,
                outputs: Vec::new(),
            });
        }
        let is_known = |feature: &Feature<'_>| feature.source < tables.len();
        if !features.iter().all(is_known) || tables.iter().any(|own| own.dim == 0) {
            return Err(misfit(py, "the tables"));
        }
        let mut outputs = Vec::with_capacity(features.len());
        let mut shapes = Vec::new();
        for (at, feature) in features.iter().enumerate() {
            let weights = weights.get(at).unwrap_or(&None);
            let input = &mut inputs[feature.source];
            let key_type = input.opened.key_type;
            let dim = tables[feature.source].dim;
            let mut output = Output::new(feature, weights, key_type, dim, &mut input.ids)?;
            if !is_joined || at == 0 {
                shapes.push([feature.bags, 0]);
            }
            output.tensor = shapes.len() - 1;
            let [rows, columns] = &mut shapes[output.tensor];
            if *rows != feature.bags {
                return Err(misfit(py, "the numbers of bags"));
            }
            output.column = std::mem::replace(columns, *columns + dim);
            input.outputs.push(at);
            outputs.push(output);
        }
        let batch = Self {
            parts: Vec::with_capacity(tables.len()),
            outputs,
            shapes,
        };
        Ok((batch, inputs))
    }

    /// Pools a table's rows as they are read in place, which needs no matrix of f32. Returns false
    /// if the backward pass reads the rows, or if a row needs a request.
    fn pool_in_place(
        &self,
        given: &Use<'_>,
        input: &Input,
        outs: &mut [Out<'_>],
    ) -> PyResult<bool> {
        let py = given.table.py();
        let outputs = || input.outputs.iter().map(|at| &self.outputs[*at]);
        let reads_padding = |own: &Output| own.bags.mode == Mode::Select && given.padding.is_some();
        let table = input.opened.table(py)?;
        let spec = table.spec();
        if outputs().any(|own| own.keeps_rows() || reads_padding(own))
            || input.opened.key_type != KeyType::U64
            || spec.schema.dim() as usize != given.dim
        {
            return Ok(false);
        }
        let format = Format::of(&spec);
        let ids = &input.ids.numbers;
        let padding = &given.padding_keys(KeyType::U64)?.numbers;
        let options = given.pull_options();
        // Padding may never get a row, so another id is read in its place.
        let mut read = Cow::from(ids);
        if given.inserts && !padding.is_empty() {
            let other = ids.iter().find(|id| !padding.contains(id));
            let or_other = |id| *other.filter(|_| padding.contains(id)).unwrap_or(id);
            read = ids.iter().map(or_other).collect();
        }
        let mut pool = |reader: &InPlace<'_>| {
            let read = |range, take: Take<'_>| {
                reader.read(range, &mut |first, rows| {
                    for key in padding {
                        let pairs = rows.iter_mut().zip(&ids[first..]);
                        (pairs.filter(|own| own.1 == key)).for_each(|own| *own.0 = &[]);
                    }
                    take(first, rows);
                });
            };
            let is_member = |id: usize| !padding.contains(&ids[id]);
            for output in outputs() {
                (output.bags).pool_stored(format, &read, &is_member, output.rows_in(outs));
            }
        };
        detached(py, || table.read_in_place(&read, &options, &mut pool))
    }

    /// Prepares the pull of a table's sums. There is none if a bag needs more than its sum.
    fn bags_at_nodes(&self, given: &Use<'_>, input: &Input) -> PyResult<Option<BagsAtNodes>> {
        let all = input.outputs.iter().map(|at| &self.outputs[*at].bags);
        if input.opened.key_type != KeyType::U64 || !all.clone().all(Bags::is_plain_sum) {
            return Ok(None);
        }
        let padding = given.padding_keys(KeyType::U64)?.numbers;
        let mut pull = BagsAtNodes::default();
        for bags in all {
            let (ids, offsets) = bags.without_padding(&input.ids.numbers, &padding);
            let first = pull.ids.len();
            pull.offsets.extend(offsets.iter().map(|own| first + own));
            pull.ids.extend(ids);
        }
        let numbers = pull.offsets.len() * given.dim;
        check_room(given.table.py(), numbers, size_of::<f32>())?;
        pull.sums = vec![0.0; numbers];
        Ok(Some(pull))
    }

    /// Pulls the rows that are wanted, in one call per client. If pulls fail, raises the first
    /// exception, whose attribute `others` lists the remaining exceptions.
    fn pull(&mut self, py: Python<'_>, tables: &[Use<'_>], inputs: &[Input]) -> PyResult<()> {
        let opened = inputs.iter().map(|input| &input.opened);
        let all = self.parts.iter_mut().zip(tables).zip(opened);
        let mut left = Vec::from_iter(all.filter(|((part, _), _)| part.is_pulled));
        let mut failures = Vec::new();
        while let Some(&(_, first)) = left.first() {
            let mut pulls = Vec::with_capacity(left.len());
            let mut origins = Vec::with_capacity(left.len());
            let own = left.extract_if(.., |(_, opened)| Arc::ptr_eq(&opened.live, &first.live));
            for ((part, given), opened) in own {
                let (table, options) = (opened.table(py)?, given.pull_options());
                let pull = if let Some(BagsAtNodes { ids, offsets, sums }) = &mut part.at_nodes {
                    TablePull::sums(table, &*ids, offsets, sums)
                } else {
                    let out = &mut part.rows.values[..part.keys.len() * part.rows.dim];
                    TablePull::f32(table, part.keys.lend(), out)
                };
                pulls.push(pull.options(options));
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
        raise_first(py, failures.into_iter())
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

    /// Writes the outputs of pulled rows, and frees those that the backward pass does not read.
    fn pool(&mut self, inputs: &[Input], outs: &mut [Out<'_>]) {
        for (part, input) in self
            .parts
            .iter_mut()
            .zip(inputs)
            .filter(|own| own.0.is_pulled)
        {
            let mut own = input.outputs.iter().map(|at| &self.outputs[*at]);
            let (at_nodes, mut first) = (part.at_nodes.take(), 0);
            for output in own.clone() {
                match &at_nodes {
                    Some(pulled) => pulled.write(first, output, output.rows_in(outs)),
                    None => output.bags.pool(&part.rows, output.rows_in(outs)),
                }
                first += output.bags.count();
            }
            if !own.any(Output::keeps_rows) {
                part.rows.values = Vec::new();
            }
        }
    }

    /// The gradient of each output, from those of their tensors. `None` if these do not fit.
    fn gradients<'a>(&self, given: &'a [Option<Matrix<'_>>]) -> Option<Vec<Option<Gradients<'a>>>> {
        let of = |output: &Output| {
            let Some(matrix) = given.get(output.tensor)? else {
                return Some(None);
            };
            let fits = matrix.shape == self.shapes[output.tensor];
            let all = matrix.floats().filter(|_| fits)?;
            Some(Some(Gradients {
                values: all.get(output.column..).unwrap_or_default(),
                stride: matrix.strides[0],
            }))
        };
        self.outputs.iter().map(of).collect()
    }
}

/// A table's keys, their summed gradients or [`BagGradients`], and whether these are finite.
type Sparse<'py> = (Any<'py>, Any<'py>, bool);

#[pymethods]
impl Batch {
    /// Whether all rows were read in place, so that sharing a pull would have saved nothing.
    #[getter]
    fn is_in_place(&self) -> bool {
        !self.parts.iter().any(|part| part.is_pulled)
    }

    /// The backward pass, from the gradient of each tensor of outputs, whose rows are contiguous. A
    /// result is `None` if it is not trained or none of its outputs has a gradient.
    fn backward<'py>(
        &self,
        py: Python<'py>,
        gradients: Vec<Option<Any<'py>>>,
    ) -> PyResult<Vec<Option<Sparse<'py>>>> {
        let given = gradients
            .iter()
            .map(|own| own.as_ref().map(Matrix::of).transpose());
        let given = given.collect::<PyResult<Vec<_>>>()?;
        let gradients = self.gradients(&given);
        let gradients = gradients.ok_or_else(|| misfit(py, "the gradients"))?;
        let mut features = vec![Vec::new(); self.parts.len()];
        for (output, gradient) in self.outputs.iter().zip(gradients) {
            let Some(gradient) = gradient else { continue };
            check_room(py, 1, output.bags.backward_bytes(output.dim))?;
            features[output.part].push((&output.bags, gradient));
        }
        let dtype = numpy::dtype::<f32>(py);
        let mut sums = Vec::with_capacity(self.parts.len());
        let mut of_bags = Vec::with_capacity(self.parts.len());
        for (part, own) in self.parts.iter().zip(&features) {
            let is_wanted = part.is_trained && !own.is_empty();
            let bags = long_bags(own).filter(|_| is_wanted && part.keys.strings.is_none());
            let found = bags.map(|bags| part.bag_gradients(py, bags, own));
            let found = found.transpose()?.flatten();
            let shape = Shape::of_keys(py, &[part.rows.keys, part.rows.dim])?;
            let is_summed = is_wanted && found.is_none();
            of_bags.push(found);
            sums.push(is_summed.then(|| Plain::new(&dtype, &shape)).transpose()?);
        }

        let outs = Vec::from_iter(sums.iter_mut().map(|own| own.as_mut()?.floats_mut()));
        let mut are_finite = vec![true; outs.len()];
        py.detach(|| {
            let bytes = outs.iter().flatten().map(|out| size_of_val(*out)).sum();
            let tables = self
                .parts
                .iter()
                .zip(&features)
                .zip(outs)
                .zip(&mut are_finite);
            share(bytes, tables, |(((part, features), out), is_finite)| {
                if let Some(out) = out {
                    sum_by_key(&part.rows, features, out);
                    *is_finite = all_finite(Dtype::F32, out.as_bytes());
                }
            });
        });
        let sparse = |((part, sums), is_finite): ((&Part, Option<Any<'py>>), bool)| {
            let Some(sums) = sums else { return Ok(None) };
            Ok(Some((part.key_array(py, part.rows.keys)?, sums, is_finite)))
        };
        let sums = sums
            .into_iter()
            .map(|own| Some(own?.into_array().into_any()));
        let sums = sums.zip(of_bags).map(|(sums, of_bags)| sums.or(of_bags));
        let all = self.parts.iter().zip(sums).zip(are_finite);
        all.map(sparse).collect()
    }
}

/// The forward pass: reads or pulls the rows, and pools the bags of each feature into its new
/// tensor of `outs`. If several features have one tensor, they lie side by side in it. `pulled` has
/// the rows of [`keys_to_pull`], if they were pulled ahead of time. With `at_nodes`, the nodes pool
/// the sums and means that are not read in place.
#[pyfunction]
#[pyo3(signature = (tables, features, weights, outs, pulled, at_nodes=false))]
pub fn look_up<'py>(
    py: Python<'py>,
    tables: Vec<Use<'py>>,
    features: Vec<Feature<'py>>,
    weights: Vec<Weights<'py>>,
    outs: Vec<Any<'py>>,
    pulled: Option<Vec<PyReadonlyArray2<'py, f32>>>,
    at_nodes: bool,
) -> PyResult<Batch> {
    let (mut batch, inputs) = Batch::new(py, &tables, &features, &weights, outs.len() == 1)?;
    let mut matrices = outs.iter().map(Matrix::of).collect::<PyResult<Vec<_>>>()?;
    let fits = matrices.iter().map(|own| &own.shape).eq(&batch.shapes);
    let outs = matrices.iter_mut().map(|own| {
        let stride = own.strides[0];
        own.floats_mut().map(|values| (values, stride))
    });
    let outs = outs.collect::<Option<Vec<_>>>().filter(|_| fits);
    let mut outs = outs.ok_or_else(|| misfit(py, "the outputs"))?;

    for (given, input) in tables.iter().zip(&inputs) {
        // A table that is named twice goes into the call, which gives it one version.
        let is_same = |other: &&Input| other.opened.id == input.opened.id;
        let is_alone = inputs.iter().filter(is_same).count() == 1;
        let is_pooled =
            is_alone && pulled.is_none() && batch.pool_in_place(given, input, &mut outs)?;
        let asks_nodes = at_nodes && !is_pooled && pulled.is_none();
        let bags = asks_nodes.then(|| batch.bags_at_nodes(given, input));
        batch.parts.push(Part {
            is_pulled: !is_pooled,
            at_nodes: bags.transpose()?.flatten(),
            ..Part::default()
        });
    }
    let all = batch.parts.iter_mut().zip(tables.iter().zip(&inputs));
    Part::prepare(all.filter(|(part, (given, _))| given.is_trained || part.needs_rows()))?;
    for (part, given) in batch.parts.iter_mut().zip(&tables) {
        if part.needs_rows() {
            part.allocate(given)?;
        }
    }
    if batch.parts.iter().any(|part| part.is_pulled) {
        match pulled {
            Some(pulled) => batch.take(py, &pulled)?,
            None => batch.pull(py, &tables, &inputs)?,
        }
        py.detach(|| batch.pool(&inputs, &mut outs));
    }
    Ok(batch)
}

/// The keys that [`look_up`] would pull from each table.
#[pyfunction]
pub fn keys_to_pull<'py>(
    py: Python<'py>,
    tables: Vec<Use<'py>>,
    features: Vec<Feature<'py>>,
) -> PyResult<Vec<Any<'py>>> {
    let (_, inputs) = Batch::new(py, &tables, &features, &[], false)?;
    let mut parts = Vec::from_iter(tables.iter().map(|_| Part::default()));
    Part::prepare(parts.iter_mut().zip(tables.iter().zip(&inputs)))?;
    let keys = |part: &Part| part.key_array(py, part.keys.len());
    parts.iter().map(keys).collect()
}

/// Whether all values of a C-contiguous array are finite.
#[pyfunction]
pub fn is_finite(values: PyReadonlyArray2<'_, f32>) -> PyResult<bool> {
    Ok(all_finite(Dtype::F32, values.as_slice()?.as_bytes()))
}

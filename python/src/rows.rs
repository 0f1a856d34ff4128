//! The numpy representation of a table's rows, and the arrays that pulls and pushes take.

use std::sync::Arc;

use mneme_client::{ClientError, RowBuffer, Values, large};
use mneme_proto::schema::{Dtype, TableSpec};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use numpy::{
    PyArray1, PyArrayDescr, PyArrayDescrMethods, PyReadonlyArray1, PyUntypedArray,
    PyUntypedArrayMethods,
};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::arrays::{Plain, Shape, is_f32, is_writeable};
use crate::callbacks;
use crate::{errors, tensors};

/// Decodes the rows of a quantized table that a scan has brought.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Decoder(pub Arc<TableSpec>);

#[pymethods]
impl Decoder {
    /// The values of all rows, one after the other.
    fn decode<'py>(
        &self,
        py: Python<'py>,
        rows: PyReadonlyArray1<'py, u8>,
    ) -> PyResult<Bound<'py, PyArray1<f32>>> {
        let rows = rows.as_slice()?;
        let count = rows.len() / self.0.row_bytes() as usize;
        errors::check_room(py, count, self.0.schema.dim() as usize * size_of::<f32>())?;
        let mut values = vec![0.0; count * self.0.schema.dim() as usize];
        py.detach(|| self.0.widen_rows(rows, &mut values));
        Ok(PyArray1::from_vec(py, values))
    }
}

/// The numpy representation of a row. A quantized row appears as its decoded f32 values.
#[derive(Debug)]
pub struct RowType {
    /// The table's name.
    pub table: String,
    /// The table's name as error messages give it.
    pub listed_name: String,
    pub dtype: Py<PyArrayDescr>,
    /// Elements of a row; None where a row is one element of a dtype with a field for each plane.
    pub dim: Option<usize>,
    /// The elements of all planes together.
    pub width: usize,
    /// The dtype that all planes share, if they do.
    element: Option<Dtype>,
    pub row_bytes: usize,
    /// The table's spec, if it is quantized.
    pub quantized: Option<Arc<TableSpec>>,
}

impl RowType {
    pub fn new(py: Python<'_>, spec: &TableSpec) -> PyResult<Self> {
        let schema = spec.schema.decoded();
        let planes = schema.planes.iter();
        let planes: Vec<_> = planes.map(|p| (&p.name, p.dtype.word(), p.width)).collect();
        let dtype = callbacks::call(py, "mneme.arrays", "row_dtype", (planes,))?;
        let element = schema.dtype();
        let width = schema.dim() as usize;
        Ok(Self {
            table: spec.name.clone(),
            listed_name: listed_name(&spec.tenant, &spec.name, TENANT_DEFAULT),
            dtype: dtype.cast_into::<PyArrayDescr>()?.unbind(),
            dim: element.map(|_| width),
            width,
            element,
            row_bytes: spec.row_bytes() as usize,
            quantized: spec.schema.quantization().map(|_| spec.clone().into()),
        })
    }

    /// The array, if it holds one row for each key in C order: as stored, or as f32.
    fn fitting<'py>(&self, given: &Bound<'py, PyAny>, keys: &Shape) -> Option<Plain<'py>> {
        let array = given.cast::<PyUntypedArray>().ok()?;
        let dim = if is_f32(array) {
            array.is_aligned().then_some(Some(self.width))?
        } else {
            array
                .dtype()
                .is_equiv_to(self.dtype.bind(given.py()))
                .then_some(self.dim)?
        };
        Plain::of(array).filter(|_| array.shape() == keys.of_rows(dim).sizes())
    }

    /// Passes an argument of the wrong type, shape or layout to a function of `mneme.arrays`.
    fn convert<'py>(
        &self,
        function: &str,
        given: &Bound<'py, PyAny>,
        keys: &Shape,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = given.py();
        let shape = PyTuple::new(py, keys.of_rows(self.dim).sizes())?;
        let arguments = (given, self.dtype.bind(py), shape, &self.listed_name);
        callbacks::call(py, "mneme.arrays", function, arguments)
    }

    /// Whether an array of [`RowType::out_for`] takes rows as they are stored, and not as f32.
    #[inline(always)]
    pub fn is_stored(&self, out: &Plain<'_>, keys: usize) -> bool {
        self.quantized.is_none() && out.bytes().len() == keys * self.row_bytes
    }

    /// Fills an array of [`RowType::dtype`] with the rows that `pull` writes as they are stored.
    pub fn fill(
        &self,
        py: Python<'_>,
        out: &mut Plain<'_>,
        pull: impl FnOnce(&mut [u8]) -> Result<(), ClientError> + Send,
    ) -> Result<(), ClientError> {
        let Some(spec) = &self.quantized else {
            let bytes = out.bytes_mut();
            return py.detach(|| pull(bytes));
        };
        let values = out.floats_mut().unwrap_or_default();
        let mut stored = RowBuffer::new(values.len() / self.width * self.row_bytes)?;
        py.detach(|| pull(&mut stored).map(|()| large::widen(spec, &stored, values)))
    }

    /// The array that a pull writes to: the caller's, a view of the caller's tensor, or a new one.
    #[inline(always)]
    pub fn out_for<'py>(
        &self,
        py: Python<'py>,
        out: Option<&Bound<'py, PyAny>>,
        keys: &Shape,
    ) -> PyResult<Plain<'py>> {
        match out {
            Some(out) => self.given_out(out, keys),
            None => Plain::new(self.dtype.bind(py), &keys.of_rows(self.dim)),
        }
    }

    /// A new array for the sums of so many bags.
    pub fn sums<'py>(&self, py: Python<'py>, bags: usize) -> PyResult<Plain<'py>> {
        errors::check_room(py, bags, self.width * size_of::<f32>())?;
        let shape = Shape::of_keys(py, &[bags, self.width])?;
        Plain::new(&numpy::dtype::<f32>(py), &shape)
    }

    fn given_out<'py>(&self, out: &Bound<'py, PyAny>, keys: &Shape) -> PyResult<Plain<'py>> {
        let writeable = |out: &Bound<'py, PyAny>| {
            let is_writeable = out.cast::<PyUntypedArray>().is_ok_and(is_writeable);
            self.fitting(out, keys).filter(|_| is_writeable)
        };
        if let Some(plain) = writeable(out) {
            return Ok(plain);
        }
        if tensors::is_tensor(out)? {
            return self.given_out(tensors::view_to_write(out)?.as_any(), keys);
        }
        let view = self.convert("out_array", out, keys)?;
        if let Some(plain) = writeable(&view) {
            return Ok(plain);
        }
        Err(PyErr::from_value(self.convert(
            "refuse_out",
            &view,
            keys,
        )?))
    }

    /// The values of a push as a C-contiguous array: the caller's if it fits, else a converted one.
    pub fn values_for<'py>(
        &self,
        values: &Bound<'py, PyAny>,
        keys: &Shape,
    ) -> PyResult<Plain<'py>> {
        if let Some(plain) = self.fitting(values, keys) {
            return Ok(plain);
        }
        if tensors::is_tensor(values)? {
            return self.values_for(tensors::as_array(values)?.as_any(), keys);
        }
        let made = self.convert("values", values, keys)?;
        let line = "mneme.arrays.values made no plain array";
        self.fitting(&made, keys)
            .ok_or_else(|| errors::plain(values.py(), "MnemeError", line))
    }

    /// Borrows an array as the client's `Values`.
    pub fn lend<'a>(&self, values: Option<&'a Plain<'_>>) -> Values<'a> {
        let Some(plain) = values else {
            return Values::None;
        };
        match (plain.floats(), self.element) {
            (Some(numbers), _) => Values::F32(numbers),
            (None, Some(dtype)) => Values::Of(dtype, plain.bytes()),
            (None, None) => Values::Rows(plain.bytes()),
        }
    }
}

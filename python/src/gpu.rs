//! Lookups on a CUDA stream. `mneme.gpu` turns arrays into the addresses and sizes that these take,
//! and is what makes the unsafe calls sound.

#![allow(unsafe_code)]

use std::sync::Mutex;

use mneme_client::Missing;
use mneme_gpu::{
    Count, Form, GpuError, Ids, Lookup, LookupOptions, Out, Pending, Source, Stream, Way,
};
use mneme_host::sync::lock;
use pyo3::prelude::*;

use crate::engram;
use crate::errors;
use crate::files::parsed;
use crate::fork::ProcessLocal;
use crate::log::{detached, forward};
use crate::table::{Table, deadline_of};

/// The forms, by their numbers in `mneme.gpu`.
const FORMS: [Form; 6] = [
    Form::F32,
    Form::F16,
    Form::Bf16,
    Form::Stored,
    Form::FirstPlane,
    Form::OtherPlanes,
];

/// A `mneme.gpu.Source`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct GivenSource<'py> {
    table: Bound<'py, Table>,
    max_ids: usize,
    rows: Option<(u64, u64)>,
    padding_id: Option<i64>,
    engram: Option<(Bound<'py, engram::Lookup>, u32)>,
    eos: Option<i64>,
}

/// The address, the bytes of an id, the outer and the inner size, the stride, the group and `last`.
type GivenIds = (u64, u8, usize, usize, usize, usize, Option<usize>);
/// The address, and the bytes of the number.
type GivenCount = (u64, u8);
/// The source, the address, the form, and the outer and the inner stride.
type GivenOut = (usize, u64, usize, usize, usize);

fn ids_of(given: Vec<GivenIds>) -> Vec<Ids> {
    let ids = |(address, bytes, outer, inner, stride, group, last): GivenIds| {
        let ids = if bytes == 8 { Ids::i64 } else { Ids::i32 };
        let ids = ids(address, outer).inner(inner, stride).group(group);
        last.map_or(ids, |last| ids.last(last))
    };
    given.into_iter().map(ids).collect()
}

fn count_of((address, bytes): GivenCount) -> Count {
    if bytes == 8 {
        Count::I64(address)
    } else {
        Count::I32(address)
    }
}

fn outs_of(given: Vec<GivenOut>) -> Vec<Out> {
    let out = |(source, address, form, outer, inner): GivenOut| {
        Out::new(source, address, FORMS[form]).strides(outer, inner)
    };
    given.into_iter().map(out).collect()
}

fn exception(py: Python<'_>, error: &GpuError) -> PyErr {
    let class = match error {
        GpuError::Pull {
            table,
            error: cause,
        } => {
            return errors::with_message(py, Some(table), cause, error.to_string());
        }
        GpuError::Unsupported(_) => "UnsupportedError",
        GpuError::Invalid(_) | GpuError::Busy => "InvalidError",
        GpuError::OutOfRange { .. } => "OutOfRangeError",
        GpuError::Late(_) => "DeadlineError",
        GpuError::Ended => "UnavailableError",
        _ => "MnemeError",
    };
    errors::plain(py, class, error)
}

/// Runs a call without the GIL, because a launch waits while the stream's queue is full.
fn call<T: Send>(py: Python<'_>, call: impl FnOnce() -> Result<T, GpuError> + Send) -> PyResult<T> {
    detached(py, call)?.map_err(|error| exception(py, &error))
}

/// What `mneme.gpu.Lookup` wraps.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct GpuLookup(ProcessLocal<Lookup>);

#[pymethods]
impl GpuLookup {
    #[new]
    fn new(
        py: Python<'_>,
        given: Vec<GivenSource<'_>>,
        device: u32,
        missing: &str,
        deadline: Option<f64>,
        checked: bool,
        way: &str,
    ) -> PyResult<Self> {
        let way = match way {
            "auto" => Way::Direct,
            "ordered" => Way::Ordered,
            "host" => Way::Host,
            _ => {
                return Err(errors::invalid(
                    py,
                    format!("way: {way:?} is not one of auto, ordered, host"),
                ));
            }
        };
        let options = LookupOptions::default()
            .device(device)
            .missing(parsed::<Missing>(py, "", Some(missing))?.unwrap_or_default())
            .deadline(deadline_of(py, deadline)?)
            .checked(checked)
            .way(way);
        let mut live = None;
        let mut sources = Vec::new();
        for own in given {
            let opened = own.table.get().opened(py)?;
            let mut source = match own.engram {
                Some((engram, layer)) => {
                    Source::engram(engram.get().made(py)?.1.own(py)?, layer, own.max_ids)
                }
                None => Source::new(opened.table(py)?, own.max_ids),
            };
            if let Some((first, end)) = own.rows {
                source = source.rows(first..end);
            }
            if let Some(id) = own.padding_id {
                source = source.padding_id(id);
            }
            if let Some(token) = own.eos {
                source = source.eos(token);
            }
            sources.push(source);
            live.get_or_insert(opened.live.clone());
        }
        let live = live.ok_or_else(|| errors::invalid(py, "a lookup needs at least one table"))?;
        let client = live.own(py)?;
        let made = call(py, || Lookup::new(client, sources, &options))?;
        Ok(Self(ProcessLocal::new(made)))
    }

    /// The bytes of a source's row in each form; 0 where it has no such form.
    fn row_bytes(&self, py: Python<'_>, source: usize) -> PyResult<[usize; 6]> {
        let lookup = self.0.own(py)?;
        Ok(FORMS.map(|form| lookup.row_bytes(source, form).unwrap_or(0)))
    }

    fn run(
        &self,
        py: Python<'_>,
        stream: usize,
        ids: Vec<GivenIds>,
        count: Option<GivenCount>,
        outs: Vec<GivenOut>,
    ) -> PyResult<()> {
        let (lookup, ids, outs) = (self.0.own(py)?, ids_of(ids), outs_of(outs));
        // SAFETY: the addresses and sizes are those of arrays on the GPU.
        call(py, || unsafe {
            lookup.run(Stream(stream), &ids, count.map(count_of), &outs)
        })
    }

    fn begin(
        &self,
        py: Python<'_>,
        stream: usize,
        ids: Vec<GivenIds>,
        count: Option<GivenCount>,
    ) -> PyResult<GpuPending> {
        let (lookup, ids) = (self.0.own(py)?, ids_of(ids));
        // SAFETY: as in `run`.
        let begun = call(py, || unsafe {
            lookup.begin(Stream(stream), &ids, count.map(count_of))
        })?;
        Ok(GpuPending(ProcessLocal::new(Mutex::new(Some(begun)))))
    }

    fn check(&self, py: Python<'_>) -> PyResult<()> {
        forward(py)?;
        self.0
            .own(py)?
            .check()
            .map_err(|error| exception(py, &error))
    }

    fn ways(&self, py: Python<'_>) -> PyResult<Vec<&'static str>> {
        let ways = self
            .0
            .own(py)?
            .ways()
            .map_err(|error| exception(py, &error))?;
        Ok(ways.into_iter().map(Way::word).collect())
    }

    /// The lookups, the pulls and the failures.
    fn stats(&self, py: Python<'_>) -> PyResult<[u64; 3]> {
        let stats = self
            .0
            .own(py)?
            .stats()
            .map_err(|error| exception(py, &error))?;
        Ok([stats.lookups, stats.pulls, stats.failures])
    }
}

/// What `mneme.gpu.Pending` wraps.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct GpuPending(ProcessLocal<Mutex<Option<Pending>>>);

#[pymethods]
impl GpuPending {
    fn finish(&self, py: Python<'_>, stream: usize, outs: Vec<GivenOut>) -> PyResult<()> {
        let Some(pending) = lock(self.0.own(py)?).take() else {
            return Err(errors::invalid(
                py,
                "this lookup has been finished or cancelled: begin another",
            ));
        };
        let outs = outs_of(outs);
        // SAFETY: as in `GpuLookup::run`.
        call(py, || unsafe { pending.finish(Stream(stream), &outs) })
    }

    fn cancel(&self, py: Python<'_>) {
        let pending = self.0.get().and_then(|own| lock(own).take());
        py.detach(|| drop(pending));
    }
}

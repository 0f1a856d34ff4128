//! Pushes to several tables in one call. `mneme.many` prepares the arguments.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{ClientError, PushMode, PushReport, PushSettings, TablePush};
use mneme_proto::sums::Terms;
use numpy::{PyReadonlyArray2, PyUntypedArrayMethods};
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use zerocopy::IntoBytes;

use crate::arrays::{Plain, Shape};
use crate::jobs::{self, Job};
use crate::keys::Keys;
use crate::limits::RECHECK_WITHIN;
use crate::link::Link;
use crate::log::detached;
use crate::names::Target;
use crate::pulling::{is_gone, may_be_outdated};
use crate::table::{Opened, Pushed, Table, deadline_of, push_mode, push_settings};

type Any<'py> = Bound<'py, PyAny>;

/// The arguments of one push: a table or its name, keys, values, a mode, a step and a rate.
#[derive(FromPyObject)]
pub struct PushArguments<'py>(
    Any<'py>,
    Any<'py>,
    Option<Any<'py>>,
    Option<String>,
    Option<u64>,
    Option<f64>,
);

/// The values of a push as a row for each bag. A key's gradient is the sum of those of its bags.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct BagGradients {
    pub rows: Py<PyAny>,
    pub bags: usize,
    pub keys: usize,
    pub terms: Arc<Vec<u32>>,
}

#[pymethods]
impl BagGradients {
    /// An array with the gradient of each key.
    fn add_up<'py>(&self, py: Python<'py>) -> PyResult<Any<'py>> {
        let rows: PyReadonlyArray2<'_, f32> = self.rows.extract(py)?;
        let (dim, rows) = (rows.shape()[1], rows.as_slice()?.as_bytes());
        let shape = Shape::of_keys(py, &[self.keys, dim])?;
        let mut sums = Plain::new(&numpy::dtype::<f32>(py), &shape)?;
        let out = sums.floats_mut().unwrap_or_default();
        py.detach(|| Terms(zerocopy::transmute_ref!(&self.terms[..])).add_up_f32(rows, dim, out));
        Ok(sums.into_array().into_any())
    }
}

struct Push<'py> {
    opened: Arc<Opened>,
    /// Whether an earlier call has opened it by its name, which may be another table's by now.
    is_kept: bool,
    keys: Keys,
    mode: PushMode,
    values: Option<Plain<'py>>,
    settings: PushSettings,
}

/// The time that a call has left, if it was given a deadline.
#[derive(Clone, Copy)]
struct Until(Option<Instant>);

impl Until {
    fn new(py: Python<'_>, deadline: Option<f64>) -> PyResult<Self> {
        Ok(Self(
            deadline_of(py, deadline)?.map(|all| Instant::now() + all),
        ))
    }

    fn left(self) -> Option<Duration> {
        self.0
            .map(|end| end.saturating_duration_since(Instant::now()))
    }
}

impl PushArguments<'_> {
    /// Its table, and whether that was kept from an earlier call with the same name.
    fn open(&self, link: &Link, until: Until) -> PyResult<(Arc<Opened>, bool)> {
        let py = self.0.py();
        match Target::of(&self.0)? {
            Target::Handle(table) => {
                table.check_link(py, link)?;
                Ok((table.opened_within(py, &mut until.left())?, false))
            }
            Target::Name(name) => match link.names.open(&link.live_at_once(py)?, &name) {
                Some(opened) => Ok((opened, true)),
                None => Ok((open_anew(py, link, &name, until.left())?, false)),
            },
        }
    }

    /// The table that has its name now, if that is another than `kept`. Whatever a push did to
    /// `kept` went with it, so the push can be made again.
    fn successor(
        &self,
        link: &Link,
        kept: &Opened,
        is_gone: bool,
        until: Until,
    ) -> PyResult<Option<Arc<Opened>>> {
        let (py, target) = (self.0.py(), Target::of(&self.0)?);
        if is_gone {
            link.names.forget(target.name());
        }
        let within = until
            .left()
            .map_or(RECHECK_WITHIN, |left| left.min(RECHECK_WITHIN));
        let within = if is_gone { until.left() } else { Some(within) };
        match open_anew(py, link, target.name(), within) {
            Ok(opened) => Ok((opened.id != kept.id).then_some(opened)),
            Err(error) if !error.is_instance_of::<PyException>(py) => Err(error),
            Err(_) => Ok(None),
        }
    }
}

fn open_anew(
    py: Python<'_>,
    link: &Link,
    name: &str,
    deadline: Option<Duration>,
) -> PyResult<Arc<Opened>> {
    let opened = Opened::new(py, link, name, link.settings.max_staleness, deadline)?;
    link.names.keep(name, &opened);
    Ok(opened)
}

impl<'py> Push<'py> {
    fn all(link: &Link, all: &mut [PushArguments<'py>], until: Until) -> PyResult<Vec<Self>> {
        let tables = all.iter().map(|own| own.open(link, until));
        let tables = tables.collect::<PyResult<Vec<_>>>()?;
        let one = |(own, (opened, is_kept)): (&mut PushArguments<'py>, (Arc<Opened>, bool))| {
            if !is_kept {
                return Self::new(own, opened, false, until);
            }
            // They may have to be read again.
            if let Some(list) = Keys::list_of_iterator(&own.1)? {
                own.1 = list;
            }
            Self::new(own, Arc::clone(&opened), true, until).or_else(|error| {
                let newer = own.successor(link, &opened, false, until)?;
                Self::new(own, newer.ok_or(error)?, false, until)
            })
        };
        all.iter_mut().zip(tables).map(one).collect()
    }

    fn new(
        PushArguments(table, given, values, mode, step, lr): &PushArguments<'py>,
        opened: Arc<Opened>,
        is_kept: bool,
        until: Until,
    ) -> PyResult<Self> {
        let (py, mut values) = (table.py(), values.as_ref());
        let mut keys = Keys::NONE;
        let mut shape = keys.read(given, opened.key_type)?;
        let fence = table.cast::<Table>().ok().and_then(|own| own.get().fence);
        let mut settings = push_settings(*step, *lr, until.left()).with_fence(fence);
        if let Some(Ok(bags)) = values.map(Bound::cast_exact::<BagGradients>) {
            let bags = bags.get();
            settings.terms = Some(Arc::clone(&bags.terms));
            shape = Shape::of_keys(py, &[bags.bags])?;
            values = Some(bags.rows.bind(py));
        }
        let values = values.map(|values| opened.rows.values_for(values, &shape));
        Ok(Self {
            mode: push_mode(py, mode.as_deref())?,
            values: values.transpose()?,
            settings,
            opened,
            is_kept,
            keys,
        })
    }

    fn send(py: Python<'py>, all: &[Self]) -> PyResult<Vec<Result<PushReport, ClientError>>> {
        let Some(first) = all.first() else {
            return Ok(Vec::new());
        };
        let mut lent = Vec::with_capacity(all.len());
        for push in all {
            let Self { opened, keys, .. } = push;
            let values = opened.rows.lend(push.values.as_ref());
            let one = TablePush::new(opened.table(py)?, push.mode, keys.lend(), values);
            lent.push(one.settings(push.settings.clone()));
        }
        let client = first.opened.live.own(py)?;
        detached(py, || {
            client.wait_for_jobs_to_begin();
            client.push_many(lent)
        })
    }

    /// The exception of a push that failed, as a value. An interrupt is raised instead.
    fn failure(&self, py: Python<'py>, error: &ClientError) -> PyResult<Any<'py>> {
        let exception = self.opened.origin().exception(py, error);
        match error {
            ClientError::Interrupted => Err(exception),
            _ => Ok(exception.into_value(py).into_bound(py).into_any()),
        }
    }
}

/// Pushes to all tables. Returns the report of each, or its exception.
#[pyfunction]
pub fn push_many<'py>(
    py: Python<'py>,
    link: &Link,
    mut given: Vec<PushArguments<'py>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Any<'py>>> {
    let until = Until::new(py, deadline)?;
    let pushes = Push::all(link, &mut given, until)?;
    let pushed = Push::send(py, &pushes)?;
    let mut results = Vec::with_capacity(pushes.len());
    for ((mut push, own), mut pushed) in pushes.into_iter().zip(&given).zip(pushed) {
        if let Err(error) = &pushed
            && push.is_kept
            && may_be_outdated(error)
            && let Some(newer) = own.successor(link, &push.opened, is_gone(error), until)?
        {
            push = match Push::new(own, newer, false, until) {
                Ok(push) => push,
                Err(error) => {
                    results.push(error.into_value(py).into_bound(py).into_any());
                    continue;
                }
            };
            pushed = Push::send(py, std::slice::from_ref(&push))?.remove(0);
        }
        results.push(match pushed {
            Ok(report) => Pushed::from(report).into_pyobject(py)?.into_any(),
            Err(error) => push.failure(py, &error)?,
        });
    }
    Ok(results)
}

/// Begins pushes in the background. Returns the job of each.
#[pyfunction]
pub fn begin_pushes<'py>(
    py: Python<'py>,
    link: &Link,
    mut given: Vec<PushArguments<'py>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Job>> {
    let mut calls = Vec::new();
    for push in Push::all(link, &mut given, Until::new(py, deadline)?)? {
        let (opened, keys) = (push.opened, push.keys);
        let bytes = push.values.as_ref().map_or(0, |own| own.bytes().len());
        crate::errors::check_room(py, 1, bytes)?;
        let call = jobs::Push {
            mode: push.mode,
            keys,
            values: opened.rows.lend(push.values.as_ref()).into(),
            settings: push.settings,
        };
        calls.push((opened, call));
    }
    jobs::begin_pushes(py, calls)
}

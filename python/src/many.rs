//! Pushes to several tables in one call. `mneme.many` prepares the arguments.

use std::sync::Arc;

use mneme_client::{ClientError, PushMode, PushSettings, TablePush};
use mneme_proto::sums::Terms;
use numpy::{PyReadonlyArray2, PyUntypedArrayMethods};
use pyo3::prelude::*;
use zerocopy::IntoBytes;

use crate::arrays::{Plain, Shape};
use crate::jobs::{self, Job};
use crate::keys::Keys;
use crate::link::Link;
use crate::log::detached;
use crate::names::{Target, open_now};
use crate::opened::Opened;
use crate::table::{Pushed, Table, deadline_of, push_mode, push_settings};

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
    keys: Keys,
    mode: PushMode,
    values: Option<Plain<'py>>,
    settings: PushSettings,
}

impl<'py> Push<'py> {
    fn all(
        py: Python<'py>,
        link: &Link,
        all: Vec<PushArguments<'py>>,
        deadline: Option<f64>,
        are_current: bool,
    ) -> PyResult<Vec<Self>> {
        let mut left = deadline_of(py, deadline)?;
        let targets = all.iter().map(|own| Target::of(&own.0));
        let tables = open_now(
            py,
            link,
            &targets.collect::<PyResult<Vec<_>>>()?,
            are_current,
            &mut left,
        )?;
        let one = |(arguments, opened): (PushArguments<'py>, Arc<Opened>)| {
            let PushArguments(table, given, mut values, mode, step, lr) = arguments;
            let fence = table.cast::<Table>().ok().and_then(|own| own.get().fence);
            let mut keys = Keys::NONE;
            let mut shape = keys.read(&given, opened.key_type)?;
            let mut settings = push_settings(step, lr, left).with_fence(fence);
            if let Some(Ok(bags)) = values.as_ref().map(Bound::cast_exact::<BagGradients>) {
                let bags = bags.get();
                settings.terms = Some(Arc::clone(&bags.terms));
                shape = Shape::of_keys(py, &[bags.bags])?;
                values = Some(bags.rows.bind(py).clone());
            }
            let values = values.map(|values| opened.rows.values_for(&values, &shape));
            Ok(Self {
                mode: push_mode(py, mode.as_deref())?,
                values: values.transpose()?,
                settings,
                opened,
                keys,
            })
        };
        all.into_iter().zip(tables).map(one).collect()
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
    pushes: Vec<PushArguments<'py>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Any<'py>>> {
    let pushes = Push::all(py, link, pushes, deadline, false)?;
    let Some(first) = pushes.first() else {
        return Ok(Vec::new());
    };
    let mut lent = Vec::with_capacity(pushes.len());
    for push in &pushes {
        let Push { opened, keys, .. } = push;
        let values = opened.rows.lend(push.values.as_ref());
        let one = TablePush::new(opened.table(py)?, push.mode, keys.lend(), values);
        lent.push(one.settings(push.settings.clone()));
    }
    let client = first.opened.live.own(py)?;
    let pushed = detached(py, || {
        client.wait_for_jobs_to_begin();
        client.push_many(lent)
    })?;
    let results = pushes
        .iter()
        .zip(pushed)
        .map(|(push, pushed)| match pushed {
            Ok(report) => Ok(Pushed::from(report).into_pyobject(py)?.into_any()),
            Err(error) => push.failure(py, &error),
        });
    results.collect()
}

/// Begins pushes in the background. Returns the job of each. `are_current` is as for [`open_now`].
#[pyfunction]
#[pyo3(signature = (link, pushes, deadline, are_current=false))]
pub fn begin_pushes<'py>(
    py: Python<'py>,
    link: &Link,
    pushes: Vec<PushArguments<'py>>,
    deadline: Option<f64>,
    are_current: bool,
) -> PyResult<Vec<Job>> {
    let mut calls = Vec::new();
    for push in Push::all(py, link, pushes, deadline, are_current)? {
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

//! Pulls and pushes of several tables in one call. `mneme.many` prepares the arguments.

use std::sync::Arc;

use mneme_client::{ClientError, PullOptions, PushMode, PushSettings, TablePull, TablePush};
use pyo3::prelude::*;

use crate::arrays::{Plain, Shape, check_disjoint};
use crate::errors;
use crate::jobs::{Call, Job, begin};
use crate::keys::Keys;
use crate::link::Link;
use crate::table::{Opened, Pushed, Table, pull_options, push_mode, push_settings};

type Any<'py> = Bound<'py, PyAny>;

/// One table's arguments of a pull: its keys, `out` and `missing`.
#[derive(FromPyObject)]
pub struct PullArguments<'py>(Bound<'py, Table>, Any<'py>, Option<Any<'py>>, String);

/// One table's arguments of a push: its keys, values, mode, step and learning rate.
#[derive(FromPyObject)]
pub struct PushArguments<'py>(
    Bound<'py, Table>,
    Any<'py>,
    Option<Any<'py>>,
    String,
    Option<u64>,
    Option<f64>,
);

/// An open table with the keys of a call.
struct Target {
    opened: Arc<Opened>,
    keys: Keys,
    shape: Shape,
}

impl Target {
    fn new(link: &Link, table: &Bound<'_, Table>, given: &Any<'_>) -> PyResult<Self> {
        let opened = table.get().opened(table.py())?;
        if !link.is_live(&opened.live) {
            let line = format!(
                "table '{}' was opened by another client",
                opened.rows.listed_name
            );
            return Err(errors::plain(table.py(), "InvalidError", line));
        }
        let mut keys = Keys::NONE;
        let shape = keys.read(given, opened.key_type)?;
        Ok(Self {
            opened,
            keys,
            shape,
        })
    }

    /// The exception of a call that failed, as a value. An interrupt is raised instead.
    fn failure<'py>(&self, py: Python<'py>, error: &ClientError) -> PyResult<Any<'py>> {
        let exception = self.opened.origin().exception(py, error);
        match error {
            ClientError::Interrupted => Err(exception),
            _ => Ok(exception.into_value(py).into_bound(py).into_any()),
        }
    }
}

struct Pull(Target, PullOptions);

impl Pull {
    fn new(link: &Link, arguments: &PullArguments<'_>, deadline: Option<f64>) -> PyResult<Self> {
        let PullArguments(table, keys, _, missing) = arguments;
        let options = pull_options(table.py(), Some(missing), deadline)?;
        Ok(Self(Target::new(link, table, keys)?, options))
    }
}

struct Push<'py> {
    target: Target,
    mode: PushMode,
    values: Option<Plain<'py>>,
    settings: PushSettings,
}

impl<'py> Push<'py> {
    fn all(
        link: &Link,
        all: Vec<PushArguments<'py>>,
        deadline: Option<f64>,
    ) -> PyResult<Vec<Self>> {
        let one = |PushArguments(table, keys, values, mode, step, lr): PushArguments<'py>| {
            let py = table.py();
            let target = Target::new(link, &table, &keys)?;
            let values = values.map(|values| target.opened.rows.values_for(&values, &target.shape));
            Ok(Self {
                mode: push_mode(py, Some(&mode))?,
                values: values.transpose()?,
                settings: push_settings(py, step, lr, deadline)?,
                target,
            })
        };
        all.into_iter().map(one).collect()
    }
}

/// Pulls from all tables. Returns the rows of each, or its exception.
#[pyfunction]
pub fn pull_many<'py>(
    py: Python<'py>,
    link: &Link,
    pulls: Vec<PullArguments<'py>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Any<'py>>> {
    let mut all = Vec::with_capacity(pulls.len());
    for arguments in &pulls {
        let Pull(target, options) = Pull::new(link, arguments, deadline)?;
        let out = target
            .opened
            .rows
            .out_for(py, arguments.2.as_ref(), &target.shape)?;
        all.push((target, options, out));
    }
    let outs = all.iter().map(|(_, _, out)| out);
    check_disjoint(py, outs, "out: the arrays of two tables overlap")?;
    let Some(first) = all.first().map(|(target, ..)| Arc::clone(&target.opened)) else {
        return Ok(Vec::new());
    };
    let mut lent = Vec::with_capacity(all.len());
    for (Target { opened, keys, .. }, options, out) in &mut all {
        let table = opened.table(py)?;
        let pull = match opened.rows.is_stored(out, keys.len()) {
            true => TablePull::new(table, keys.lend(), out.bytes_mut()),
            false => TablePull::f32(table, keys.lend(), out.floats_mut().unwrap_or_default()),
        };
        lent.push(pull.options(*options));
    }
    let client = first.live.own(py)?;
    let pulled = py.detach(|| client.pull_many(lent));
    let results = all.into_iter().zip(pulls).zip(pulled);
    let results = results.map(|(((target, _, out), arguments), pulled)| match pulled {
        Ok(_) => Ok(arguments.2.unwrap_or_else(|| out.into_array().into_any())),
        Err(error) => target.failure(py, &error),
    });
    results.collect()
}

/// Pushes to all tables. Returns the report of each, or its exception.
#[pyfunction]
pub fn push_many<'py>(
    py: Python<'py>,
    link: &Link,
    pushes: Vec<PushArguments<'py>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Any<'py>>> {
    let pushes = Push::all(link, pushes, deadline)?;
    let Some(first) = pushes.first() else {
        return Ok(Vec::new());
    };
    let mut lent = Vec::with_capacity(pushes.len());
    for push in &pushes {
        let Target { opened, keys, .. } = &push.target;
        let values = opened.rows.lend(push.values.as_ref());
        let one = TablePush::new(opened.table(py)?, push.mode, keys.lend(), values);
        lent.push(one.settings(push.settings.clone()));
    }
    let client = first.target.opened.live.own(py)?;
    let pushed = py.detach(|| {
        client.wait_for_jobs_to_begin();
        client.push_many(lent)
    });
    let results = pushes
        .iter()
        .zip(pushed)
        .map(|(push, pushed)| match pushed {
            Ok(report) => Ok(Pushed::from(report).into_pyobject(py)?.into_any()),
            Err(error) => push.target.failure(py, &error),
        });
    results.collect()
}

/// Begins pulls in the background. Returns the job of each, and the shape of its rows.
#[pyfunction]
pub fn begin_pulls(
    py: Python<'_>,
    link: &Link,
    pulls: Vec<PullArguments<'_>>,
    deadline: Option<f64>,
) -> PyResult<Vec<(Job, Vec<usize>)>> {
    let mut calls = Vec::new();
    let mut shapes = Vec::new();
    for arguments in pulls {
        let Pull(target, options) = Pull::new(link, &arguments, deadline)?;
        let shape = target.shape.of_rows(target.opened.rows.dim);
        shapes.push(shape.sizes().to_vec());
        let keys = target.keys;
        calls.push((target.opened, Call::Pull { keys, options }));
    }
    Ok(begin(py, calls)?.into_iter().zip(shapes).collect())
}

/// Begins pushes in the background. Returns the job of each.
#[pyfunction]
pub fn begin_pushes(
    py: Python<'_>,
    link: &Link,
    pushes: Vec<PushArguments<'_>>,
    deadline: Option<f64>,
) -> PyResult<Vec<Job>> {
    let mut calls = Vec::new();
    for push in Push::all(link, pushes, deadline)? {
        let Target { opened, keys, .. } = push.target;
        let call = Call::Push {
            mode: push.mode,
            keys,
            values: opened.rows.lend(push.values.as_ref()).into(),
            settings: push.settings,
        };
        calls.push((opened, call));
    }
    begin(py, calls)
}

//! Pulls of several tables in one call, and all background pulls: their arguments and results.
//!
//! A background pull never waits for the catalogue on the caller's thread: its job opens the
//! tables.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{ClientError, KeyType, PullOptions, TablePull};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use pyo3::{IntoPyObjectExt, PyTraverseError, PyVisit};

use crate::arrays::{Plain, Shape, check_disjoint, status_array};
use crate::gate::{self, Admitted, Asked, Decision};
use crate::jobs::Job;
use crate::key_reader::append_keys;
use crate::keys::{KeyRange, Keys, ManyKeys};
use crate::limits::{COPIED_BYTES_MAX, LOOP_PULL_BYTES_MAX};
use crate::link::{Link, Live};
use crate::log::detached;
use crate::loop_pulls::LoopPulls;
use crate::names::{Named, Target};
use crate::opened::Opened;
use crate::pulling::{Lookup, Part, Pulls, Rows, is_gone, may_be_outdated};
use crate::table::pull_options;
use crate::{callbacks, errors};

type Any<'py> = Bound<'py, PyAny>;

const OVERLAP: &str = "out: the arrays of two tables overlap";

/// The policy for missing keys of all tables, or of each.
#[derive(FromPyObject)]
pub enum Policies {
    All(String),
    Each(Vec<String>),
}

/// One table's arguments.
pub struct Wanted<'a, 'py> {
    /// A `Table`, or a name.
    pub target: Any<'py>,
    pub keys: Any<'py>,
    pub out: Option<&'a Any<'py>>,
    pub options: &'a PullOptions,
    /// For a pull of sums, where each bag begins.
    pub offsets: Option<&'a [usize]>,
}

/// The options of a pull of several tables.
struct Options {
    of_all: PullOptions,
    /// Empty, or in place of `of_all`.
    of_each: Vec<PullOptions>,
}

impl Options {
    fn new(py: Python<'_>, missing: Option<&Policies>, deadline: Option<f64>) -> PyResult<Self> {
        let (of_all, of_each) = match missing {
            None => (None, &[][..]),
            Some(Policies::All(policy)) => (Some(policy.as_str()), &[][..]),
            Some(Policies::Each(policies)) => (None, &policies[..]),
        };
        let options = |policy| pull_options(py, policy, deadline);
        let of_each = of_each.iter().map(|policy| options(Some(policy)));
        Ok(Self {
            of_all: options(of_all)?,
            of_each: of_each.collect::<PyResult<_>>()?,
        })
    }

    fn at(&self, table: usize) -> &PullOptions {
        self.of_each.get(table).unwrap_or(&self.of_all)
    }
}

/// The arguments of a pull of several tables.
struct Arguments<'py> {
    /// A copy of the caller's keys by table. It becomes the result, because that is cheaper than to
    /// grow a new dict.
    by_table: Bound<'py, PyDict>,
    /// Empty, or with an item for each table.
    outs: Vec<Option<Any<'py>>>,
    options: Options,
    /// Empty, or with an item for each table.
    offsets: Vec<Option<Vec<usize>>>,
}

impl<'py> Arguments<'py> {
    fn new(
        keys: &Bound<'py, PyDict>,
        outs: Option<Vec<Option<Any<'py>>>>,
        options: Options,
        offsets: Option<Vec<Option<Any<'py>>>>,
    ) -> PyResult<Self> {
        let mut arguments = Self {
            by_table: keys.copy()?,
            outs: outs.unwrap_or_default(),
            options,
            offsets: Vec::new(),
        };
        if let Some(offsets) = offsets {
            let read = |(own, given): (_, Option<_>)| given.map(|g| read_offsets(&own, &g));
            let all = arguments.tables().zip(offsets).map(read);
            arguments.offsets = all.map(Option::transpose).collect::<PyResult<_>>()?;
        }
        Ok(arguments)
    }

    fn tables(&self) -> impl ExactSizeIterator<Item = Wanted<'_, 'py>> {
        let all = self.by_table.iter().enumerate();
        all.map(|(at, (target, keys))| Wanted {
            target,
            keys,
            out: self.outs.get(at).and_then(Option::as_ref),
            options: self.options.at(at),
            offsets: self.offsets.get(at).and_then(Option::as_deref),
        })
    }

    fn form(&self) -> Form {
        Form::ByTable(self.by_table.clone().unbind())
    }
}

/// Where the bags of a table begin. The client checks that they ascend.
fn read_offsets(wanted: &Wanted<'_, '_>, given: &Any<'_>) -> PyResult<Vec<usize>> {
    let (py, table) = (given.py(), &wanted.target);
    let refuse = |line: &dyn Fn() -> String| Err(errors::invalid(py, callbacks::run(py, line)));
    if wanted.out.is_some() {
        return refuse(&|| format!("out: the sums of {table:?} come in a new array: leave it out"));
    }
    let (mut offsets, mut shape) = (Vec::new(), Shape::NONE);
    match append_keys(given, &mut offsets, &mut shape) {
        Ok(()) if shape.sizes().len() == 1 => {}
        Err(error) if !errors::is_bad_argument(py, &error) => return Err(error),
        // An empty array has a dtype of floats by default.
        Err(_) if given.len().is_ok_and(|count| count == 0) => {}
        _ => return refuse(&|| format!("offsets: give {table:?} a list of where each bag begins")),
    }
    Ok(offsets.into_iter().map(|own| own as usize).collect())
}

/// Pulls from all tables, and returns their rows by table.
#[pyfunction]
pub fn pull_many<'py>(
    link: &Bound<'py, Link>,
    keys: &Bound<'py, PyDict>,
    outs: Option<Vec<Option<Any<'py>>>>,
    missing: Option<Policies>,
    deadline: Option<f64>,
    offsets: Option<Vec<Option<Any<'py>>>>,
) -> PyResult<Any<'py>> {
    let py = link.py();
    let options = Options::new(py, missing.as_ref(), deadline)?;
    let live = match deadline {
        Some(_) => link.get().live_at_once(py)?,
        None => link.get().live(py)?,
    };
    let admitted = ask(link, &live, Asked::ByTable(keys), &|at| options.at(at))?;
    let admitted = admitted.map_err(|own| own.raise(py))?;
    let arguments = Arguments::new(keys, outs, options, offsets)?;
    let pulled = pull_open(py, (link.get(), &live), &arguments);
    if !matches!(pulled, Ok(false)) {
        admitted.ended(live.own(py)?.gate(), pulled.is_err());
        return pulled.map(|_| arguments.by_table.into_any());
    }
    let job = begin(link, live, arguments.tables(), admitted, arguments.form())?;
    job.wait(py, None).inspect_err(|_| job.cancel())?;
    job.take(py)
}

/// [`gate::ask`] for the client of `live`.
#[inline(always)]
pub fn ask<'o>(
    link: &Bound<'_, Link>,
    live: &Arc<Live>,
    asked: Asked<'_, '_>,
    options: &dyn Fn(usize) -> &'o PullOptions,
) -> PyResult<Decision> {
    let gate = live.own(link.py())?.gate();
    gate::ask(link.get(), (live, gate), asked, options)
}

/// One table's pull on the caller's thread.
struct OpenPull<'a, 'py> {
    wanted: Wanted<'a, 'py>,
    opened: Arc<Opened>,
    keys: KeyRange,
    shape: Shape,
}

/// Pulls on this thread, and puts the rows into `arguments.by_table`. Returns `false` if a table
/// must be opened first, or anew.
fn pull_open(
    py: Python<'_>,
    (link, live): (&Link, &Arc<Live>),
    arguments: &Arguments<'_>,
) -> PyResult<bool> {
    let has_deadline = arguments.options.of_all.deadline.is_some();
    let is_name = |own: &Wanted<'_, '_>| own.target.is_instance_of::<PyString>();
    let is_outdated =
        |own: &Wanted<'_, '_>, error: &PyErr| is_name(own) && errors::is_bad_argument(py, error);
    let tables = arguments.tables();
    let mut keys = ManyKeys::for_tables(tables.len());
    let mut all = Vec::with_capacity(tables.len());
    for mut wanted in tables {
        let target = Target::of(&wanted.target)?;
        let opened = match (target.open(py, link, live)?, target) {
            (Some(opened), _) => opened,
            (None, Target::Handle(table)) if !has_deadline => table.opened(py)?,
            (None, _) => return Ok(false),
        };
        // A job may have to read them again.
        if let Some(list) = Keys::list_of_iterator(&wanted.keys)? {
            arguments.by_table.set_item(&wanted.target, &list)?;
            wanted.keys = list;
        }
        let mut shape = Shape::NONE;
        let keys = match keys.read(&wanted.keys, opened.key_type, &mut shape) {
            Err(error) if is_outdated(&wanted, &error) => return Ok(false),
            range => range?,
        };
        all.push(OpenPull {
            wanted,
            opened,
            keys,
            shape,
        });
    }
    let mut all_rows = Vec::with_capacity(all.len());
    for own in &all {
        let rows = match own.wanted.offsets {
            Some(offsets) => own.opened.rows.sums(py, offsets.len()),
            None => own.opened.rows.out_for(py, own.wanted.out, &own.shape),
        };
        match rows {
            Err(error) if is_outdated(&own.wanted, &error) => return Ok(false),
            rows => all_rows.push(rows?),
        }
    }
    if !arguments.outs.is_empty() {
        check_disjoint(py, all_rows.iter(), OVERLAP)?;
    }
    let mut lent = Vec::with_capacity(all.len());
    let mut has_steps = false;
    for (own, rows) in all.iter().zip(&mut all_rows) {
        let table = own.opened.table(py)?;
        let own_keys = keys.lend(&own.keys);
        let pull = if let Some(offsets) = own.wanted.offsets {
            TablePull::sums(
                table,
                own_keys,
                offsets,
                rows.floats_mut().unwrap_or_default(),
            )
        } else if own.opened.rows.is_stored(rows, own.keys.len()) {
            TablePull::new(table, own_keys, rows.bytes_mut())
        } else {
            TablePull::f32(table, own_keys, rows.floats_mut().unwrap_or_default())
        };
        let pull = pull.options(*own.wanted.options);
        has_steps |= pull.has_steps();
        lent.push(pull);
    }
    let client = live.own(py)?;
    let failed = detached(py, || {
        if has_steps {
            failures(client.pull_many(lent).into_iter())
        } else {
            failures(client.pull_many_into(lent, &mut Vec::new()))
        }
    })?;
    keys.give_back();
    if (failed.iter()).any(|(_, error)| matches!(error, ClientError::Interrupted)) {
        return Err(errors::of_client(py, None, &ClientError::Interrupted));
    }
    if (failed.iter()).any(|(at, error)| is_name(&all[*at].wanted) && may_be_outdated(error)) {
        return Ok(false);
    }
    let exception = |(at, error): &(usize, _)| all[*at].opened.origin().exception(py, error);
    raise_first(py, failed.iter().map(exception))?;
    for (OpenPull { wanted, .. }, rows) in all.iter().zip(&all_rows) {
        let rows = wanted.out.unwrap_or(rows.as_any());
        arguments.by_table.set_item(&wanted.target, rows)?;
    }
    Ok(true)
}

/// The errors among the results of a call, each with its position.
fn failures<T>(
    results: impl Iterator<Item = Result<T, impl Into<ClientError>>>,
) -> Vec<(usize, ClientError)> {
    let mut failed = Vec::new();
    for (at, result) in results.enumerate() {
        if let Err(error) = result {
            failed.push((at, error.into()));
        }
    }
    failed
}

/// Begins `pull_many` in the background.
#[pyfunction]
pub fn begin_pulls<'py>(
    link: &Bound<'py, Link>,
    keys: &Bound<'py, PyDict>,
    outs: Option<Vec<Option<Any<'py>>>>,
    missing: Option<Policies>,
    deadline: Option<f64>,
    offsets: Option<Vec<Option<Any<'py>>>>,
) -> PyResult<Job> {
    let options = Options::new(link.py(), missing.as_ref(), deadline)?;
    let live = link.get().live_at_once(link.py())?;
    let admitted = match ask(link, &live, Asked::ByTable(keys), &|at| options.at(at))? {
        Ok(admitted) => admitted,
        Err(refusal) => return Ok(Job::refused(refusal)),
    };
    let arguments = Arguments::new(keys, outs, options, offsets)?;
    begin(link, live, arguments.tables(), admitted, arguments.form())
}

/// What a job's result is.
#[derive(Debug)]
pub enum Form {
    /// This dict, with the rows of each of its tables as values.
    ByTable(Py<PyDict>),
    /// The rows of its one table, in a pair with their statuses if those are wanted.
    Alone { with_status: bool },
}

/// Begins a background pull.
pub fn begin<'a, 'py: 'a>(
    link: &Bound<'py, Link>,
    live: Arc<Live>,
    wanted: impl ExactSizeIterator<Item = Wanted<'a, 'py>>,
    admitted: Admitted,
    form: Form,
) -> PyResult<Job> {
    let py = link.py();
    let client = live.own(py)?.clone();
    let deadline = admitted.deadline.unwrap_or(client.config().deadline);
    let until = admitted.began + deadline;
    let left = until.saturating_duration_since(Instant::now());
    let mut pulls = Pulls {
        parts: Vec::with_capacity(wanted.len()),
        keys: ManyKeys::for_tables(wanted.len()),
        rows: Vec::new(),
        with_status: matches!(form, Form::Alone { with_status: true }),
        admitted: Some(admitted),
    };
    let mut receivers = Vec::with_capacity(wanted.len());
    let mut outs = Vec::new();
    let mut shared_bytes = 0;
    for own in wanted {
        let target = Target::of(&own.target)?;
        let options = PullOptions {
            deadline: Some(left),
            ..*own.options
        };
        let mut shape = Shape::NONE;
        // A handle keeps its table. Anything else is checked when the rows have come.
        let (opened, is_certain) = match (target.open(py, link.get(), &live)?, &target) {
            (Some(opened), Target::Handle(_)) => {
                let keys = pulls.keys.read(&own.keys, opened.key_type, &mut shape)?;
                let table = opened.shared_table(py)?;
                pulls.parts.push(Part::new(Some(table), keys, options));
                (Some(opened), true)
            }
            (found, _) => {
                let named = match found {
                    Some(opened) => Named::Open(opened),
                    None => link.get().names.get(py, &live, target.name(), left)?,
                };
                let opened = named.opened().cloned();
                let key_type = opened.as_ref().map_or(KeyType::U64, |own| own.key_type);
                let keys = pulls.keys.read_any(&own.keys, key_type, &mut shape)?;
                (pulls.parts).push(uncertain_part(py, &target, named, keys, options)?);
                (opened, false)
            }
        };
        if let (Some(offsets), Some(part)) = (own.offsets, pulls.parts.last_mut()) {
            part.offsets = Some(offsets.into());
            part.check();
        } else if let (Some(opened), Some(part)) = (&opened, pulls.parts.last_mut()) {
            if own.out.is_some() {
                match opened.rows.out_for(py, own.out, &shape) {
                    Err(error) if !is_certain && errors::is_bad_argument(py, &error) => {}
                    out => outs.push(out?),
                }
            }
            let bytes = part.keys.len() * opened.rows.row_bytes;
            if (is_certain || part.check()) && bytes <= COPIED_BYTES_MAX {
                part.rows = Rows::Shared(shared_bytes..shared_bytes + bytes);
                shared_bytes += bytes;
            }
        }
        drop(target);
        receivers.push(Receiver {
            is_certain,
            opened,
            shape,
            target: own.target.unbind(),
            out: own.out.map(|out| out.clone().unbind()),
        });
    }
    if outs.len() > 1 {
        check_disjoint(py, outs.iter(), OVERLAP)?;
    }
    let delivery = Delivery {
        link: link.clone().unbind(),
        live: Arc::clone(&live),
        receivers,
        deadline,
        form,
    };
    let key_count = pulls.keys.len();
    pulls.rows.resize(shared_bytes, 0);
    let event_loop = if shared_bytes <= LOOP_PULL_BYTES_MAX && pulls.is_plain() {
        LoopPulls::of_running_loop(py)?
    } else {
        None
    };
    let pull = async move {
        pulls.run(&client, until).await;
        pulls
    };
    Job::pull(py, &live, key_count, event_loop, pull, delivery)
}

/// The pull of a name, or of a handle that this process has not opened yet.
fn uncertain_part(
    py: Python<'_>,
    target: &Target<'_>,
    named: Named,
    keys: KeyRange,
    options: PullOptions,
) -> PyResult<Part> {
    let (max_staleness, id) = match target {
        Target::Handle(table) => (Some(table.bound), table.id()),
        Target::Name(_) => (None, None),
    };
    let (table, opening, is_own) = match (named, max_staleness) {
        (Named::Open(opened), Some(bound)) => {
            let table = opened.table(py)?.with_max_staleness(bound);
            (table.ok().map(Arc::new), None, false)
        }
        (Named::Open(opened), None) => (Some(opened.shared_table(py)?), None, false),
        (Named::Opening { table, is_own }, _) => (None, Some(table), is_own),
    };
    let mut part = Part::new(table, keys, options);
    part.lookup = Some(Box::new(Lookup {
        opening,
        unchecked: (!is_own).then(|| target.name().into()),
        max_staleness,
        id,
    }));
    Ok(part)
}

/// Turns the pulls of an ended job into its result.
#[derive(Debug)]
pub struct Delivery {
    link: Py<Link>,
    live: Arc<Live>,
    receivers: Vec<Receiver>,
    deadline: Duration,
    form: Form,
}

#[derive(Debug)]
struct Receiver {
    target: Py<PyAny>,
    /// The table as it was known when the call began.
    opened: Option<Arc<Opened>>,
    /// Whether `opened` is from an open handle, so that it cannot be another table by now.
    is_certain: bool,
    shape: Shape,
    out: Option<Py<PyAny>>,
}

impl Delivery {
    /// The name of the first table.
    pub fn table(&self, py: Python<'_>) -> String {
        let first = self.receivers.first();
        let target = first.and_then(|first| Target::of(first.target.bind(py)).ok());
        target.map_or_else(String::new, |target| target.name().into())
    }

    /// Shows the garbage collector the caller's objects.
    pub fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        let mut objects =
            (self.receivers.iter()).flat_map(|own| own.out.iter().chain([&own.target]));
        objects.try_for_each(|object| visit.call(object))?;
        match &self.form {
            Form::ByTable(by_table) => visit.call(by_table),
            Form::Alone { .. } => Ok(()),
        }
    }

    pub fn deliver<'py>(&self, py: Python<'py>, mut pulls: Pulls) -> PyResult<Any<'py>> {
        if let Some(call) = pulls.admitted.take() {
            let has_failed = |own: &Part| !matches!(own.outcome, Some(Ok(_)));
            call.ended(
                self.live.own(py)?.gate(),
                pulls.parts.iter().any(has_failed),
            );
        }
        let mut settled = self.settle_all(py, &pulls.parts)?.into_iter();
        let mut failed = Vec::new();
        let mut result = py.None().into_bound(py);
        for (own, part) in self.receivers.iter().zip(&mut pulls.parts) {
            let given = own.out.as_ref().map(|out| out.bind(py));
            let mut fill = |opened: &Opened| match (&mut part.rows, &part.offsets) {
                (Rows::Shared(range), _) => {
                    opened.rows_into(py, &pulls.rows[range.clone()], given, &own.shape)
                }
                (Rows::Own(rows), None) => opened.rows_of(py, take(rows), given, &own.shape),
                (Rows::Own(rows), Some(offsets)) => {
                    let shape = Shape::of_keys(py, &[offsets.len(), opened.rows.width])?;
                    Plain::over(&numpy::dtype::<f32>(py), &shape, take(rows))
                }
            };
            let filled = match (settled.next(), &own.opened) {
                (Some(opened), _) => opened.and_then(|opened| fill(&opened)),
                (None, Some(opened)) => fill(opened),
                (None, None) => unreachable!("a table that was not open has been settled"),
            };
            match (&self.form, filled, &part.outcome) {
                (Form::ByTable(by_table), Ok(rows), _) => {
                    (by_table.bind(py)).set_item(&own.target, given.unwrap_or(rows.as_any()))?;
                }
                (Form::ByTable(_), Err(error), _) => failed.push(error),
                (Form::Alone { with_status: true }, rows, Some(Ok(statuses))) => {
                    let rows = rows?.into_array();
                    result =
                        (rows, status_array(py, statuses, &own.shape)?).into_bound_py_any(py)?;
                }
                (Form::Alone { .. }, rows, _) => result = given.unwrap_or(rows?.as_any()).clone(),
            }
        }
        raise_first(py, failed.into_iter())?;
        match &self.form {
            Form::ByTable(by_table) => Ok(by_table.bind(py).clone().into_any()),
            Form::Alone { .. } => Ok(result),
        }
    }

    /// The table or the error of each part. Nothing, if all are open handles and have their rows.
    fn settle_all(&self, py: Python<'_>, parts: &[Part]) -> PyResult<Vec<PyResult<Arc<Opened>>>> {
        let all = self.receivers.iter().zip(parts);
        if (all.clone()).all(|(own, part)| own.is_certain && matches!(part.outcome, Some(Ok(_)))) {
            return Ok(Vec::new());
        }
        let settled = Vec::from_iter(all.map(|(own, part)| self.settle(py, own, part)));
        if (self.receivers.iter()).any(|own| own.out.is_some() && !own.is_certain) {
            let out = |(own, settled): (&Receiver, &PyResult<Arc<Opened>>)| {
                let (opened, out) = (settled.as_ref().ok()?, own.out.as_ref()?);
                Some(opened.rows.out_for(py, Some(out.bind(py)), &own.shape))
            };
            let outs = self.receivers.iter().zip(&settled).filter_map(out);
            check_disjoint(py, outs.collect::<PyResult<Vec<_>>>()?.iter(), OVERLAP)?;
        }
        Ok(settled)
    }

    /// Keeps the table that the job has opened. Returns the table, or the error of its pull.
    fn settle(&self, py: Python<'_>, receiver: &Receiver, part: &Part) -> PyResult<Arc<Opened>> {
        let target = Target::of(receiver.target.bind(py))?;
        let name = target.name();
        let names = &self.link.get().names;
        let Some(outcome) = &part.outcome else {
            let line = format!(
                "table '{name}' was not opened within {:?}: no answer yet from the catalogue at {}",
                self.deadline,
                self.link.get().about()
            );
            let error = errors::plain(py, "DeadlineError", line);
            error.value(py).setattr("table", name)?;
            return Err(error);
        };
        let is_gone = outcome.as_ref().is_err_and(|error| is_gone(error));
        if !receiver.is_certain && (is_gone || part.table.is_none()) {
            names.forget(name);
        }
        let Some(table) = part.table.as_deref() else {
            let error = outcome
                .as_ref()
                .expect_err("a pull without a table has failed");
            return Err(errors::of_lookup(py, self.live.own(py)?, Some(name), error));
        };
        let opened = match (&receiver.opened, &target) {
            (Some(opened), _) if receiver.is_certain || is_gone => Arc::clone(opened),
            // Without keys, no node has confirmed that the table still exists.
            (Some(opened), Target::Handle(_)) if part.keys.len() == 0 => Arc::clone(opened),
            (_, Target::Handle(handle)) => {
                handle.keep(py, Opened::of(py, Arc::clone(&self.live), table.clone())?)?
            }
            (Some(opened), _) if opened.id == table.id() => Arc::clone(opened),
            _ => {
                let opened = Opened::of(py, Arc::clone(&self.live), table.clone())?;
                if self.link.get().is_live(&self.live) {
                    names.keep(name, &opened);
                }
                opened
            }
        };
        if part.keys.key_type != opened.key_type && !is_gone {
            return Err(PyTypeError::new_err(match opened.key_type {
                KeyType::U64 => format!("a key is a string: table '{name}' has int keys"),
                KeyType::String => format!("a key is an int: table '{name}' has string ids"),
            }));
        }
        match outcome {
            Ok(_) => Ok(opened),
            Err(error) => Err(opened.origin().exception(py, error)),
        }
    }
}

/// Raises the first error, with the rest in its `others`.
pub fn raise_first(py: Python<'_>, mut errors: impl Iterator<Item = PyErr>) -> PyResult<()> {
    let Some(first) = errors.next() else {
        return Ok(());
    };
    let others = Vec::from_iter(errors.map(|error| error.into_value(py)));
    first.value(py).setattr("others", others)?;
    Err(first)
}

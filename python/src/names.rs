//! The tables that a client keeps open for calls that name them.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use mneme_client::{ClientError, blocking};
use mneme_host::sync::lock;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::errors;
use crate::fork::ProcessLocal;
use crate::jobs::spawner;
use crate::limits::NAMES_KEPT;
use crate::link::{Link, Live};
use crate::log::detached;
use crate::opened::Opened;
use crate::table::Table;

/// A table that a job is opening. All calls that name it wait for this job. It outlasts their
/// deadlines, so that a slow catalogue fails only the first calls.
pub type Opening = Shared<oneshot::Receiver<Result<blocking::Table, Arc<ClientError>>>>;

/// What a call names a table by.
#[derive(Debug)]
pub enum Target<'a> {
    Handle(&'a Table),
    Name(Cow<'a, str>),
}

impl<'a> Target<'a> {
    #[inline(always)]
    pub fn of(given: &'a Bound<'_, PyAny>) -> PyResult<Self> {
        match given.cast::<Table>() {
            Ok(table) => Ok(Self::Handle(table.get())),
            Err(_) => Self::name_of(given).map(Self::Name),
        }
    }

    fn name_of(given: &'a Bound<'_, PyAny>) -> PyResult<Cow<'a, str>> {
        let Ok(name) = given.cast::<PyString>() else {
            let key = given.repr()?;
            let line = format!("the dict's key {key} is not a table: give a Table or its name");
            return Err(PyTypeError::new_err(line));
        };
        name.to_cow()
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Handle(table) => table.name(),
            Self::Name(name) => name,
        }
    }

    /// The table, if `live` has it open.
    #[inline(always)]
    pub fn open(
        &self,
        py: Python<'_>,
        link: &Link,
        live: &Arc<Live>,
    ) -> PyResult<Option<Arc<Opened>>> {
        match self {
            Self::Handle(table) => table.check_link(py, link).map(|()| table.opened_by(live)),
            Self::Name(name) => Ok(link.names.open(live, name)),
        }
    }
}

/// Opens the tables of a push, and takes the time for that off `left`. One request asks whether
/// the names that are kept still mean the same tables. Without it, the other pushes of a call
/// could be applied although one of its tables is gone, or a push could go to a dropped table.
/// `are_current` says that such a request was made since the call began.
pub fn open_now(
    py: Python<'_>,
    link: &Link,
    targets: &[Target<'_>],
    are_current: bool,
    left: &mut Option<Duration>,
) -> PyResult<Vec<Arc<Opened>>> {
    let (began, all) = (Instant::now(), *left);
    let time = || all.map(|all| all.saturating_sub(began.elapsed()));
    let live = link.live_at_once(py)?;
    let kept = Vec::from_iter(targets.iter().map(|target| match target {
        Target::Name(name) => link.names.open(&live, name),
        Target::Handle(_) => None,
    }));
    let tables = kept.iter().flatten().map(|opened| opened.table(py));
    let tables = tables.collect::<PyResult<Vec<_>>>()?;
    let mut confirmed = vec![true; tables.len()].into_iter();
    if let Some(first) = kept.iter().flatten().next().filter(|_| !are_current) {
        let client = live.own(py)?;
        let answer = detached(py, || client.confirm_tables(&tables, time()))?;
        let failed = |error| errors::of_client(py, Some(&first.rows.table), &error);
        confirmed = answer.map_err(failed)?.into_iter();
    }
    let open = |(target, kept): (&Target<'_>, &Option<Arc<Opened>>)| match (target, kept) {
        (Target::Handle(table), _) => {
            table.check_link(py, link)?;
            table.opened_within(py, &mut time())
        }
        (Target::Name(_), Some(opened)) if confirmed.next() == Some(true) => Ok(Arc::clone(opened)),
        (Target::Name(name), _) => {
            link.names.forget(name);
            let opened = Opened::new(py, link, name, link.settings.max_staleness, time())?;
            link.names.keep(name, &opened);
            Ok(opened)
        }
    };
    let opened = targets.iter().zip(&kept).map(open).collect();
    *left = time();
    opened
}

/// What a name stands for.
#[derive(Debug, Clone)]
pub enum Named {
    /// An open table, which may have been dropped a moment ago.
    Open(Arc<Opened>),
    /// `is_own` is false if an earlier call began the opening: the table may not have existed then.
    Opening { table: Opening, is_own: bool },
}

impl Named {
    pub const fn opened(&self) -> Option<&Arc<Opened>> {
        match self {
            Self::Open(opened) => Some(opened),
            Self::Opening { .. } => None,
        }
    }
}

#[derive(Debug)]
enum Entry {
    Open(Arc<Opened>),
    Opening(ProcessLocal<Opening>),
}

/// The most recently used names. Locked only under the GIL, as `Link::live`.
#[derive(Debug, Default)]
pub struct Names(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// Each with the value of `uses` at its last use.
    by_name: HashMap<Arc<str>, (Entry, u64)>,
    uses: u64,
}

impl Names {
    /// The table of this name, if `live` has it open.
    pub fn open(&self, live: &Arc<Live>, name: &str) -> Option<Arc<Opened>> {
        let Entries { by_name, uses } = &mut *lock(&self.0);
        let (Entry::Open(opened), used) = by_name.get_mut(name)? else {
            return None;
        };
        *uses += 1;
        *used = *uses;
        (Arc::ptr_eq(&opened.live, live) && !opened.is_gone()).then(|| Arc::clone(opened))
    }

    /// Like [`Names::open`], but else begins to open the table. That may take `deadline` at least.
    pub fn get(
        &self,
        py: Python<'_>,
        live: &Arc<Live>,
        name: &str,
        deadline: Duration,
    ) -> PyResult<Named> {
        if let Some(opened) = self.open(live, name) {
            return Ok(Named::Open(opened));
        }
        let earlier = match lock(&self.0).by_name.get(name) {
            Some((Entry::Opening(table), _)) => table.get().cloned(),
            _ => None,
        };
        match earlier.map(|table| (table.clone().now_or_never(), table)) {
            Some((Some(Ok(Ok(table))), _)) if !table.is_gone() => {
                let opened = Opened::of(py, Arc::clone(live), table)?;
                self.keep(name, &opened);
                return Ok(Named::Open(opened));
            }
            Some((None, table)) => {
                let is_own = false;
                return Ok(Named::Opening { table, is_own });
            }
            _ => {}
        }
        let client = live.own(py)?.clone();
        let config = client.config();
        let deadline = deadline.max(config.deadline).max(config.connect_timeout);
        let (sender, table) = oneshot::channel();
        let (table, own_name) = (table.shared(), name.to_owned());
        let open = async move {
            let opened = client.open_in_job(&own_name, Some(deadline)).await;
            drop(sender.send(opened.map_err(Arc::new)));
        };
        spawner(py, live, Some(0))?(open.boxed());
        self.insert(name, Entry::Opening(ProcessLocal::new(table.clone())));
        let is_own = true;
        Ok(Named::Opening { table, is_own })
    }

    pub fn keep(&self, name: &str, opened: &Arc<Opened>) {
        self.insert(name, Entry::Open(Arc::clone(opened)));
    }

    pub fn forget(&self, name: &str) {
        let forgotten = lock(&self.0).by_name.remove(name);
        drop(forgotten);
    }

    pub fn clear(&self) {
        let all = std::mem::take(&mut *lock(&self.0));
        drop(all);
    }

    /// Entries are dropped after the lock, because that may run Python code.
    fn insert(&self, name: &str, entry: Entry) {
        let mut entries = lock(&self.0);
        let Entries { by_name, uses } = &mut *entries;
        *uses += 1;
        let is_gone = |_: &_, (entry, _): &mut _| matches!(entry, Entry::Open(o) if o.is_gone());
        let mut dropped = Vec::from_iter(by_name.extract_if(is_gone).map(|(_, entry)| entry));
        dropped.extend(by_name.insert(name.into(), (entry, *uses)));
        if by_name.len() > NAMES_KEPT {
            let oldest = by_name.iter().min_by_key(|(_, (_, used))| *used);
            let oldest = oldest.map(|(name, _)| Arc::clone(name));
            dropped.extend(oldest.and_then(|name| by_name.remove(&name)));
        }
        drop(entries);
        drop(dropped);
    }
}

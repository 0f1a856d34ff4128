//! One client of a cluster: its configuration, and the links that this process has made with it.

use std::ffi::OsString;
use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_admin::limits::LONG_STEP_DEADLINE;
use mneme_admin::reports::{Description, Recovery, Scrub, Status, TableLine, Verification};
use mneme_client::{CONFIG_VARIABLE, ClientError, ClientSettings, Level, TENANT_DEFAULT, blocking};
use mneme_host::sync::lock;
use mneme_proto::status::TableSummary;
use mneme_proto::tenant::listed_name;
use numpy::PyUntypedArray;
use pyo3::prelude::*;
use serde::Serialize;

use crate::errors::{self, SIGNALS};
use crate::files::parsed;
use crate::fork::ProcessLocal;
use crate::log::detached;
use crate::names::Names;
use crate::registered::Registration;
use crate::spec::Wanted;
use crate::table::deadline_of;

/// A client of a cluster.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Link {
    pub settings: ClientSettings,
    /// Locked only while the GIL is held, and never across its release, so a fork finds it
    /// unlocked.
    live: Mutex<Connection>,
    pub names: Names,
}

/// The state of a client's connection.
#[derive(Debug, Clone)]
enum Connection {
    /// The first call connects, so that unpickling a client cannot fail.
    Later,
    Made(Arc<Live>),
    Closed,
}

/// A connected client, bound to the process that connected it.
pub type Live = ProcessLocal<blocking::Client>;

impl Link {
    /// Returns the connected client. It connects on first use, and again in a forked child.
    ///
    /// # Errors
    /// The client is closed, or connecting fails.
    pub fn live(&self, py: Python<'_>) -> PyResult<Arc<Live>> {
        self.live_by(py, blocking::Client::connect_with_settings)
    }

    /// Like [`Link::live`], but leaves the wait for the catalogue to the first request.
    pub fn live_at_once(&self, py: Python<'_>) -> PyResult<Arc<Live>> {
        self.live_by(py, blocking::Client::unconnected)
    }

    fn live_by(&self, py: Python<'_>, make: Connect) -> PyResult<Arc<Live>> {
        let connection = lock(&self.live).clone();
        match connection {
            Connection::Made(live) if live.get().is_some() => return Ok(live),
            Connection::Closed => {
                return Err(errors::plain(py, "MnemeError", "the client is closed"));
            }
            Connection::Made(_) | Connection::Later => (),
        }
        mneme_client::log_queue::install();
        let connected = detached(py, || make(self.settings.clone()))?;
        let client = connected.map_err(|error| errors::of_client(py, None, &error))?;
        let made = Arc::new(ProcessLocal::new(client));
        let mut connection = lock(&self.live);
        match &*connection {
            // Another thread has connected meanwhile.
            Connection::Made(theirs) if theirs.get().is_some() => Ok(theirs.clone()),
            Connection::Closed => {
                drop(connection);
                self.live(py)
            }
            _ => {
                *connection = Connection::Made(made.clone());
                Ok(made)
            }
        }
    }

    /// Whether `live` is still this client's current connection.
    pub fn is_live(&self, live: &Arc<Live>) -> bool {
        let own = matches!(&*lock(&self.live), Connection::Made(own) if Arc::ptr_eq(own, live));
        own && live.get().is_some()
    }

    /// Makes a call of the client without the GIL.
    pub(crate) fn call<T: Send>(
        &self,
        py: Python<'_>,
        table: Option<&str>,
        call: impl FnOnce(&blocking::Client) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let live = self.live(py)?;
        let client = live.own(py)?;
        let done = detached(py, || call(client))?;
        done.map_err(|error| errors::of_lookup(py, client, table, &error))
    }

    /// Like [`Link::call`], for a call of the table with this name.
    pub(crate) fn call_table<T: Send>(
        &self,
        py: Python<'_>,
        name: &str,
        call: impl FnOnce(&blocking::Table) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        self.call(py, Some(name), |client| call(&client.table(name)?))
    }
}

type Connect = fn(ClientSettings) -> Result<blocking::Client, ClientError>;

/// The deadline of a step that may take long: the caller's, or else [`LONG_STEP_DEADLINE`].
fn long_deadline(py: Python<'_>, seconds: Option<f64>) -> PyResult<Option<Duration>> {
    Ok(deadline_of(py, seconds)?.or(Some(LONG_STEP_DEADLINE)))
}

/// A report as the command line prints it with `--json`.
pub fn json<T: Serialize>(report: &T) -> Result<String, ClientError> {
    serde_json::to_string(report).map_err(|error| ClientError::Unexpected {
        from: "the report".into(),
        what: error.to_string(),
    })
}

#[pymethods]
impl Link {
    /// `config` is the text of a client's TOML file. Connects now, or with the first call.
    #[new]
    fn new(py: Python<'_>, config: &str, now: bool) -> PyResult<Self> {
        let read = ClientSettings::from_toml(config);
        let mut settings = read.map_err(|error| errors::plain(py, "ConfigError", error))?;
        settings.config.interrupt = Some(SIGNALS);
        settings.full_names = true;
        let link = Self {
            settings,
            live: Mutex::new(Connection::Later),
            names: Names::default(),
        };
        if now {
            link.live(py)?;
        }
        Ok(link)
    }

    /// The configuration as TOML, from which another process can create the same client.
    fn config(&self, py: Python<'_>) -> PyResult<String> {
        let text = self.settings.to_toml();
        text.map_err(|error| errors::plain(py, "ConfigError", error))
    }

    /// The deadline of a call in seconds: the checked one that is `given`, or the client's. Raises
    /// if the client is closed.
    fn deadline(&self, py: Python<'_>, given: Option<f64>) -> PyResult<f64> {
        self.live_at_once(py)?;
        let deadline = deadline_of(py, given)?.unwrap_or(self.settings.config.deadline);
        Ok(deadline.as_secs_f64())
    }

    /// A human-readable description of the cluster that this client connects to.
    pub fn about(&self) -> String {
        let config = &self.settings.config;
        let members = config.catalogue.iter().map(ToString::to_string);
        let mut about = members.collect::<Vec<_>>().join(", ");
        if config.tenant != TENANT_DEFAULT {
            about += &format!(", tenant '{}'", config.tenant);
        }
        if matches!(*lock(&self.live), Connection::Closed) {
            about += ", closed";
        }
        about
    }

    /// Closes the links, if this process made them, and tells the peers.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let connection = std::mem::replace(&mut *lock(&self.live), Connection::Closed);
        self.names.clear();
        if let Connection::Made(live) = connection
            && let Some(client) = live.get()
        {
            detached(py, || client.clone().close())?;
        }
        Ok(())
    }

    fn create_table(
        &self,
        py: Python<'_>,
        wanted: &str,
        flags: [bool; 5],
        copies: (u32, u32, Option<u32>),
        expected_rows: Option<u64>,
        exist_ok: bool,
    ) -> PyResult<()> {
        let wanted = Wanted::from_json(wanted);
        let rounding = wanted.as_ref().ok().and_then(|own| own.rounding);
        let wanted = wanted.and_then(Wanted::into_spec);
        let (spec, retention) =
            wanted.map_err(|error| errors::of_client(py, None, &error.into()))?;
        let name = spec.name.clone();
        self.call(py, Some(&name), |client| {
            let [protect, protect_from_drop, signed_keys, padded, restoring] = flags;
            let (replicas, min_replicas, nodes) = copies;
            let options = mneme_client::CreateOptions::default()
                .protected(protect)
                .protected_from_drop(protect_from_drop)
                .signed_keys(signed_keys)
                .padded(padded)
                .restoring(restoring)
                .replicas(replicas)
                .min_replicas(min_replicas)
                .nodes(nodes)
                .expected_rows(expected_rows)
                .exist_ok(exist_ok)
                .rounding(rounding)
                .retention(retention);
            client.create_table_with(spec, options).map(drop)
        })
    }

    fn drop_table(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        let dropped = self.call(py, Some(name), |client| client.drop_table(name));
        self.names.forget(name);
        dropped
    }

    fn reset_table(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        self.call(py, Some(name), |client| client.reset_table(name).map(drop))
    }

    fn seal_table(&self, py: Python<'_>, name: &str, deadline: Option<f64>) -> PyResult<u64> {
        let deadline = long_deadline(py, deadline)?;
        self.call_table(py, name, |table| Ok(table.seal(deadline)?.0))
    }

    /// Returns the version's number, and warnings.
    fn publish_table(
        &self,
        py: Python<'_>,
        name: &str,
        min_rows: u64,
        force: bool,
        if_version: Option<u64>,
        deadline: Option<f64>,
    ) -> PyResult<(u64, Vec<String>)> {
        let deadline = long_deadline(py, deadline)?;
        let checks = mneme_client::VersionChecks::default().min_rows(min_rows);
        let report = self.call_table(py, name, |table| {
            table.publish_with(if_version, checks.force(force), deadline)
        })?;
        Ok((report.generation.0, report.warnings))
    }

    /// Returns the number of the version that is published now, or 0 for the mutable table.
    fn rollback_table(
        &self,
        py: Python<'_>,
        name: &str,
        to_mutable: bool,
        deadline: Option<f64>,
    ) -> PyResult<u64> {
        let deadline = long_deadline(py, deadline)?;
        if to_mutable {
            self.call_table(py, name, |table| table.rollback_to_mutable(deadline))?;
            return Ok(0);
        }
        self.call_table(py, name, |table| Ok(table.rollback(deadline)?.0))
    }

    fn release(
        &self,
        py: Python<'_>,
        name: &str,
        mutable: bool,
        previous: bool,
        staged: bool,
    ) -> PyResult<()> {
        self.call_table(py, name, |table| {
            mutable.then(|| table.release_mutable()).transpose()?;
            previous.then(|| table.release_previous()).transpose()?;
            staged.then(|| table.release_staged()).transpose().map(drop)
        })
    }

    /// As `mneme table recover --json`.
    fn recover_table(
        &self,
        py: Python<'_>,
        name: &str,
        accept_loss: bool,
        deadline: Option<f64>,
    ) -> PyResult<String> {
        let deadline = long_deadline(py, deadline)?;
        self.call_table(py, name, |table| {
            json(&Recovery::run(table, accept_loss, deadline)?)
        })
    }

    /// As `mneme table verify --json`.
    fn verify_table(&self, py: Python<'_>, name: &str, deadline: Option<f64>) -> PyResult<String> {
        let deadline = long_deadline(py, deadline)?;
        self.call_table(py, name, |table| json(&Verification::run(table, deadline)?))
    }

    /// As `mneme table scrub --json`.
    fn scrub_table(&self, py: Python<'_>, name: &str, deadline: Option<f64>) -> PyResult<String> {
        let deadline = deadline_of(py, deadline)?;
        self.call_table(py, name, |table| json(&Scrub::run(table, deadline)?))
    }

    fn set_table(
        &self,
        py: Python<'_>,
        name: &str,
        options: Vec<(String, String)>,
    ) -> PyResult<Vec<String>> {
        self.call(py, Some(name), |client| {
            Ok(client.set_table_with_report(name, &options)?.unreached)
        })
    }

    fn grant(
        &self,
        py: Python<'_>,
        name: &str,
        principal: &str,
        level: Option<&str>,
    ) -> PyResult<Vec<String>> {
        let level = parsed::<Level>(py, "", level)?;
        self.call(py, Some(name), |client| {
            Ok(client.grant_with_report(name, principal, level)?.unreached)
        })
    }

    fn register(&self, array: &Bound<'_, PyUntypedArray>) -> PyResult<Registration> {
        let client = self.call(array.py(), None, |client| Ok(client.clone()))?;
        Registration::new(&client, array)
    }

    fn register_device(
        &self,
        owner: &Bound<'_, PyAny>,
        range: (usize, usize),
        dma_buf: Option<(i32, usize)>,
    ) -> PyResult<Registration> {
        let client = self.call(owner.py(), None, |client| Ok(client.clone()))?;
        Registration::on_device(&client, owner, range, dma_buf)
    }

    fn rdma_stats(&self, py: Python<'_>) -> PyResult<String> {
        self.call(py, None, |client| json(&client.rdma_stats()))
    }

    /// A forked child that has not connected yet does not wait for the catalogue here.
    fn stats(&self, py: Python<'_>) -> PyResult<String> {
        self.live_at_once(py)?;
        self.call(py, None, |client| json(&client.stats()))
    }

    /// Counts the resets of open tables. It does no I/O.
    fn resets_heard(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.live(py)?.own(py)?.resets_heard())
    }

    /// The tables of `stats` that no longer exist. It asks the catalogue unless all are open.
    fn dropped_tables(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.call(py, None, |client| {
            let mut closed = client.stats().tables;
            closed.retain(|_, table| !table.is_open);
            if !closed.is_empty() {
                for TableSummary { spec, .. } in client.list_tables()? {
                    let tenant = &client.config().tenant;
                    closed.remove(&listed_name(&spec.tenant, &spec.name, tenant));
                }
            }
            Ok(closed.into_keys().collect())
        })
    }

    fn cache_stats(&self, py: Python<'_>) -> PyResult<String> {
        self.call(py, None, |client| json(&client.cache_stats()))
    }

    /// As `mneme table list --json`: the list alone.
    fn list_tables(&self, py: Python<'_>) -> PyResult<String> {
        self.call(py, None, |client| json(&TableLine::all(client)?))
    }

    /// The warnings about loaded rows that the table removes. The caller passes the number of rows
    /// that it had evicted before the load.
    fn removal_warnings(&self, py: Python<'_>, name: &str, evicted: u64) -> PyResult<Vec<String>> {
        let removals = mneme_admin::Removals::after(evicted);
        self.call_table(py, name, |table| Ok(removals.warnings(table)))
    }

    /// As `mneme status --json`.
    fn status(&self, py: Python<'_>) -> PyResult<String> {
        self.call(py, None, |client| json(&Status::of(client)?))
    }

    /// As `mneme table describe --json`.
    fn describe(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        self.call(py, Some(name), |client| {
            json(&Description::of(client, &client.table(name)?)?)
        })
    }
}

/// An error text for `changes` that set only one of `catalogue` and `identity`.
fn left_out(changes: &toml::Table) -> Option<&'static str> {
    let has = |key| changes.contains_key(key);
    match (has("catalogue"), has("identity")) {
        (true, false) => Some(
            "identity is missing: the directory with ca.pem, cert.pem and key.pem of this client",
        ),
        (false, true) => Some("catalogue is missing: a list of its members, each HOST:PORT"),
        _ => None,
    }
}

/// Builds a client's configuration as TOML text. It reads `file`, or else the file that `mneme`
/// would find, and overrides its keys with those of the TOML text `changes`. It looks for no file
/// if `changes` has both `catalogue` and `identity`.
#[pyfunction]
pub fn configuration(py: Python<'_>, file: Option<OsString>, changes: &str) -> PyResult<String> {
    let wrong = |error: String| errors::plain(py, "ConfigError", error);
    let parse = |text: &str| toml::Table::from_str(text).map_err(|e| wrong(e.to_string()));
    let changes = parse(changes)?;
    let whole = changes.contains_key("catalogue") && changes.contains_key("identity");
    let mut keys = toml::Table::new();
    if file.is_some() || !whole {
        let found = mneme_cli::client_settings(file.as_deref().map(Path::new));
        let found = found.map_err(|error| {
            let is_named = file.is_some() || std::env::var_os(CONFIG_VARIABLE).is_some();
            let left_out = left_out(&changes).filter(|_| !is_named);
            wrong(left_out.map_or_else(|| format!("{error:#}"), str::to_owned))
        })?;
        keys = parse(&found.to_toml().map_err(|error| wrong(error.to_string()))?)?;
    }
    keys.extend(changes);
    let made = ClientSettings::from_toml(&keys.to_string());
    let mut made = made.map_err(|error| wrong(error.to_string().replace('\n', " ")))?;
    made.config.identity = std::path::absolute(&made.config.identity)?;
    made.to_toml().map_err(|error| wrong(error.to_string()))
}

//! Imports, exports and publishes rows as the command line does.

use std::fmt::Display;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;

use mneme_admin::{
    AdminError, Definition, EngramExport, EngramImport, Export, ExportError, Import, Meaning,
    Publish, RowKeys,
};
use mneme_client::blocking::Client;
use mneme_client::{Dtype, KeyType};
use mneme_files::FileError;
use mneme_proto::engram::EngramSpec;
use mneme_proto::schema::{Optimizer, TierChoice};
use numpy::PyReadonlyArray1;
use pyo3::prelude::*;
use serde::Deserialize;

use crate::errors::{self, OnProgress};
use crate::link::Link;
use crate::log::detached;
use crate::table::deadline_of;

/// The options that every source of a version has: see `mneme.files.version_options`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct VersionOptions {
    pub cast: Option<String>,
    pub quantize: Option<String>,
    pub shards: Option<NonZeroU32>,
    pub min_rows: u64,
    pub force: bool,
    pub if_version: Option<u64>,
    pub no_publish: bool,
    pub replace_previous: bool,
}

/// Sets [`VersionOptions`] in a builder of `mneme_admin`. The caller imports [`parsed`].
macro_rules! with_version {
    ($py:expr, $builder:expr, $options:expr) => {{
        use mneme_client::{Dtype, Quantization};
        let options = &$options;
        $builder
            .cast(parsed::<Dtype>($py, "cast: ", options.cast.as_ref())?)
            .quantize(parsed::<Quantization>($py, "", options.quantize.as_ref())?)
            .shards(options.shards)
            .min_rows(options.min_rows)
            .force(options.force)
            .if_version(options.if_version)
            .no_publish(options.no_publish)
            .replace_previous(options.replace_previous)
    }};
}

pub(crate) use with_version;

/// Parses an option's word, if it is given. `prefix` begins the message of the `InvalidError`.
pub fn parsed<T: FromStr<Err: Display>>(
    py: Python<'_>,
    prefix: &str,
    word: Option<impl AsRef<str>>,
) -> PyResult<Option<T>> {
    let parsed = word.map(|word| word.as_ref().parse()).transpose();
    parsed.map_err(|error| errors::invalid(py, format!("{prefix}{error}")))
}

/// Keys of either type.
#[derive(Debug, FromPyObject)]
pub enum Keys<'py> {
    Integers(PyReadonlyArray1<'py, u64>),
    Strings(Vec<String>),
}

impl From<Keys<'_>> for RowKeys {
    fn from(keys: Keys<'_>) -> Self {
        match keys {
            Keys::Integers(keys) => keys.as_array().to_vec().into(),
            Keys::Strings(ids) => Self::of_strings(ids),
        }
    }
}

/// The options of `mneme import`, under the same names.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct Options {
    tensor: Option<String>,
    keys: Option<PathBuf>,
    no_keys: bool,
    dtype: Option<String>,
    key_type: Option<String>,
    state: bool,
    create: bool,
    replicas: Option<u32>,
    min_replicas: Option<u32>,
    nodes: Option<u32>,
    seal: bool,
    merge: bool,
    version: VersionOptions,
    on_duplicate: String,
    values: Vec<String>,
    skip_bad_rows: bool,
    replace: bool,
    dry_run: bool,
    delta: bool,
    #[pyo3(item("match"))]
    pattern: Option<String>,
    prefix: Option<String>,
    padded: bool,
    tier: Option<String>,
    deadline: Option<f64>,
}

/// Brings the rows of a file into a table. Returns what `mneme import --json` prints.
#[pyfunction]
pub fn import_file(
    py: Python<'_>,
    link: &Link,
    name: String,
    path: PathBuf,
    options: Options,
    deleted: Keys<'_>,
) -> PyResult<String> {
    let deadline = deadline_of(py, options.deadline)?;
    let import = with_version!(py, Import::new(&name, path), options.version);
    let invalid = |line: String| errors::invalid(py, line);
    let key_type = options.key_type.map(|word| word.parse::<KeyType>());
    let key_type = key_type.transpose();
    let import = import
        .delete_keys(deleted)
        .deadline(deadline)
        .tier(parsed::<TierChoice>(py, "", options.tier)?)
        .tensor(options.tensor)
        .keys(options.keys)
        .no_keys(options.no_keys)
        .dtype(parsed::<Dtype>(py, "", options.dtype)?)
        .key_type(key_type.map_err(|error| invalid(format!("key_type: {}", error.why)))?)
        .values(options.values)
        .skip_bad_rows(options.skip_bad_rows)
        .replace(options.replace)
        .dry_run(options.dry_run)
        .delta(options.delta)
        .matching(options.pattern)
        .prefix(options.prefix)
        .padded(options.padded)
        .state(options.state)
        .create(options.create)
        .replicas(options.replicas)
        .min_replicas(options.min_replicas)
        .nodes(options.nodes)
        .seal(options.seal)
        .merge(options.merge)
        .on_duplicate(options.on_duplicate.parse().map_err(invalid)?);
    report_import(py, link, &name, |client, check| {
        import.check_with(client, check)?.store(check)
    })
}

/// The options of `mneme table erase`, under the same names.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct EraseOptions {
    hash_ids: bool,
    dry_run: bool,
    release_mutable: bool,
    release_previous: bool,
    only_named: bool,
}

/// Erases rows. Returns what `mneme table erase --json` prints.
#[pyfunction]
pub fn erase(
    py: Python<'_>,
    link: &Link,
    tables: Vec<String>,
    keys: Keys<'_>,
    options: EraseOptions,
    deadline: Option<f64>,
) -> PyResult<String> {
    let erase = mneme_admin::Erase::new(&tables)
        .keys(keys)
        .hash_ids(options.hash_ids)
        .dry_run(options.dry_run)
        .release_mutable(options.release_mutable)
        .release_previous(options.release_previous)
        .only_named(options.only_named)
        .deadline(deadline_of(py, deadline)?);
    let first = tables.first().map_or("", String::as_str);
    report_import(py, link, first, |client, check| {
        erase.run_with(client, check)
    })
}

/// The options of `mneme engram import`, as JSON.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct EngramOptions {
    tensor: Vec<String>,
    scale: Vec<String>,
    one_plane: bool,
    numbers: Option<EngramSpec>,
    raw_index: bool,
    create: bool,
    optimizer: Option<(String, Vec<(String, String)>)>,
    tier: Option<String>,
    replicas: Option<u32>,
    min_replicas: Option<u32>,
    nodes: Option<u32>,
}

/// Brings a model's Engram rows into a table. Returns what `mneme engram import --json` prints.
#[pyfunction]
pub fn import_engram(
    py: Python<'_>,
    link: &Link,
    name: &str,
    path: PathBuf,
    options: &str,
    version: VersionOptions,
    deadline: Option<f64>,
) -> PyResult<String> {
    let options: EngramOptions = from_json(py, options)?;
    let optimizer = |(word, own): (String, Vec<_>)| Optimizer::from_options(&word, &own);
    let optimizer = options.optimizer.map(optimizer).transpose();
    let import = EngramImport::new(name, path)
        .tensors(options.tensor)
        .scales(options.scale)
        .one_plane(options.one_plane)
        .numbers(options.numbers)
        .raw_index(options.raw_index)
        .create(options.create)
        .optimizer(optimizer.map_err(|error| errors::invalid(py, error))?)
        .tier(parsed::<TierChoice>(py, "", options.tier)?)
        .replicas(options.replicas)
        .min_replicas(options.min_replicas)
        .nodes(options.nodes)
        .deadline(deadline_of(py, deadline)?);
    let import = with_version!(py, import, version);
    report_import(py, link, name, |client, check| {
        import.run_with(client, check)
    })
}

/// Writes an Engram table into a checkpoint. Returns what `mneme engram export --json` prints.
#[pyfunction]
pub fn export_engram(
    py: Python<'_>,
    link: &Link,
    name: &str,
    folder: PathBuf,
    model: Option<PathBuf>,
    deadline: Option<f64>,
) -> PyResult<String> {
    let export = EngramExport::new(folder)
        .model(model)
        .deadline(deadline_of(py, deadline)?);
    let report = link.call_table(py, name, |table| Ok(export.run(table)))?;
    json(py, &report.map_err(|error| export_error(py, name, &error))?)
}

/// Writes the rows of a table to a file. Returns what `mneme export --json` prints.
#[pyfunction]
#[allow(clippy::too_many_arguments)] // named ones, in Python
pub fn export_file(
    py: Python<'_>,
    link: &Link,
    name: &str,
    path: PathBuf,
    state: bool,
    min_count: u32,
    raw: bool,
    partial: bool,
    cast: Option<String>,
    deadline: Option<f64>,
) -> PyResult<String> {
    let cast = parsed::<Dtype>(py, "cast: ", cast)?;
    let deadline = deadline_of(py, deadline)?;
    let live = link.live(py)?;
    let client = live.own(py)?;
    let exported = detached(py, || {
        let table = client.table(name)?;
        Export::new(path)
            .state(state)
            .min_count(min_count)
            .raw(raw)
            .partial(partial)
            .cast(cast)
            .deadline(deadline)
            .run(&table)
    })?;
    let report = exported.map_err(|error| export_error(py, name, &error))?;
    json(py, &report)
}

/// The options of `mneme table publish --from`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct PublishOptions {
    through: Option<String>,
    tier: Option<String>,
    nodes: Option<u32>,
    version: VersionOptions,
    deadline: Option<f64>,
}

/// Publishes a version of each table from its source, all or none. Returns the reports as JSON.
#[pyfunction]
pub fn publish_from(
    py: Python<'_>,
    link: &Link,
    sources: Vec<(String, String)>,
    options: PublishOptions,
) -> PyResult<String> {
    let publish = |(name, source): &(String, String)| {
        let publish = with_version!(py, Publish::new(name, source), options.version);
        Ok(publish
            .through(options.through.clone())
            .nodes(options.nodes)
            .tier(parsed::<TierChoice>(py, "", options.tier.as_ref())?)
            .deadline(deadline_of(py, options.deadline)?))
    };
    let all: Vec<_> = sources.iter().map(publish).collect::<PyResult<_>>()?;
    let name = sources.first().map_or("", |(name, _)| name);
    report_import(py, link, name, |client, check| {
        Publish::run_all(&all, client, check)
    })
}

/// The JSON by which a data frame describes its table.
#[pyfunction]
pub fn definition(py: Python<'_>, link: &Link, name: &str) -> PyResult<String> {
    let map = link.call_table(py, name, |table| Ok(table.map()))?;
    json(py, &Definition::for_frames(&map))
}

/// Has a table record that its ids are signed, and the names of its columns. Returns a warning.
#[pyfunction]
pub fn record_meaning(
    py: Python<'_>,
    link: &Link,
    name: &str,
    signed_keys: bool,
    columns: Vec<String>,
) -> PyResult<Option<String>> {
    let meaning = Meaning {
        signed_keys,
        columns,
    };
    link.call(py, Some(name), |client| {
        Ok(meaning.record(client, &client.table(name)?))
    })
}

pub fn json(py: Python<'_>, report: &impl serde::Serialize) -> PyResult<String> {
    serde_json::to_string(report).map_err(|error| errors::invalid(py, error))
}

pub fn from_json<T: serde::de::DeserializeOwned>(py: Python<'_>, text: &str) -> PyResult<T> {
    serde_json::from_str(text).map_err(|error| errors::invalid(py, error))
}

/// The message of an error, with terminal control characters escaped.
pub fn line(error: &impl ToString) -> String {
    mneme_admin::text::plain(&error.to_string()).into_owned()
}

/// Runs an import into `table` without the GIL, and returns its report as JSON. A signal stops it.
pub fn report_import<T: serde::Serialize + Send>(
    py: Python<'_>,
    link: &Link,
    table: &str,
    run: impl FnOnce(&Client, OnProgress<'_>) -> Result<T, AdminError> + Send,
) -> PyResult<String> {
    let report = link.call(py, None, |client| {
        Ok(errors::interruptible(|check| run(client, check)))
    })??;
    json(py, &report.map_err(|error| import_error(py, table, error))?)
}

pub fn import_error(py: Python<'_>, table: &str, error: AdminError) -> PyErr {
    let line = line(&error);
    match error {
        AdminError::Client { cause, .. } => errors::with_message(py, Some(table), &cause, line),
        AdminError::Refused(refused) => {
            errors::with_message(py, Some(table), &refused.refusal.into(), line)
        }
        AdminError::Staging(_) => errors::plain(py, "SnapshotError", line),
        AdminError::File(FileError::Io { .. }) => errors::plain(py, "FileError", line),
        _ => errors::invalid(py, line),
    }
}

fn export_error(py: Python<'_>, table: &str, error: &ExportError) -> PyErr {
    match error {
        ExportError::Client(cause) => errors::with_message(py, Some(table), cause, line(error)),
        ExportError::File(FileError::Io { .. }) => errors::plain(py, "FileError", line(error)),
        _ => errors::invalid(py, line(error)),
    }
}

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
    pub if_version: Option<u64>,
    pub no_publish: bool,
    pub replace_previous: bool,
}

/// Sets [`VersionOptions`] in a builder of `mneme_admin`.
macro_rules! with_version {
    ($py:expr, $builder:expr, $options:expr) => {{
        let options = &$options;
        $builder
            .cast(crate::files::parsed::<mneme_client::Dtype>(
                $py,
                "cast: ",
                options.cast.as_deref(),
            )?)
            .quantize(crate::files::parsed::<mneme_client::Quantization>(
                $py,
                "",
                options.quantize.as_deref(),
            )?)
            .shards(options.shards)
            .min_rows(options.min_rows)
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
    word: Option<&str>,
) -> PyResult<Option<T>> {
    let parsed = word.map(str::parse).transpose();
    parsed.map_err(|error| errors::plain(py, "InvalidError", format!("{prefix}{error}")))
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
    let import = options.add_to(import.delete_keys(deleted).deadline(deadline));
    let import = import.map_err(|line| errors::plain(py, "InvalidError", line))?;
    report_import(py, link, &name, |client, check| {
        import.check_with(client, check)?.store(check)
    })
}

/// Erases rows. Returns what `mneme table erase --json` prints.
#[pyfunction]
pub fn erase(
    py: Python<'_>,
    link: &Link,
    tables: Vec<String>,
    keys_and_hash_ids: (Keys<'_>, bool),
    dry_run: bool,
    release_mutable: bool,
    deadline: Option<f64>,
) -> PyResult<String> {
    let (keys, hash_ids) = keys_and_hash_ids;
    let erase = mneme_admin::Erase::new(&tables)
        .keys(keys)
        .hash_ids(hash_ids)
        .dry_run(dry_run)
        .release_mutable(release_mutable)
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

fn engram_import(
    name: &str,
    path: PathBuf,
    options: &str,
) -> Result<EngramImport, Box<dyn std::error::Error>> {
    let options: EngramOptions = serde_json::from_str(options)?;
    let optimizer = options
        .optimizer
        .map(|(word, own)| Optimizer::from_options(&word, &own));
    let tier = options.tier.map(|word| word.parse::<TierChoice>());
    Ok(EngramImport::new(name, path)
        .tensors(options.tensor)
        .scales(options.scale)
        .one_plane(options.one_plane)
        .numbers(options.numbers)
        .raw_index(options.raw_index)
        .create(options.create)
        .optimizer(optimizer.transpose()?)
        .tier(tier.transpose()?)
        .replicas(options.replicas)
        .min_replicas(options.min_replicas)
        .nodes(options.nodes))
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
    let import = engram_import(name, path, options)
        .map_err(|error| errors::plain(py, "InvalidError", error))?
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
    let report = link.call(
        py,
        Some(name),
        |client| Ok(export.run(&client.table(name)?)),
    )?;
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
    let cast = parsed::<Dtype>(py, "cast: ", cast.as_deref())?;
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
        Ok(
            with_version!(py, Publish::new(name, source), options.version)
                .through(options.through.clone())
                .nodes(options.nodes)
                .tier(parsed::<TierChoice>(py, "", options.tier.as_deref())?)
                .deadline(deadline_of(py, options.deadline)?),
        )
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
    let map = link.call(py, Some(name), |client| Ok(client.table(name)?.map()))?;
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

impl Options {
    fn add_to(self, import: Import) -> Result<Import, String> {
        let dtype = self.dtype.map(|word| word.parse::<Dtype>()).transpose();
        let key_type = self
            .key_type
            .map(|word| word.parse::<KeyType>())
            .transpose();
        let tier = self.tier.map(|word| word.parse::<TierChoice>());
        Ok(import
            .tier(tier.transpose().map_err(|error| error.to_string())?)
            .tensor(self.tensor)
            .keys(self.keys)
            .no_keys(self.no_keys)
            .dtype(dtype.map_err(|error| format!("dtype: {error}"))?)
            .key_type(key_type.map_err(|error| format!("key_type: {}", error.why))?)
            .values(self.values)
            .skip_bad_rows(self.skip_bad_rows)
            .replace(self.replace)
            .dry_run(self.dry_run)
            .delta(self.delta)
            .matching(self.pattern)
            .prefix(self.prefix)
            .padded(self.padded)
            .state(self.state)
            .create(self.create)
            .replicas(self.replicas)
            .min_replicas(self.min_replicas)
            .nodes(self.nodes)
            .seal(self.seal)
            .merge(self.merge)
            .on_duplicate(self.on_duplicate.parse()?))
    }
}

pub fn json(py: Python<'_>, report: &impl serde::Serialize) -> PyResult<String> {
    serde_json::to_string(report).map_err(|error| errors::plain(py, "InvalidError", error))
}

pub fn from_json<T: serde::de::DeserializeOwned>(py: Python<'_>, text: &str) -> PyResult<T> {
    serde_json::from_str(text).map_err(|error| errors::plain(py, "InvalidError", error))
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
        _ => errors::plain(py, "InvalidError", line),
    }
}

fn export_error(py: Python<'_>, table: &str, error: &ExportError) -> PyErr {
    match error {
        ExportError::Client(cause) => errors::with_message(py, Some(table), cause, line(error)),
        ExportError::File(FileError::Io { .. }) => errors::plain(py, "FileError", line(error)),
        _ => errors::plain(py, "InvalidError", line(error)),
    }
}

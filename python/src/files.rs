//! Imports, exports and publishes rows as the command line does.

use std::num::NonZeroU32;
use std::path::PathBuf;

use mneme_admin::{EngramExport, EngramImport, Export, ExportError, Import, ImportError, Publish};
use mneme_client::blocking::Client;
use mneme_client::{Dtype, KeyType, Quantization};
use mneme_files::FileError;
use mneme_proto::engram::EngramSpec;
use mneme_proto::schema::{Optimizer, TierChoice};
use pyo3::prelude::*;
use serde::Deserialize;

use crate::errors;
use crate::link::Link;
use crate::table::deadline_of;

/// The options of `mneme import`, under the same names.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct Options {
    tensor: Option<String>,
    keys: Option<PathBuf>,
    no_keys: bool,
    dtype: Option<String>,
    cast: Option<String>,
    quantize: Option<String>,
    key_type: Option<String>,
    state: bool,
    create: bool,
    replicas: Option<u32>,
    min_replicas: Option<u32>,
    nodes: Option<u32>,
    seal: bool,
    no_publish: bool,
    min_rows: u64,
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
) -> PyResult<String> {
    let deadline = deadline_of(py, options.deadline)?;
    let import = options.import(&name, path);
    let import = import.map_err(|line| errors::plain(py, "InvalidError", line))?;
    report_import(py, link, &name, |client| {
        import.deadline(deadline).run(client)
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
    no_publish: bool,
    replace_previous: bool,
    shards: Option<NonZeroU32>,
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
        .no_publish(options.no_publish)
        .replace_previous(options.replace_previous)
        .shards(options.shards)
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
    deadline: Option<f64>,
) -> PyResult<String> {
    let import = engram_import(name, path, options)
        .map_err(|error| errors::plain(py, "InvalidError", error))?
        .deadline(deadline_of(py, deadline)?);
    report_import(py, link, name, |client| import.run(client))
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
    deadline: Option<f64>,
) -> PyResult<String> {
    let deadline = deadline_of(py, deadline)?;
    let live = link.live(py)?;
    let client = live.own(py)?;
    let exported = py.detach(|| {
        let table = client.table(name)?;
        Export::new(path)
            .state(state)
            .min_count(min_count)
            .raw(raw)
            .partial(partial)
            .deadline(deadline)
            .run(&table)
    });
    let report = exported.map_err(|error| export_error(py, name, &error))?;
    json(py, &report)
}

/// Publishes the rows of `source` as a version of `name`, and returns the report as JSON.
#[pyfunction]
#[allow(clippy::too_many_arguments)] // named ones, in Python
pub fn publish_from(
    py: Python<'_>,
    link: &Link,
    name: &str,
    source: &str,
    through: Option<String>,
    cast: Option<&str>,
    quantize: Option<&str>,
    tier: Option<&str>,
    nodes: Option<u32>,
    replace_previous: bool,
    min_rows: u64,
    no_publish: bool,
    deadline: Option<f64>,
) -> PyResult<String> {
    let cast = cast.map(str::parse::<Dtype>).transpose();
    let cast = cast.map_err(|error| errors::plain(py, "InvalidError", format!("cast: {error}")))?;
    let quantize = quantize.map(str::parse::<Quantization>).transpose();
    let quantize = quantize.map_err(|error| errors::plain(py, "InvalidError", error))?;
    let tier = tier.map(str::parse::<TierChoice>).transpose();
    let publish = Publish::new(name, source)
        .through(through)
        .nodes(nodes)
        .no_publish(no_publish)
        .tier(tier.map_err(|error| errors::plain(py, "InvalidError", error))?)
        .cast(cast)
        .quantize(quantize)
        .replace_previous(replace_previous)
        .min_rows(min_rows);
    let publish = publish.deadline(deadline_of(py, deadline)?);
    report_import(py, link, name, |client| publish.run(client))
}

impl Options {
    fn import(self, name: &str, file: PathBuf) -> Result<Import, String> {
        let dtype = self.dtype.map(|word| word.parse::<Dtype>()).transpose();
        let cast = self.cast.map(|word| word.parse::<Dtype>()).transpose();
        let key_type = self
            .key_type
            .map(|word| word.parse::<KeyType>())
            .transpose();
        let quantize = self.quantize.map(|word| word.parse::<Quantization>());
        let tier = self.tier.map(|word| word.parse::<TierChoice>());
        Ok(Import::new(name, file)
            .tier(tier.transpose().map_err(|error| error.to_string())?)
            .tensor(self.tensor)
            .keys(self.keys)
            .no_keys(self.no_keys)
            .dtype(dtype.map_err(|error| format!("dtype: {error}"))?)
            .cast(cast.map_err(|error| format!("cast: {error}"))?)
            .key_type(key_type.map_err(|error| format!("key_type: {}", error.why))?)
            .quantize(quantize.transpose().map_err(|error| error.to_string())?)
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
            .no_publish(self.no_publish)
            .min_rows(self.min_rows)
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

/// Runs an import into `table` without the GIL, and returns its report as JSON.
pub fn report_import<T: serde::Serialize + Send>(
    py: Python<'_>,
    link: &Link,
    table: &str,
    run: impl FnOnce(&Client) -> Result<T, ImportError> + Send,
) -> PyResult<String> {
    let report = link.call(py, None, |client| Ok(run(client)))?;
    json(py, &report.map_err(|error| import_error(py, table, error))?)
}

pub fn import_error(py: Python<'_>, table: &str, error: ImportError) -> PyErr {
    let line = line(&error);
    match error {
        ImportError::Client { cause, .. } => errors::with_message(py, Some(table), &cause, line),
        ImportError::Refused(refused) => {
            errors::with_message(py, Some(table), &refused.refusal.into(), line)
        }
        ImportError::Staging(_) => errors::plain(py, "SnapshotError", line),
        ImportError::File(FileError::Io { .. }) => errors::plain(py, "FileError", line),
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

//! Files of rows into tables and back, with the meaning of `mneme import` and `mneme export`.

use std::path::PathBuf;

use mneme_cli::exports;
use mneme_cli::files::{FileError, KeysFrom, column_of_keys};
use mneme_cli::imports::{self, ImportArgs, Told};
use mneme_client::{ClientError, KeyType};
use mneme_proto::refusal::Refusal;
use pyo3::prelude::*;

use crate::errors;
use crate::link::Link;
use crate::table::deadline_of;

/// The options of the command, by their names there.
#[derive(Debug, FromPyObject)]
pub struct Options {
    #[pyo3(item)]
    tensor: Option<String>,
    #[pyo3(item)]
    keys: Option<PathBuf>,
    #[pyo3(item)]
    no_keys: bool,
    #[pyo3(item)]
    dtype: Option<String>,
    #[pyo3(item)]
    cast: Option<String>,
    #[pyo3(item)]
    key_type: Option<String>,
    #[pyo3(item)]
    state: bool,
    #[pyo3(item)]
    create: bool,
    #[pyo3(item)]
    seal: bool,
    #[pyo3(item)]
    no_publish: bool,
    #[pyo3(item)]
    on_duplicate: String,
    #[pyo3(item)]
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
    let args = options.args(name, path);
    let args = args.map_err(|line| errors::plain(py, "InvalidError", line))?;
    let live = link.live(py)?;
    let Some(links) = live.links() else {
        return Err(errors::plain(py, "MnemeError", "the process was forked"));
    };
    let imported = py.detach(|| {
        let imported = imports::import_file(&links.client, &args, deadline)?;
        Ok(serde_json::to_string(&imported)?)
    });
    imported.map_err(|error| raise(py, &args.name, &error))
}

/// Writes the rows of a table to a file. Returns what `mneme export --json` prints.
#[pyfunction]
#[pyo3(signature = (link, name, path, state, deadline))]
pub fn export_file(
    py: Python<'_>,
    link: &Link,
    name: &str,
    path: PathBuf,
    state: bool,
    deadline: Option<f64>,
) -> PyResult<String> {
    let deadline = deadline_of(py, deadline)?;
    let live = link.live(py)?;
    let Some(links) = live.links() else {
        return Err(errors::plain(py, "MnemeError", "the process was forked"));
    };
    let exported = py.detach(|| {
        let table = links.client.table(name)?;
        let exported = exports::export_file(&table, &path, state, deadline)?;
        Ok(serde_json::to_string(&exported)?)
    });
    exported.map_err(|error| raise(py, name, &error))
}

/// Which column of a data frame holds the keys of its rows, by the rule of `mneme import`, and the
/// names of those that are left out. `columns` are names with numpy's kinds of their elements.
///
/// # Errors
/// `InvalidError`: there may be several, or none of the name that was given.
#[pyfunction]
#[pyo3(signature = (columns, keys, no_keys, strings))]
pub fn key_column(
    py: Python<'_>,
    columns: Vec<(String, char)>,
    keys: Option<&str>,
    no_keys: bool,
    strings: bool,
) -> PyResult<(Option<usize>, Vec<String>)> {
    let from = match keys {
        Some(name) => KeysFrom::Column(name),
        None if no_keys => KeysFrom::Position,
        None => KeysFrom::Name,
    };
    column_of_keys(
        &columns,
        from,
        if strings {
            KeyType::String
        } else {
            KeyType::U64
        },
    )
    .map_err(|why| errors::plain(py, "InvalidError", format!("the data frame: {why}")))
}

impl Options {
    fn args(self, name: String, file: PathBuf) -> Result<ImportArgs, String> {
        if self.no_keys && self.keys.is_some() {
            return Err("keys and no_keys: only one can be given".into());
        }
        if self.no_publish && !self.seal {
            return Err("no_publish: only versions are published, give seal".into());
        }
        let dtype = self.dtype.map(|word| word.parse()).transpose();
        let cast = self.cast.map(|word| word.parse()).transpose();
        let key_type = self
            .key_type
            .map(|word| word.parse::<KeyType>())
            .transpose();
        Ok(ImportArgs {
            cast: cast.map_err(|error| format!("cast: {error}"))?,
            key_type: key_type.map_err(|error| format!("key_type: {}", error.why))?,
            state: self.state,
            name,
            file,
            tensor: self.tensor,
            keys: self.keys,
            no_keys: self.no_keys,
            dtype: dtype.map_err(|error| format!("dtype: {error}"))?,
            create: self.create,
            seal: self.seal,
            no_publish: self.no_publish,
            replace_previous: false,
            tier: None,
            shards: None,
            on_duplicate: self.on_duplicate.parse()?,
        })
    }
}

/// The exception for what an import or export ended with.
fn raise(py: Python<'_>, table: &str, error: &anyhow::Error) -> PyErr {
    let line = imports::line(error);
    for cause in error.chain() {
        if let Some(cause) = cause.downcast_ref::<ClientError>() {
            return errors::in_words(py, Some(table), cause, line);
        }
        let told = cause.downcast_ref::<Told>().map(|told| &told.refusal);
        if let Some(refusal) = told.or_else(|| cause.downcast_ref::<Refusal>()) {
            let refused = ClientError::Refused(refusal.clone());
            return errors::in_words(py, Some(table), &refused, line);
        }
        if let Some(FileError::Io { .. }) = cause.downcast_ref() {
            return errors::plain(py, "FileError", line);
        }
    }
    errors::plain(py, "InvalidError", line)
}

//! Versions that many processes write. Jobs and receipts cross processes as JSON.

use mneme_admin::{JobOptions, Meaning, Receipt};
use mneme_proto::schema::{RowSchema, TierChoice};
use mneme_proto::string_ids::{KeyType, string_key};
use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;

use crate::files::{
    Keys, VersionOptions, from_json, import_error, json, parsed, report_import, with_version,
};
use crate::link::Link;
use crate::table::deadline_of;

/// The options of `Client.begin_version`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct Options {
    through: String,
    /// The dtype and the width of the rows.
    create: Option<(String, u32)>,
    key_type: Option<String>,
    dense: bool,
    replicas: Option<u32>,
    tier: Option<String>,
    merge: bool,
    /// The definition of the frame's source table, as JSON.
    definition: Option<String>,
    version: VersionOptions,
    deadline: Option<f64>,
}

/// Begins a job, and returns it as JSON.
#[pyfunction]
pub fn begin_version(
    py: Python<'_>,
    link: &Link,
    name: &str,
    options: Options,
) -> PyResult<String> {
    let (dtype, dim) = options.create.unzip();
    let create = parsed(py, "", dtype)?.zip(dim);
    let definition = |text: String| serde_json::from_str(&text).ok();
    let job = with_version!(py, JobOptions::new(name, options.through), options.version)
        .create(create.map(|(dtype, dim)| RowSchema::single(dtype, dim)))
        .key_type(parsed::<KeyType>(py, "", options.key_type)?)
        .dense(options.dense)
        .replicas(options.replicas)
        .tier(parsed::<TierChoice>(py, "", options.tier)?)
        .merge(options.merge)
        .definition(options.definition.and_then(definition))
        .deadline(deadline_of(py, options.deadline)?);
    report_import(py, link, name, |client, _| job.begin(client))
}

/// A job, with the name of its table for errors.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct VersionJob(String, mneme_admin::VersionJob);

#[pymethods]
impl VersionJob {
    #[new]
    fn new(py: Python<'_>, name: String, job: &str) -> PyResult<Self> {
        Ok(Self(name, from_json(py, job)?))
    }

    const fn shards(&self) -> u32 {
        self.1.shards()
    }

    fn shard_of<'py>(
        &self,
        py: Python<'py>,
        keys: Keys<'py>,
    ) -> PyResult<Bound<'py, PyArray1<i32>>> {
        let shard = |key| self.1.shard_of(key).cast_signed();
        Ok(match keys {
            Keys::Integers(keys) => {
                PyArray1::from_iter(py, keys.as_slice()?.iter().copied().map(shard))
            }
            Keys::Strings(ids) => {
                PyArray1::from_iter(py, ids.iter().map(|id| shard(string_key(id))))
            }
        })
    }

    fn writer(&self, py: Python<'_>, shards: Vec<u32>) -> PyResult<TaskWriter> {
        let writer = self.1.writer(shards);
        let writer = writer.map_err(|error| import_error(py, &self.0, error))?;
        Ok(TaskWriter(self.0.clone(), Some(writer)))
    }

    fn commit(
        &self,
        py: Python<'_>,
        link: &Link,
        receipts: Vec<String>,
        deleted: Keys<'_>,
        meaning: (bool, Vec<String>),
        force: bool,
    ) -> PyResult<String> {
        let (signed_keys, columns) = meaning;
        let deleted = deleted.into();
        let job = self.1.clone().with_meaning(Meaning {
            signed_keys,
            columns,
        });
        let job = if force { job.force(true) } else { job };
        let receipts = receipts.iter().map(|text| from_json(py, text));
        let receipts: Vec<Receipt> = receipts.collect::<PyResult<_>>()?;
        report_import(py, link, &self.0, |client, check| {
            job.commit_with(client, &receipts, deleted, check)
        })
    }

    fn abort(&self, py: Python<'_>, link: &Link) -> PyResult<()> {
        report_import(py, link, &self.0, |client, _| self.1.abort(client)).map(drop)
    }
}

/// One attempt of a task: its table's name, and its writer until it is finished.
#[pyclass(module = "mneme._mneme")]
#[derive(Debug)]
pub struct TaskWriter(String, Option<mneme_admin::TaskWriter>);

const UNFINISHED: &str = "`VersionJob.write` finishes last";

#[pymethods]
impl TaskWriter {
    fn put(
        &mut self,
        py: Python<'_>,
        keys: Keys<'_>,
        values: PyReadonlyArray1<'_, f32>,
    ) -> PyResult<()> {
        let writer = self.1.as_mut().expect(UNFINISHED);
        let values = values.as_slice()?;
        let put = match keys {
            Keys::Integers(keys) => {
                let keys = keys.as_slice()?;
                py.detach(|| writer.put(keys, values))
            }
            Keys::Strings(ids) => py.detach(|| writer.put_strings(&ids, values)),
        };
        put.map_err(|error| import_error(py, &self.0, error))
    }

    fn finish(&mut self, py: Python<'_>) -> PyResult<String> {
        let writer = self.1.take().expect(UNFINISHED);
        let receipt = crate::log::detached(py, || writer.finish())?;
        json(
            py,
            &receipt.map_err(|error| import_error(py, &self.0, error))?,
        )
    }
}

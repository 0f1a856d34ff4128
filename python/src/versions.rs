//! Versions that many processes write. Jobs and receipts cross processes as JSON.

use std::num::NonZeroU32;

use mneme_admin::{JobOptions, Receipt};
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{RowSchema, TierChoice};
use mneme_proto::string_ids::{KeyType, string_key};
use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;

use crate::errors;
use crate::files::{from_json, import_error, json, report_import};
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
    quantize: Option<String>,
    shards: Option<i64>,
    replicas: Option<u32>,
    tier: Option<String>,
    replace_previous: bool,
    min_rows: u64,
    deadline: Option<f64>,
}

impl Options {
    fn of_job(self, name: &str) -> Result<JobOptions, Box<dyn std::error::Error>> {
        let create = self
            .create
            .map(|(dtype, dim)| dtype.parse().map(|dtype| RowSchema::single(dtype, dim)));
        let shards = self.shards.map(|count| {
            u32::try_from(count)
                .ok()
                .and_then(NonZeroU32::new)
                .ok_or(format!("shards: {count} is no number of shards"))
        });
        Ok(JobOptions::new(name, self.through)
            .create(create.transpose()?)
            .key_type(
                self.key_type
                    .map(|word| word.parse::<KeyType>())
                    .transpose()?,
            )
            .dense(self.dense)
            .quantize(
                self.quantize
                    .map(|word| word.parse::<Quantization>())
                    .transpose()?,
            )
            .shards(shards.transpose()?)
            .replicas(self.replicas)
            .tier(
                self.tier
                    .map(|word| word.parse::<TierChoice>())
                    .transpose()?,
            )
            .replace_previous(self.replace_previous)
            .min_rows(self.min_rows))
    }
}

/// Begins a job, and returns it as JSON.
#[pyfunction]
pub fn begin_version(
    py: Python<'_>,
    link: &Link,
    name: &str,
    options: Options,
) -> PyResult<String> {
    let deadline = deadline_of(py, options.deadline)?;
    let options = options
        .of_job(name)
        .map_err(|error| errors::plain(py, "InvalidError", error))?;
    report_import(py, link, name, |client| {
        options.deadline(deadline).begin(client)
    })
}

#[derive(Debug, FromPyObject)]
enum Keys<'py> {
    Integers(PyReadonlyArray1<'py, u64>),
    Strings(Vec<String>),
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
        let writer = self
            .1
            .writer(shards)
            .map_err(|error| import_error(py, &self.0, error))?;
        Ok(TaskWriter(self.0.clone(), Some(writer)))
    }

    fn commit(&self, py: Python<'_>, link: &Link, receipts: Vec<String>) -> PyResult<String> {
        let receipts: Vec<Receipt> = receipts
            .iter()
            .map(|text| from_json(py, text))
            .collect::<PyResult<_>>()?;
        report_import(py, link, &self.0, |client| self.1.commit(client, &receipts))
    }

    fn abort(&self, py: Python<'_>, link: &Link) -> PyResult<()> {
        report_import(py, link, &self.0, |client| self.1.abort(client)).map(drop)
    }
}

/// An attempt, until it is finished.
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
        json(
            py,
            &py.detach(|| writer.finish())
                .map_err(|error| import_error(py, &self.0, error))?,
        )
    }
}

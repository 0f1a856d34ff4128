//! Exports an Engram table into a Qwen4 checkpoint, in the tensors that the engines load.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mneme_client::ClientError;
use mneme_client::blocking::Table;
use mneme_files::{Checkpoint, CheckpointWriter, RowTensors};
use mneme_proto::engram::EngramSpec;
use mneme_proto::schema::TableSpec;

use super::config::ModelConfig;
use super::qwen4::{self, whole_name};
use crate::bulk::{PulledRows, ReadVersion, RowSource, pull_options};
use crate::export::columns_of;
use crate::limits::{CHECKPOINT_PARTS_MAX, LONG_STEP_DEADLINE};
use crate::setters::setters;
use crate::{ExportError, Exported, Progress};

/// An export of an Engram table's rows. Its options are those of `mneme engram export`.
#[derive(Debug, Clone)]
#[must_use]
pub struct EngramExport {
    folder: PathBuf,
    model: Option<PathBuf>,
    deadline: Option<Duration>,
}

impl EngramExport {
    /// An export that adds the rows to `folder`, which has a Qwen4 model without its n-gram rows.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self {
            folder: folder.into(),
            model: None,
            deadline: None,
        }
    }

    setters! {
        /// Takes all but the rows from this checkpoint's folder. The export's folder must be new.
        pub fn model(impl Into<Option<PathBuf>>);
        /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
        pub fn deadline(Option<Duration>);
    }

    /// Checks the table against the model, and writes its rows.
    ///
    /// # Errors
    /// [`ExportError`]; the folder's files are then unchanged.
    pub fn run(&self, table: &Table) -> Result<Exported, ExportError> {
        self.run_with(table, &mut |_| ())
    }

    /// As [`EngramExport::run`], and calls `progress` after each chunk of rows.
    ///
    /// # Errors
    /// As [`EngramExport::run`].
    pub fn run_with(
        &self,
        table: &Table,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        let table = &table.without_staleness();
        table.check_restored().map_err(ClientError::Refused)?;
        let begun = ReadVersion::of(table);
        let spec = &begun.map.spec;
        let Some(numbers) = &spec.engram else {
            return Err(ExportError::Options(format!(
                "table '{}' has no hash parameters: `mneme export` writes its rows to a file",
                spec.full_name()
            )));
        };
        let mut model = Model::open(self.model.as_ref().unwrap_or(&self.folder))?;
        model.check_fit(spec, numbers)?;
        let parts = model.parts(spec)?;
        let options = pull_options(false, self.deadline.or(Some(LONG_STEP_DEADLINE)));
        // A table that cannot be read fails before the dense weights are copied.
        table.pull(&[0], &mut vec![0; spec.row_bytes() as usize], &options)?;
        table.note_export()?;

        let mut writer = self.begin(&mut model)?;
        writer.add("model-ngrams", &parts)?;
        let mut now = Progress::new(0, numbers.rows());
        PulledRows::new(table, spec, None, options).send_to(&mut |batch| {
            // A checkpoint must hold a single version (I-8).
            begun.check().map_err(ExportError::Changed)?;
            writer.write(&batch.rows)?;
            now.done_rows += batch.keys.len() as u64;
            progress(now);
            Ok::<_, ExportError>(())
        })?;
        let files = vec![writer.finish()?];
        Ok(Exported::new(spec, numbers.rows(), false, files))
    }

    fn begin(&self, model: &mut Model<'_>) -> Result<CheckpointWriter, ExportError> {
        let checkpoint = &mut model.checkpoint;
        let mut replaced = BTreeSet::new();
        for module in &model.modules {
            replaced.insert(format!("{module}{}", qwen4::ROWS));
            replaced.extend(qwen4::row_scales(checkpoint, module));
        }
        let keeps = |name: &str| !replaced.contains(&whole_name(name));
        match self.model {
            Some(_) => Ok(CheckpointWriter::copy(checkpoint, &self.folder, keeps)?),
            None if checkpoint.names().all(keeps) => Ok(CheckpointWriter::extend(checkpoint)?),
            None => Err(misfit(
                &self.folder,
                "it has n-gram rows already: export to a new folder, and pass this one as --model",
            )),
        }
    }
}

/// The checkpoint that has the dense weights.
struct Model<'a> {
    folder: &'a Path,
    config: ModelConfig,
    checkpoint: Checkpoint,
    /// The prefix of each layer's n-gram module.
    modules: Vec<String>,
}

impl<'a> Model<'a> {
    fn open(folder: &'a Path) -> Result<Self, ExportError> {
        let lacks = |file| {
            let remedy = "name the folder of the dense weights as the target, or by --model";
            misfit(folder, format!("it has no {file}: {remedy}"))
        };
        let config = ModelConfig::read(&folder.join("config.json"))
            .map_err(|error| ExportError::Options(error.to_string()))?
            .filter(|config| config.deepseek.is_none())
            .ok_or_else(|| lacks("config.json of a Qwen4 model"))?;
        let checkpoint = Checkpoint::open(folder)?
            .ok_or_else(|| lacks("model.safetensors or model.safetensors.index.json"))?;
        if let Some(line) = mneme_files::unlisted_model(folder) {
            return Err(ExportError::Options(line));
        }
        let modules = qwen4::modules(checkpoint.names());
        if modules.len() != config.numbers.layers.len() {
            return Err(lacks("weights of exactly the layers in ple_layer_ids"));
        }
        Ok(Self {
            folder,
            config,
            checkpoint,
            modules,
        })
    }

    /// Checks that the model hashes as the table does, and can decode its rows.
    fn check_fit(&mut self, spec: &TableSpec, numbers: &EngramSpec) -> Result<(), ExportError> {
        let folder = self.folder;
        let differs = |what: &str| {
            let table = spec.full_name();
            let remedy = "name the model that the table was imported from or trained with";
            let why = format!("it differs from table '{table}' in {what}: {remedy}");
            Err(misfit(folder, why))
        };
        if let Some(setting) = self.config.difference(numbers) {
            return differs(&format!("its {setting}"));
        }
        for (module, layer) in self.modules.iter().zip(&numbers.layers) {
            if let Some(name) = qwen4::other_buffer(&mut self.checkpoint, module, layer)? {
                return differs(&format!("tensor '{name}'"));
            }
            let checkpoint = &mut self.checkpoint;
            if let Some(what) = qwen4::other_format(checkpoint, module, &self.config, &spec.schema)
            {
                return differs(&what);
            }
        }
        Ok(())
    }

    /// The tensors for the table's rows: each layer is padded, and split into equal shards.
    fn parts(&self, spec: &TableSpec) -> Result<Vec<RowTensors>, ExportError> {
        let parts = self.config.parts;
        let row_multiple = self.config.row_multiple;
        let allowed = 1..=CHECKPOINT_PARTS_MAX;
        if !allowed.contains(&parts) || !allowed.contains(&row_multiple) {
            let settings = "split_ngram_parts and make_ngram_vocab_size_divisible_by";
            let why = format!("{settings} must be within 1 to {CHECKPOINT_PARTS_MAX}");
            return Err(misfit(self.folder, why));
        }
        let mut tensors = Vec::new();
        for (module, layer) in self.modules.iter().zip(&self.config.numbers.layers) {
            let padded = layer.rows.next_multiple_of(row_multiple);
            let size = padded.div_ceil(parts);
            for (shard, first) in (0..padded).step_by(size as usize).enumerate() {
                let mut columns = columns_of(spec);
                for (column, name) in columns.iter_mut().zip(["weight", "weight_scale"]) {
                    column.name = format!("{module}ngram_embedding.shard_{shard}.{name}");
                }
                let rows = size.min(layer.rows.saturating_sub(first));
                let padding = size.min(padded - first) - rows;
                tensors.push(RowTensors {
                    columns,
                    rows,
                    padding,
                });
            }
        }
        Ok(tensors)
    }
}

fn misfit(folder: &Path, why: impl Display) -> ExportError {
    ExportError::Options(format!("{}: {why}", folder.display()))
}

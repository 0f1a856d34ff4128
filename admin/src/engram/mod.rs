//! Imports the n-gram rows of a model's checkpoint into an Engram table.
//!
//! `config` reads the hash parameters, and `source` finds and checks the rows before any is sent.
//! `export` writes a table back into a checkpoint.

mod config;
mod deepseek;
mod export;
mod qwen4;
mod source;

use std::ops::ControlFlow;
use std::path::PathBuf;

use mneme_client::CreateOptions;
use mneme_client::VersionChecks;
use mneme_client::blocking::Client;
use mneme_proto::engram::{EngramModel, EngramSpec};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, RowSchema, TableKind, TableSpec, TierChoice};

use crate::bulk::{self, ConvertedRows, Converter, RowSource};
use crate::error::check_same_nodes;
use crate::import::{elements, find};
use crate::incomplete::Mark;
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::of;
use crate::version::{NewVersion, Target, version_setters};
use crate::{AdminError, Import, Imported, Refused, capacity};
pub use export::EngramExport;
use source::EngramRows;

/// An import of a model's Engram rows. Its options are those of `mneme engram import`.
#[derive(Debug, Clone)]
#[must_use]
pub struct EngramImport {
    /// The file, the table, and the options that every import has.
    base: Import,
    tensors: Vec<String>,
    scales: Vec<String>,
    one_plane: bool,
    numbers: Option<EngramSpec>,
    raw_index: bool,
    optimizer: Option<Optimizer>,
}

impl EngramImport {
    /// An import of `file` as a sealed version of the table `name`, which is created if it does not
    /// exist. The folder of a Qwen4 or DeepSeek-V4.1 model needs no options.
    pub fn new(name: impl Into<String>, file: impl Into<PathBuf>) -> Self {
        Self {
            base: Import::new(name, file).seal(true),
            tensors: Vec::new(),
            scales: Vec::new(),
            one_plane: false,
            numbers: None,
            raw_index: false,
            optimizer: None,
        }
    }

    setters! {
        /// The tensors with the rows or their codes: one for each layer, or one for all. `a.weight`
        /// also stands for the shards `a.shard_N.weight`.
        pub fn tensors(Vec<String>);
        /// The tensors with the scales, one for each of [`EngramImport::tensors`].
        pub fn scales(Vec<String>);
        /// Gives a new table one plane of bytes instead of the planes `weight` and `scale`.
        pub fn one_plane(bool);
        /// The hash parameters. By default they are the table's, or those of `config.json`.
        pub fn numbers(Option<EngramSpec>);
        /// Takes rows without hash parameters, which are then pulled by row id.
        pub fn raw_index(bool);
        /// Refuses a table that exists.
        pub fn create(bool) in base;
        /// The memory tier of a new table.
        pub fn tier(Option<TierChoice>) in base;
        /// The copies of each shard of a new table.
        pub fn replicas(Option<u32>) in base;
        /// The copies that a shard of a new table needs to take pushes.
        pub fn min_replicas(Option<u32>) in base;
        /// The nodes that each copy of a new table is placed on. A later version may repeat the
        /// number.
        pub fn nodes(Option<u32>) in base;
    }

    /// Creates a mutable table that trains the rows with this optimizer. Rows that are narrower
    /// than f32 get a master copy.
    pub fn optimizer(mut self, optimizer: Option<Optimizer>) -> Self {
        self.base.seal = optimizer.is_none();
        Self { optimizer, ..self }
    }

    version_setters!(base.version);

    /// Checks the file and stores its rows.
    ///
    /// # Errors
    /// [`AdminError`] if the hash parameters, the file and the table do not fit each other, if the
    /// cluster has too little memory, or if a call fails. The table then serves what it served
    /// before; one that was created for the import is dropped.
    pub fn run(&self, client: &Client) -> Result<Imported, AdminError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`EngramImport::run`]. `progress` is called before each chunk of rows and may stop it.
    ///
    /// # Errors
    /// As [`EngramImport::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Imported, AdminError> {
        self.validate()?;
        let existing = find(client, &self.base.name)?.map(|found| found.spec);
        let known = match &existing {
            Some(spec) => self.numbers_of(spec)?,
            None => self.numbers.clone(),
        };
        let table = existing.as_ref().map(|_| client.table(&self.base.name));
        let table = table.transpose()?;
        let began = table.as_ref().map(Target::existing);
        let mut source = EngramRows::open(self, known)?;
        let file = self.base.file.display().to_string();
        let given = source.schema(self.one_plane);
        let schema = self.base.version.schema_of(&given, &file)?;
        let target = match (began, &table) {
            (Some(target), Some(table)) => {
                self.check_fit(&table.spec(), &source, &schema)?;
                check_same_nodes(&table.map(), self.base.nodes)?;
                target
            }
            _ => Target::New(self.new_table(client, &source, schema.clone())?.into()),
        };
        let rows = source.total_rows();
        let bytes = rows * u64::from(schema.row_bytes());
        let state = self.base.state_word(self.base.seal);
        let mut imported = Imported::new(&self.base.name, rows, bytes, state, 0);
        imported.name_for(client);
        imported.warnings = std::mem::take(&mut source.warnings);
        if let Some((numbers, table)) = source.numbers.as_ref().zip(table.as_ref())
            && numbers.is_drawn_by(EngramModel::Qwen4Exp)
        {
            let other_rule = check_rule(&table.map(), true, self.base.version.checks())?;
            imported.warnings.extend(other_rule);
        }
        let mut converted =
            ConvertedRows::new(&mut source, Converter::between(&given, &schema, &file));
        match target {
            Target::New(new) if !self.base.seal => {
                self.assign(client, *new, &mut converted, progress)?
            }
            target => {
                let mut version =
                    NewVersion::new(client, &self.base.name, target, &self.base.version);
                version.file = Some(file);
                imported.add(version.publish(&mut converted, progress)?);
            }
        }
        Ok(imported)
    }

    fn validate(&self) -> Result<(), AdminError> {
        if let Some(numbers) = &self.numbers {
            numbers.validate(numbers.rows()).map_err(Refusal::from)?;
        }
        let base = &self.base;
        let version = &base.version;
        let is_mutable = self.optimizer.is_some();
        let is_for_versions = version.quantize.is_some() || version.if_version.is_some();
        let scales = self.scales.len();
        let tensors = self.tensors.len();
        let why = if self.numbers.is_some() && self.raw_index {
            "--raw-index is for rows without multipliers, primes and offsets: leave out either the \
             option or those parameters"
        } else if !base.create && base.replicas.or(base.min_replicas).is_some() {
            "--replicas and --min-replicas need --create"
        } else if !base.create && (version.shards.is_some() || base.tier.is_some()) {
            "--shards and --tier need --create"
        } else if is_mutable && base.tier == Some(TierChoice::Disk) {
            "--tier disk is for sealed rows: leave --optimizer out"
        } else if is_mutable && (version.no_publish || version.replace_previous) {
            "--optimizer makes a mutable table, which has no versions: leave --no-publish and \
             --replace-previous out"
        } else if is_mutable && (is_for_versions || version.min_rows > 0) {
            "--quantize, --min-rows and --if-version are for sealed versions: leave them or \
             --optimizer out"
        } else if scales != 0 && scales != tensors {
            &format!("--scale names {scales} tensors, --tensor {tensors}")
        } else {
            return Ok(());
        };
        Err(AdminError::Options(why.into()))
    }

    /// Returns the existing table's hash parameters. Fails if the options contradict that table.
    fn numbers_of(&self, spec: &TableSpec) -> Result<Option<EngramSpec>, AdminError> {
        let name = spec.full_name();
        if self.base.create || self.optimizer.is_some() {
            let remedy = match self.optimizer {
                Some(_) => "--optimizer makes a new table, so choose another name, or drop it",
                None => "leave --create out, or drop it",
            };
            let line = format!("table '{name}' exists already: {remedy}");
            let table = self.base.name.clone();
            return Err(Refused::new(line, Refusal::TableExists { table }).into());
        }
        match (spec.engram.as_deref(), &self.numbers) {
            (Some(own), Some(given)) if own != given => Err(AdminError::Mismatch(format!(
                "table '{name}' has other multipliers, primes or offsets than were given: see \
                 `mneme table describe {name}`"
            ))),
            (None, _) if !self.raw_index => Err(AdminError::Mismatch(format!(
                "table '{name}' has no multipliers, primes and offsets and they cannot be added: \
                 import under another name, or give --raw-index"
            ))),
            (own, _) => Ok(own.cloned()),
        }
    }

    /// Checks that the file's row count, and its rows as `stored`, match the table that exists.
    fn check_fit(
        &self,
        spec: &TableSpec,
        source: &EngramRows<'_>,
        stored: &RowSchema,
    ) -> Result<(), AdminError> {
        let file = self.base.file.display();
        let name = &self.base.name;
        let rows = source.total_rows();
        if spec.kind != (TableKind::Dense { rows }) {
            let found = of(rows, "row");
            let line =
                format!("{file} has {found}, but table '{name}' is not a dense table of that size");
            return Err(AdminError::Mismatch(line));
        }
        let own = elements(&spec.schema);
        let found = if *stored == source.schema(self.one_plane) {
            [false, true].map(|one_plane| elements(&source.schema(one_plane)))
        } else {
            [stored, stored].map(elements)
        };
        if !found.contains(&own) {
            let line = format!("{file} has rows of {}, table '{name}' of {own}", found[0]);
            return Err(AdminError::Mismatch(line));
        }
        Ok(())
    }

    /// Checks that the cluster has room for a new table.
    fn new_table(
        &self,
        client: &Client,
        source: &EngramRows<'_>,
        schema: RowSchema,
    ) -> Result<(TableSpec, CreateOptions), AdminError> {
        let rows = source.total_rows();
        let is_sealed = self.optimizer.is_none();
        let master = !is_sealed && schema.is_float() && !schema.is_f32();
        let kind = TableKind::Dense { rows };
        let spec = TableSpec {
            engram: source.numbers.clone().map(Box::new),
            optimizer: self.optimizer.unwrap_or(Optimizer::None),
            master,
            ..self.base.new_spec(client, kind, schema)
        };
        let file = self.base.file.display();
        spec.validate()
            .map_err(|error| AdminError::Mismatch(format!("{file}: {error}")))?;
        // A mutable table is `restoring` until it has all rows, so that nobody trains it early.
        let options = self.base.create_options();
        let options = options.to_load(is_sealed).restoring(!is_sealed);
        let copies = options.table_options().map_err(Refusal::from)?.copies();
        capacity::check_cluster(client, &file, (spec.clone(), copies), rows, is_sealed, 0)?;
        Ok((spec, options))
    }

    /// Creates a mutable table with these rows. It is dropped if that fails.
    fn assign(
        &self,
        client: &Client,
        (spec, options): (TableSpec, CreateOptions),
        source: &mut dyn RowSource<AdminError>,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let name = &self.base.name;
        let table = client.create_table_with(spec, options)?;
        let settings = bulk::push_settings(false, Some(self.base.version.deadline()));
        let mark = Mark::OF_NEW_TABLE;
        bulk::copy(source, &mut bulk::assign_to(&table, settings), progress)
            .and_then(|()| Ok(mark.clear(client, name, &table, Vec::new())?))
            .inspect_err(|_| bulk::drop_if_unpublished(client, name, &table, mark))
    }
}

/// Refuses rows whose source differs from the table in `pad_ends_text`: whether n-grams restart
/// after the end-of-text id. Lookups would find the wrong rows. With `force` it returns a warning.
pub(crate) fn check_rule(
    table: &TableMap,
    pad_ends_text: bool,
    checks: VersionChecks,
) -> Result<Option<String>, Refusal> {
    if table.options.pad_ends_text == pad_ends_text {
        return Ok(None);
    }
    let how = if pad_ends_text {
        "continue across"
    } else {
        "restart after"
    };
    checks.fail(format!(
        "the n-grams of table '{}' {how} the end-of-text id, and those of these rows do not, so \
         they need a new table",
        table.spec.full_name()
    ))
}

//! The rows of an import with their keys. They are checked against the target table before the
//! first row is sent.

use std::path::{Path, PathBuf};

use mneme_client::TableReport;
use mneme_files::{
    self as files, Column, Dropped, FileError, KeyColumn, KeysError, KeysFrom, ReadOptions,
    RowFile, RowKeys, Spool, Wanted, find_duplicates,
};
use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{KeyType, Optimizer, Plane, RowSchema, TableKind, TableSpec};

use super::{Existing, Import};
use crate::bulk::{Batch, Keys, RowSink, RowSource, elements, quantize_remedy};
use crate::text::of;
use crate::{AdminError, Definition, Meaning, Refused};

/// The column that pandas makes of an index without a name.
const PANDAS_INDEX: &str = "__index_level_0__";

/// The error for a file whose rows or keys do not fit the table.
fn mismatch<T>(line: String) -> Result<T, AdminError> {
    Err(AdminError::Mismatch(line))
}

/// The rows of a file with their keys, ready to be sent.
pub(super) struct FileRows {
    pub file: RowFile,
    /// The key of each row that is sent, or its row id in an existing dense table. With `None` rows
    /// count from 0.
    pub keys: Option<Spool>,
    /// The rows of the file that are not sent.
    pub dropped: Dropped,
    /// The rows that are left out because another row has their key.
    pub duplicate_rows: u64,
    /// The schema in which the rows are stored, after any quantization.
    pub schema: RowSchema,
    /// What an export says of its table, unless the user has chosen among its columns.
    pub definition: Option<Definition>,
    /// The file of the keys, if they have one of their own.
    pub key_file: Option<PathBuf>,
    /// Whether the keys were written as signed integers.
    is_signed: bool,
    /// What the user should check, beside the file's own warnings.
    pub warnings: Vec<String>,
}

impl FileRows {
    /// Opens the file, for a new table or an `existing` one.
    pub fn open(import: &Import, existing: Option<&Existing>) -> Result<Self, AdminError> {
        let spec = existing.map(|own| &own.listed.spec);
        let key_file = import.keys.as_deref().filter(|path| is_file(path));
        let key_type = key_type(import, spec)?;
        let is_chosen = import.tensor.is_some() || !import.values.is_empty();
        let definition = Definition::of_file(&import.file).filter(|_| !is_chosen);
        let source_spec = spec.map(|spec| import.source_spec(spec));
        let planes = match (&source_spec, &definition) {
            (Some(spec), _) => &spec.schema.planes[..],
            (None, definition) => definition.as_ref().map_or(&[][..], |own| &own.planes),
        };
        let columns = existing.map_or(&[][..], |own| &own.options.columns);
        let mut file = open_file(import, source_spec.as_ref(), key_type, planes, columns)?;
        let mut warnings = Vec::new();
        let (keys, is_signed) = match key_file {
            Some(path) => (
                Some(keys_of_file(path, &file, import, &mut warnings)?),
                files::has_signed_keys(path),
            ),
            None => (file.take_spooled_keys()?, file.selection().signed_keys),
        };
        let mut source = Self {
            file,
            keys: None,
            dropped: Dropped::default(),
            duplicate_rows: 0,
            schema: RowSchema { planes: Vec::new() },
            definition,
            key_file: key_file.map(Path::to_owned),
            is_signed,
            warnings,
        };
        source.check_not_bare_codes(import)?;
        let origin = import.file.display().to_string();
        source.schema = import.version.schema_of(&source.file_schema(), &origin)?;
        match keys {
            Some(keys) => source.set_keys(import, keys, key_type)?,
            None if key_type == Some(KeyType::String) => {
                let origin = source.key_origin(import);
                let remedy = "name their column or file by --keys";
                return mismatch(format!("{origin} has no string ids: {remedy}"));
            }
            None => source.keep_positions(import, spec)?,
        }
        if let Some(spec) = spec {
            source.fits(import, spec)?;
        }
        Ok(source)
    }

    /// The metadata that the table should record. Negative ids mark a table as signed only with its
    /// first rows, and column names are recorded only if these rows become the whole table.
    pub fn meaning(
        &self,
        import: &Import,
        existing: Option<&Existing>,
    ) -> Result<Meaning, AdminError> {
        let dim = self.schema.dim() as usize;
        let defined = self.definition.as_ref().map(|own| &own.meaning);
        let mut meaning = defined.cloned().unwrap_or_default();
        if meaning.columns.len() != dim {
            meaning.columns.clear();
        }
        let has_names = existing.is_some_and(|own| !own.options.columns.is_empty());
        let names = &self.file.selection().element_names;
        if !names.is_empty() {
            // The file's reader has compared them with the table's.
            meaning.columns = if has_names { Vec::new() } else { names.clone() };
        }
        if self.is_signed && !meaning.signed_keys {
            self.for_each_key(|key, _| {
                meaning.signed_keys |= key.cast_signed() < 0;
                Ok(())
            })?;
        }
        let Some(own) = existing.filter(|_| meaning != Meaning::default()) else {
            return Ok(meaning);
        };
        let is_empty = |all: TableReport| all.rows == 0 && all.uncounted.is_empty();
        let is_first = own.listed.generation.0 == 0 && own.table.describe().is_ok_and(is_empty);
        let replaces_all = import.replace || import.seal && !import.merge;
        meaning.signed_keys &=
            is_first || replaces_all && defined.is_some_and(|own| own.signed_keys);
        let is_whole_dense = self.keys.is_none();
        if !(has_names || is_first || is_whole_dense || replaces_all) {
            meaning.columns.clear();
        }
        Ok(meaning)
    }

    /// Refuses to import quantized codes as plain values, unless the user selected that column.
    fn check_not_bare_codes(&self, import: &Import) -> Result<(), AdminError> {
        let columns = &self.file.selection().value_columns[..];
        let are_codes = matches!(columns, [only] if only.starts_with("codes@int"));
        let file = import.file.display();
        if self.file_schema().quantization().is_some() && import.create && !import.seal {
            return mismatch(format!(
                "{file} has quantized rows, which only a sealed table takes: give --seal"
            ));
        }
        if are_codes && import.tensor.is_none() && import.values.is_empty() {
            return mismatch(format!(
                "{file} has quantized rows: import it into an existing table of that quantization \
                 without --quantize, or export the values without --raw"
            ));
        }
        Ok(())
    }

    /// Converts the keys to the table's type, and checks that none repeats.
    fn set_keys(
        &mut self,
        import: &Import,
        keys: Spool,
        key_type: Option<KeyType>,
    ) -> Result<(), AdminError> {
        let mut origin = self.key_origin(import);
        let key_type = key_type.unwrap_or(keys.key_type());
        let keys = self.converted(keys, key_type, &origin)?;
        if key_type == KeyType::String {
            let mut padded = 0;
            keys.for_each(|_, entry| {
                padded += u64::from(files::is_padded(entry.id));
                Ok::<_, FileError>(())
            })?;
            self.warnings.extend(files::padded_warning(padded));
        }
        self.dropped = find_duplicates(&keys, import.on_duplicate)?.map_err(|mut cause| {
            if let KeysError::Duplicates(duplicates) = &mut cause {
                for (text, first, second) in &mut duplicates.named {
                    if let (KeyType::U64, Ok(key)) = (key_type, text.parse()) {
                        *text = self.as_given(key);
                    }
                    *first = self.position(*first);
                    *second = self.position(*second);
                }
            }
            if let Some(other) = self.file.selection().other_ids.first() {
                origin += &format!(", though '{other}' may hold them");
            }
            AdminError::Keys { origin, cause }
        })?;
        self.duplicate_rows = self.dropped.count();
        if self.duplicate_rows == 0 {
            self.keys = Some(keys);
            return Ok(());
        }
        let kept = self.keys.insert(keys.sibling());
        let mut keeps = self.dropped.keeps();
        Ok(keys.for_each(|at, entry| if keeps(at)? { kept.push(entry) } else { Ok(()) })?)
    }

    /// Converts integers and their decimal strings to each other, and refuses an id that is too
    /// long.
    fn converted(&mut self, keys: Spool, to: KeyType, origin: &str) -> Result<Spool, AdminError> {
        let mut converted = Spool::new(to);
        match (keys.key_column(), to) {
            (KeyColumn::Strings(..=ID_BYTES_MAX), KeyType::String) => return Ok(keys),
            (KeyColumn::Strings(_), KeyType::String) => keys.for_each(|at, entry| {
                if entry.id.len() > ID_BYTES_MAX {
                    return mismatch(format!(
                        "{origin}: the id at position {at} is longer than {ID_BYTES_MAX} B"
                    ));
                }
                Ok(())
            })?,
            (KeyColumn::Strings(_), KeyType::U64) => keys.for_each(|_, entry| {
                self.is_signed |= entry.id.starts_with('-');
                match RowKeys::integer_of(entry.id) {
                    Ok(key) => Ok(converted.push(key)?),
                    Err(why) => mismatch(format!("{origin}: {why}")),
                }
            })?,
            (_, KeyType::String) => {
                keys.for_each(|_, entry| converted.push(&*self.as_given(entry.key)))?
            }
            (_, KeyType::U64) => return Ok(keys),
        }
        Ok(converted)
    }

    /// Calls `each` with the key of every row that is sent, and with the row's index in `file`.
    fn for_each_key(
        &self,
        mut each: impl FnMut(u64, u64) -> Result<(), AdminError>,
    ) -> Result<(), AdminError> {
        let Some(keys) = &self.keys else {
            return Ok(());
        };
        let mut keeps = self.dropped.keeps();
        let mut dropped = 0;
        keys.for_each(|at, entry| {
            while !keeps(at + dropped)? {
                dropped += 1;
            }
            each(entry.key, at + dropped)
        })
    }

    /// If rows were skipped, gives each remaining row its position in the file as its key, so that
    /// no row's id changes.
    fn keep_positions(
        &mut self,
        import: &Import,
        spec: Option<&TableSpec>,
    ) -> Result<(), AdminError> {
        let selection = self.file.selection();
        let skipped = selection.skipped_rows.len() as u64;
        let kind = spec.map(|spec| spec.kind);
        if skipped == 0 || kind == Some(TableKind::Hashed) && !import.no_keys {
            return Ok(());
        }
        if import.seal && !import.merge && matches!(kind, Some(TableKind::Dense { .. })) {
            let why = selection.first_skipped.as_deref().unwrap_or_default();
            return mismatch(format!(
                "{}: a new version of a dense table needs every row, so none can be skipped: {why}",
                import.file.display()
            ));
        }
        self.keys =
            Some(selection.kept_keys(Spool::of(KeyType::U64, 0..self.file.rows() + skipped)?)?);
        if spec.is_none() {
            self.warnings.push(
                "the table is hashed, so that each row keeps its position in the file as its key"
                    .into(),
            );
        }
        Ok(())
    }

    /// Converts an index among the rows that were not skipped into a position in the file.
    fn position(&self, row: usize) -> usize {
        let skipped = &self.file.selection().skipped_rows;
        skipped
            .iter()
            .fold(row, |at, skipped| at + usize::from(*skipped <= at as u64))
    }

    /// An integer key as the file has it: -1, and not its two's complement.
    fn as_given(&self, key: u64) -> String {
        if self.is_signed {
            key.cast_signed().to_string()
        } else {
            key.to_string()
        }
    }

    /// The key at position `at`, formatted as the file has it.
    pub fn key_text(&self, keys: &RowKeys, at: usize) -> String {
        keys.strings
            .as_ref()
            .map_or_else(|| self.as_given(keys.numbers[at]), |ids| ids[at].clone())
    }

    /// Where the keys come from, for error lines.
    fn key_origin(&self, import: &Import) -> String {
        let file = import.file.display();
        match (self.file.key_column(), &import.keys) {
            (Some(column), None) => {
                format!(
                    "{file}, keys in its column '{column}' (--keys takes others, --no-keys none)"
                )
            }
            (Some(column), Some(_)) => format!("{file}, keys in its column '{column}'"),
            (None, Some(path)) => path.display().to_string(),
            (None, None) => file.to_string(),
        }
    }

    /// Rows that will be sent.
    pub fn rows(&self) -> u64 {
        self.file.rows() - self.dropped.count()
    }

    /// The schema of the rows that are read.
    pub fn file_schema(&self) -> RowSchema {
        let planes = self.file.columns().iter().filter(|own| !own.is_state());
        let count = planes.clone().count();
        let plane = |column: &Column| Plane {
            name: match count {
                // A single plane gets a neutral name: a tensor's name only says where it came from.
                1 => "values".into(),
                _ => column.name.clone(),
            },
            dtype: column.dtype,
            width: column.width,
        };
        RowSchema {
            planes: planes.map(plane).collect(),
        }
    }

    /// Checks that the file's rows have the table's element types, and keys that the table accepts.
    fn fits(&mut self, import: &Import, spec: &TableSpec) -> Result<(), AdminError> {
        let file = import.file.display();
        let name = spec.full_name();
        let found = elements(&self.schema);
        let wanted = elements(&spec.schema);
        if found != wanted {
            let is_as_wide = self.schema.dim() == spec.schema.dim();
            let advice = if let Some(remedy) = quantize_remedy(&spec.schema, &self.schema) {
                format!(": {remedy}")
            } else if let Some(to) = spec.schema.dtype().filter(|_| is_as_wide) {
                format!(": --cast {to} converts them")
            } else if self.file.selection().value_columns.len() > 1 {
                ": --values names the columns of the rows".into()
            } else {
                String::new()
            };
            return mismatch(format!(
                "{file} has rows of {found}, table '{name}' of {wanted}{advice}"
            ));
        }
        let given = &self.schema.planes;
        for plane in spec.schema.planes.iter().filter(|_| given.len() > 1) {
            let differs = |own: &&Plane| own.name == plane.name && own.width != plane.width;
            if let Some(own) = given.iter().find(differs) {
                return mismatch(format!(
                    "{file}: '{}' has {} values, and that plane of table '{name}' has {}",
                    own.name, own.width, plane.width
                ));
            }
        }
        if import.replace && self.rows() == 0 {
            return mismatch(format!(
                "{file} has no rows: `mneme table reset {name}` empties a mutable table"
            ));
        }
        match (spec.kind, &self.keys) {
            (TableKind::Dense { .. }, None) if import.merge && !import.no_keys => {
                mismatch(format!(
                    "{file} has no row ids to merge by: give them with --keys, or positions by \
                     --no-keys"
                ))
            }
            (TableKind::Dense { .. }, _) if import.merge => Ok(()),
            (TableKind::Dense { .. }, _) if import.seal => self.order_version(import, spec),
            (TableKind::Dense { rows }, Some(_)) => self.check_row_ids(import, spec, rows),
            (TableKind::Dense { rows }, None) if rows != self.file.rows() => mismatch(format!(
                "{file} has {}, table '{name}' has {rows}: {}; --seal publishes them as a version \
                 of their own size, without optimizer state",
                of(self.file.rows(), "row"),
                if self.file.rows() < rows {
                    "give their row ids with --keys"
                } else {
                    "import them into a new table"
                }
            )),
            (TableKind::Hashed, None) if import.no_keys => {
                self.keys = Some(Spool::of(KeyType::U64, 0..self.file.rows())?);
                Ok(())
            }
            (TableKind::Hashed, None) => {
                let keys = if self.file.left_out().iter().any(|name| name == PANDAS_INDEX) {
                    format!("--keys {PANDAS_INDEX} for its pandas index")
                } else {
                    "--keys FILE.npy or a column of it".into()
                };
                mismatch(format!(
                    "table '{name}' is hashed and {file} has no keys: give {keys}, or --no-keys \
                     for positions"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the keys are valid row ids of a dense table of `rows` rows. Drops them if they
    /// are simply 0 to `rows` in order.
    fn check_row_ids(
        &mut self,
        import: &Import,
        spec: &TableSpec,
        rows: u64,
    ) -> Result<(), AdminError> {
        let name = &spec.full_name();
        let mut is_in_order = self.file.rows() == rows && self.rows() == rows;
        self.for_each_key(|id, at| {
            is_in_order &= id == at;
            if id < rows {
                return Ok(());
            }
            let given = self.as_given(id);
            let at = self.position(at as usize);
            let named = self.key_origin(import);
            let line = format!(
                "{named}: key {given} at position {at} is not a row id of table '{name}', which is \
                 dense and has {}",
                of(rows, "row")
            );
            Err(Refused::new(line, Refusal::RowOutOfRange { row: id, rows }).into())
        })?;
        if is_in_order {
            self.keys = None;
        }
        Ok(())
    }

    /// Sorts the rows of a dense table's new version by id. The version may have any number of
    /// rows, but their ids must start at 0 and have no gap.
    fn order_version(&mut self, import: &Import, spec: &TableSpec) -> Result<(), AdminError> {
        let file = import.file.display();
        let found = self.rows();
        let name = &spec.full_name();
        if found == 0 && spec.kind != (TableKind::Dense { rows: 0 }) {
            return mismatch(format!(
                "{file} has no rows, and a new version would replace all of table '{name}'"
            ));
        }
        let mut last = None;
        let mut is_in_order = self.file.rows() == found;
        self.for_each_key(|id, at| {
            last = last.max(Some(id));
            is_in_order &= id == at;
            if self.is_signed && id.cast_signed() < 0 {
                let key = self.as_given(id);
                let at = self.position(at as usize);
                return mismatch(format!(
                    "{file}: key {key} at position {at} is not a row id of table '{name}', which \
                     is dense"
                ));
            }
            Ok(())
        })?;
        if let Some(last) = last.filter(|last| *last >= found) {
            return mismatch(format!(
                "{file} has {found} of the {} rows from 0 to {last}, and a new version of table \
                 '{name}' needs all of them",
                u128::from(last) + 1
            ));
        }
        let dropped = std::mem::take(&mut self.dropped);
        if let Some(ids) = self.keys.take().filter(|_| !is_in_order) {
            let mut ids = ids.reader();
            let mut keeps = dropped.keeps();
            self.file.order_by(|at| {
                if keeps(at)? {
                    Ok(ids.advance()?.map(|entry| entry.key))
                } else {
                    Ok(None)
                }
            })?;
        }
        Ok(())
    }
}

impl RowSource<AdminError> for FileRows {
    fn total_rows(&self) -> u64 {
        self.rows()
    }

    fn keys(&self) -> Option<&Spool> {
        self.keys.as_ref()
    }

    fn send_to(&mut self, send: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        let stride = self.file.row_bytes();
        let Some(keys) = &self.keys else {
            return self.file.send_to(send);
        };
        let mut keys = keys.reader();
        let mut keeps = self.dropped.keeps();
        let mut positions = 0..;
        self.file.send_to(&mut |read| {
            let mut rows = read.rows.clone();
            if self.dropped.count() > 0 {
                let mut kept = Vec::new();
                for (row, at) in rows.chunks_exact(stride).zip(&mut positions) {
                    if keeps(at)? {
                        kept.extend_from_slice(row);
                    }
                }
                rows = kept.into();
            }
            let count = rows.len() / stride;
            let (own, _) = keys.take(count)?;
            send(&Batch::new(Keys::select(&own, 0..count), rows))
        })
    }
}

fn open_file(
    import: &Import,
    spec: Option<&TableSpec>,
    key_type: Option<KeyType>,
    planes: &[Plane],
    columns: &[String],
) -> Result<RowFile, AdminError> {
    let column = import.keys.as_ref().map(|name| name.to_string_lossy());
    let state = state(import, spec)?;
    let mut options = ReadOptions::from(Wanted {
        key_type,
        state: &state,
        cast: import.version.cast,
        text_dtype: spec.and_then(|spec| spec.schema.dtype()),
        tensor: import.tensor.as_deref(),
        planes: Some(planes).filter(|planes| planes.len() > 1),
        dtype: import.dtype,
        keys: match &column {
            _ if import.no_keys || import.keys.as_deref().is_some_and(is_file) => {
                KeysFrom::Position
            }
            Some(name) => KeysFrom::Column(name),
            None => KeysFrom::Name,
        },
        ..Wanted::default()
    });
    options.values = &import.values;
    options.columns = columns;
    options.skip_bad_rows = import.skip_bad_rows;
    options.dim = spec.map(|spec| spec.schema.dim());
    // The loader records the digest of the rows that it casts, for later deltas.
    options.defers_cast = import.seal && import.version.quantize.is_none() && !import.dry_run;
    options.planes_of_empty = spec
        .filter(|_| import.merge || !import.delete_keys.numbers.is_empty())
        .map(|spec| &spec.schema.planes[..]);
    let opened = files::open_with(&import.file, &options);
    opened.map_err(|error| match spec.and_then(|spec| spec.schema.quantization()) {
        Some(own) if !matches!(error, FileError::Io { .. }) => AdminError::Mismatch(format!(
            "table '{}' is quantized: give --quantize {own}, or a file of `mneme export --raw`: \
             {error}",
            import.name
        )),
        _ => error.into(),
    })
}

/// Reads the keys from a separate key file, and leaves out the keys of skipped rows.
fn keys_of_file(
    path: &Path,
    rows: &RowFile,
    import: &Import,
    warnings: &mut Vec<String>,
) -> Result<Spool, AdminError> {
    let (keys, doubt) = files::keys_and_doubt(path)?;
    // A header that was mistaken for a key makes the number of keys differ from the number of rows.
    let guess = doubt.and_then(|doubt| doubt.guess(KeyType::U64));
    warnings.extend(guess.map(|why| format!("{}: {why}", path.display())));
    let selection = rows.selection();
    let found = keys.count();
    let wanted = rows.rows() + selection.skipped_rows.len() as u64;
    if found != wanted {
        let keys = of(found, "key");
        let rows = of(wanted, "row");
        let file = import.file.display();
        return mismatch(format!(
            "{}: {keys} for the {rows} of {file}",
            path.display()
        ));
    }
    Ok(selection.kept_keys(keys)?)
}

/// Whether a file of this name exists. A file takes precedence over a column of the same name.
fn is_file(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|about| !about.is_dir())
}

/// The required key type, if the existing table or the caller specifies one.
fn key_type(import: &Import, spec: Option<&TableSpec>) -> Result<Option<KeyType>, AdminError> {
    match (spec.map(|spec| spec.key_type), import.key_type) {
        (Some(has), Some(asked)) if has != asked => Err(AdminError::Options(format!(
            "table '{}' has {has} keys, --key-type says {asked}",
            import.name
        ))),
        (has, asked) => Ok(has.or(asked)),
    }
}

/// The optimizer state that is to be read.
fn state(import: &Import, spec: Option<&TableSpec>) -> Result<Vec<Column>, AdminError> {
    match spec {
        _ if !import.state => Ok(Vec::new()),
        Some(spec) if spec.optimizer != Optimizer::None || spec.master => {
            Ok(spec.state_parts().iter().map(Column::from).collect())
        }
        _ => Err(AdminError::Options(format!(
            "table '{}' has no optimizer, and so no state: leave --state out, or import into a \
             table that was created with the optimizer",
            import.name
        ))),
    }
}

//! Opens a parquet file for its rows: chooses the columns, sizes them, and decodes all of it once.

use std::collections::HashMap;
use std::iter::repeat_n;
use std::path::Path;

use mneme_proto::limits::ROW_BYTES_MAX;
use mneme_proto::schema::Dtype;
use mneme_proto::string_ids::KeyType;

use super::cursor::Cursor;
use super::footer::ParquetFile;
use super::guard::guarded;
use super::leaf::{LeafReader, Scalar, Value};
use super::pages::PageLimits;
use super::pandas::Index;
use super::schema::{self, Shape};
use super::slot::Slot;
use super::{PLANES, PlaneNote, keys};
use crate::bad_rows::BadRows;
use crate::cells::{self, usual_length};
use crate::columns::{self, Choice, Field, Kind, Origin, names};
use crate::element::Element;
use crate::limits::{
    CLAIM_FREE_BYTES, CLAIM_RATIO_MAX, PARQUET_DECODED_RATIO_MAX, SAMPLE_ROWS, SKIPPED_ROW_BYTES,
    STRING_KEY_BYTES,
};
use crate::options::PlaneColumn;
use crate::row_keys::integer;
use crate::rows::{Body, CATCH_UP, Keys, ROW_SEED, Selection, VALUES, width_of};
use crate::{Column, FileError, Form, ReadOptions, RowFile, Spool, state};

/// What a parquet file inherits from the folder that it is a part of.
#[derive(Default)]
pub(super) struct Context<'a> {
    /// The partition columns, from the `NAME=VALUE` folders above the file.
    pub partition: &'a [(String, String)],
    /// The value columns of the first part. The same columns are read in that order.
    pub order: &'a [String],
    /// The number of files in the folder. They split the allowance `CLAIM_FREE_BYTES` equally.
    pub parts: u64,
}

/// Opens a file and decodes all of it once.
pub(crate) fn open(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let context = Context::default();
    guarded(path, || {
        Table::new(ParquetFile::open(path)?, options, &context).read(&context)
    })
}

/// Opens one part of a folder. Returns `None` if the part has no rows.
pub(super) fn open_part(
    path: &Path,
    options: &ReadOptions<'_>,
    context: &Context<'_>,
) -> Result<Option<RowFile>, FileError> {
    guarded(path, || {
        let file = Some(ParquetFile::open(path)?).filter(|file| file.rows > 0);
        file.map(|file| Table::new(file, options, context).read(context))
            .transpose()
    })
}

/// Reads the keys of a file, if it has a column of them, whatever the others hold.
/// The flag says whether they are signed.
pub(crate) fn keys_of(
    path: &Path,
    doubt: &mut Option<crate::Doubt>,
) -> Result<Option<(Spool, bool)>, FileError> {
    guarded(path, || {
        let options = ReadOptions::default();
        let table = Table::new(ParquetFile::open(path)?, &options, &Context::default());
        let key = columns::only_key(&table.fields, false, doubt);
        let key = key.map_err(|why| table.unsuitable(why))?;
        key.map(|at| table.keys(at, &mut BadRows::default()))
            .transpose()
    })
}

/// A file whose columns are known.
struct Table<'a> {
    file: ParquetFile,
    options: &'a ReadOptions<'a>,
    notes: Vec<PlaneNote>,
    index: Option<Index>,
    fields: Vec<Field>,
    shapes: Vec<Shape>,
    /// The memory that the file's keys may take. The same budget applies to its unpacked pages.
    budget: u64,
}

impl<'a> Table<'a> {
    fn new(file: ParquetFile, options: &'a ReadOptions<'a>, context: &Context<'_>) -> Self {
        // If the note cannot be parsed, the types of the columns decide.
        let notes: Vec<PlaneNote> = file
            .note(PLANES)
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let (mut fields, mut shapes) = schema::columns(&file, &notes, options.dtype);
        let index = Index::of(&file.metadata, file.rows);
        if let Some(index) = &index {
            match fields.iter_mut().find(|field| field.name == index.name()) {
                Some(field) if index.range().is_none() => field.origin = Origin::Index,
                None if index.range().is_some() => {
                    fields.push(Field {
                        origin: Origin::Index,
                        ..Field::new(index.name(), Kind::Integer)
                    });
                    shapes.push(Shape::Range);
                }
                _ => (),
            }
        }
        for (name, value) in context.partition {
            if fields.iter().all(|field| field.name != *name) {
                let kind = if cells::is_integer(value) {
                    Kind::Integer
                } else {
                    Kind::Text
                };
                fields.push(Field {
                    origin: Origin::Partition,
                    ..Field::new(name, kind)
                });
                shapes.push(Shape::Partition(value.clone()));
            }
        }
        let budget = CLAIM_FREE_BYTES / context.parts.max(1)
            + file.source.bytes.saturating_mul(CLAIM_RATIO_MAX);
        Self {
            file,
            options,
            notes,
            index,
            fields,
            shapes,
            budget,
        }
    }

    fn unsuitable(&self, why: String) -> FileError {
        FileError::unsuitable(&self.file.source.path, why)
    }

    /// Samples the string columns to detect vectors written as text. If the file has a native
    /// vector column, only columns with vector-like names are sampled, and none if the native
    /// column is clearly named as the embedding.
    fn sample_strings(&mut self) {
        let typed = || self.fields.iter().filter(|own| own.kind == Kind::Vector);
        if typed().any(|field| names::is_vector(&field.name)) {
            return;
        }
        let has_typed = typed().next().is_some();
        for (field, shape) in self.fields.iter_mut().zip(&self.shapes) {
            let Shape::Leaves(leaves) = shape else {
                continue;
            };
            if field.kind != Kind::Text
                || leaves[0].scalar != Scalar::Text
                || names::may_hold_keys(&field.name)
                || has_typed && !names::may_be_vector(&field.name)
            {
                continue;
            }
            let limits = PageLimits {
                page_bytes: self.budget,
                list_values: 1,
            };
            let mut reader = LeafReader::new(&leaves[0], limits, 1);
            let mut sample = Vec::new();
            for _ in 0..self.file.rows.min(SAMPLE_ROWS as u64) {
                // Damage matters only if the column is chosen, and is reported then.
                let Ok(values) = reader.next(&self.file) else {
                    break;
                };
                if let Some(Value::Bytes(text)) = values.map(|values| reader.get(values.start)) {
                    let start = &text[..text.len().min(ROW_BYTES_MAX as usize)];
                    sample.push(String::from_utf8_lossy(start).into_owned());
                }
            }
            field.kind = cells::kind_of_strings(sample.iter().map(String::as_str));
        }
    }

    fn read(mut self, context: &Context<'_>) -> Result<RowFile, FileError> {
        self.sample_strings();
        let choice = columns::choose(&self.fields, &self.options.request());
        let mut choice = choice.map_err(|why| self.unsuitable(why))?;
        let order: HashMap<&String, usize> = context.order.iter().zip(0..).collect();
        let position = |at: &usize| *order.get(&self.fields[*at].name).unwrap_or(&usize::MAX);
        choice.values.sort_by_key(position);
        let (columns, slots) = self.layout(&choice)?;
        let mut selection = Selection::of(&self.fields, &choice);
        selection
            .left_out
            .retain(|name| columns.iter().all(|column| column.name != *name));
        selection.row_seed = self.file.note(ROW_SEED).and_then(|text| text.parse().ok());
        selection.catches_up = self.file.note(CATCH_UP).is_some();
        let rows = self.file.rows;
        let row_bytes = columns.iter().map(Column::bytes).sum::<usize>() as u64;
        let bytes = self.file.source.bytes;
        let decoded_max = bytes.saturating_mul(PARQUET_DECODED_RATIO_MAX);
        if rows.saturating_mul(row_bytes) > self.budget.saturating_add(decoded_max) {
            return Err(self.unsuitable(format!(
                "it claims {rows} rows of {row_bytes} B, over the limit for a file of {bytes} B"
            )));
        }
        if self.options.skip_bad_rows && rows.saturating_mul(SKIPPED_ROW_BYTES) > self.budget {
            return Err(self.unsuitable(format!(
                "it claims {rows} rows, too many to list the bad ones for a file of {bytes} B: \
                 leave --skip-bad-rows out"
            )));
        }
        let mut bad = BadRows::new(self.options);
        let mut keys = Keys::default();
        if let Some(at) = choice.key {
            let read;
            (read, selection.signed_keys) = self.keys(at, &mut bad)?;
            keys = Keys::read(read, &self.fields[at].name);
        }
        let path = self.file.source.path.clone();
        let (cursor, bad) =
            Cursor::check(self.file, slots, self.budget.max(CLAIM_FREE_BYTES), bad)?;
        bad.report(&mut selection);
        Ok(RowFile {
            path,
            rows,
            columns,
            keys,
            selection,
            body: Body::Encoded(Box::new(cursor)),
        })
    }

    /// The keys in a column, and whether they are signed numbers.
    fn keys(&self, at: usize, bad: &mut BadRows) -> Result<(Spool, bool), FileError> {
        let name = &self.fields[at].name;
        let rows = self.file.rows;
        let fits = |each: u64| {
            if rows.saturating_mul(each) <= self.budget {
                Ok(rows as usize)
            } else {
                Err(keys::too_many(&self.file, self.budget))
            }
        };
        match (&self.shapes[at], self.index.as_ref().and_then(Index::range)) {
            (Shape::Leaves(leaves), _) => {
                let is_signed = match leaves[0].scalar {
                    Scalar::Integer { signed, .. } => signed,
                    // Decimals may hold u64 keys from 2^63 on.
                    Scalar::Decimal { .. } => false,
                    other => other.is_number(),
                };
                let keys = keys::read(&self.file, &leaves[0], self.budget, bad)?;
                Ok((keys, is_signed))
            }
            (Shape::Range, Some(range)) => {
                fits(8).and_then(|_| Ok((Spool::of(KeyType::U64, range.keys())?, true)))
            }
            (Shape::Partition(value), _) if value != "__HIVE_DEFAULT_PARTITION__" => {
                match integer(value).filter(|_| cells::is_integer(value)) {
                    Some(key) => Ok((
                        Spool::of(KeyType::U64, repeat_n(key, fits(8)?))?,
                        value.starts_with('-'),
                    )),
                    None => {
                        let ids = repeat_n(&**value, fits(STRING_KEY_BYTES + value.len() as u64)?);
                        Ok((Spool::of(KeyType::String, ids)?, false))
                    }
                }
            }
            _ => Err(self.unsuitable(format!(
                "its column '{name}' holds no keys: name another by --keys, or say --no-keys"
            ))),
        }
    }

    /// A row's planes and optimizer state, and the slots (parquet columns) that fill them.
    fn layout(&self, choice: &Choice) -> Result<(Vec<Column>, Vec<Slot>), FileError> {
        let mut columns = Vec::new();
        let mut slots = Vec::new();
        for plane in choice.values.chunks(if choice.as_planes {
            1
        } else {
            choice.values.len()
        }) {
            let (column, own) = self.plane(plane)?;
            columns.push(column);
            slots.extend(own);
        }
        let names = Vec::from_iter(self.fields.iter().map(|field| field.name.as_str()));
        let found = state::find(&names, self.options.state).map_err(|why| self.unsuitable(why))?;
        for (at, column) in found.into_iter().zip(self.options.state) {
            match &self.slots(at)?[..] {
                [slot] if slot.values().scalar.element().is_state_of(column.form) => {
                    slots.push(Slot {
                        bytes: column.bytes(),
                        ..slot.clone()
                    })
                }
                _ => return Err(self.unsuitable(state::misfit(column))),
            }
            columns.push(column.clone());
        }
        Ok((columns, slots))
    }

    /// The slots of a value column, not sized yet.
    fn slots(&self, at: usize) -> Result<Vec<Slot>, FileError> {
        let name = &self.fields[at].name;
        let slot = |leaves| Slot {
            name: name.clone(),
            leaves,
            as_double: false,
            bytes: 0,
        };
        let what = match &self.shapes[at] {
            Shape::Leaves(leaves) => {
                return Ok(leaves.iter().map(|leaf| slot(vec![leaf.clone()])).collect());
            }
            Shape::Spark(leaves) => return Ok(vec![slot(leaves.clone())]),
            Shape::Unreadable => "is nested, and a row is one list of numbers",
            Shape::Range | Shape::Partition(_) => "is not stored in the file",
        };
        Err(self.unsuitable(format!(
            "column '{name}' {what}: --values names the columns of the rows"
        )))
    }

    /// The plane that these columns form.
    fn plane(&self, fields: &[usize]) -> Result<(Column, Vec<Slot>), FileError> {
        let mut slots = Vec::new();
        for at in fields {
            slots.extend(self.slots(*at)?);
        }
        let name = slots[0].name.clone();
        let is_single = fields.len() == 1;
        let note = self.notes.iter().find(|own| is_single && own.name == name);
        let (dtype, form) = self.type_of(&slots, note)?;
        let element_bytes = if form == Form::Double {
            8
        } else {
            dtype.bytes() as usize
        };
        for slot in &mut slots {
            slot.as_double = form == Form::Double;
            slot.bytes = match note.filter(|_| self.file.rows == 0) {
                Some(note) => note.dim as usize * element_bytes,
                None if slot.is_single() => slot.value_bytes(),
                None => self.usual_bytes(slot)?,
            };
            if !slot.bytes.is_multiple_of(element_bytes) {
                return Err(self.unsuitable(format!(
                    "column '{}' has rows of {} B, no whole number of {dtype}",
                    slot.name, slot.bytes
                )));
            }
        }
        let bytes: usize = slots.iter().map(|slot| slot.bytes).sum();
        let width = (bytes / element_bytes) as u64;
        if width > ROW_BYTES_MAX.into() {
            return Err(self.unsuitable(format!(
                "column '{name}' has rows of {width} elements, over the limit of {ROW_BYTES_MAX}"
            )));
        }
        let width = width_of(&self.file.source.path, &format!("column '{name}'"), width)?;
        let name = if is_single { &name } else { VALUES };
        Ok((Column::new(name, dtype, width, form), slots))
    }

    /// The type of the plane that these slots form.
    fn type_of(
        &self,
        slots: &[Slot],
        note: Option<&PlaneNote>,
    ) -> Result<(Dtype, Form), FileError> {
        // A binary value is a whole row: any dtype may be in it.
        let of_bytes = note.map(|note| note.dtype).or(self.options.dtype);
        let members: Vec<PlaneColumn<'_>> = slots
            .iter()
            .map(|slot| {
                let leaf = slot.values();
                let element = match (leaf.scalar, of_bytes) {
                    _ if slot.leaves.len() > 1 => Element::Double,
                    (Scalar::Bytes(_), Some(dtype)) => Element::Row(dtype),
                    (scalar, _) => scalar.element(),
                };
                PlaneColumn {
                    name: &slot.name,
                    element,
                    written: &leaf.written,
                    is_list: leaf.depth > 0,
                }
            })
            .collect();
        let is_untyped = |own: &&PlaneColumn<'_>| matches!(own.element, Element::Untyped(_));
        if let Some(PlaneColumn { name, written, .. }) = members.iter().find(is_untyped) {
            let why =
                format!("column '{name}' is {written}, bytes without a type: say which by --dtype");
            return Err(self.unsuitable(why));
        }
        self.options
            .plane_of_all(&members)
            .map_err(|why| self.unsuitable(why))
    }

    /// The most common decoded size, in bytes, among the first readable cells of a column.
    fn usual_bytes(&self, slot: &Slot) -> Result<usize, FileError> {
        let limits = PageLimits {
            page_bytes: self.budget.max(CLAIM_FREE_BYTES),
            list_values: ROW_BYTES_MAX.into(),
        };
        let mut readers = slot.readers(limits, 1);
        let mut lengths = Vec::new();
        let mut first_fault = None;
        // A column that begins with more bad cells than this is taken for unreadable.
        for row in 0..self.file.rows.min(crate::limits::PARQUET_LIST_MAX) {
            let mut cell = Vec::new();
            match slot.read(&self.file, &mut readers, &mut cell) {
                Ok(()) => lengths.push(cell.len()),
                Err(fault) => {
                    let why = fault.describe(&slot.name, slot.values().depth > 0, row);
                    first_fault.get_or_insert(why.map_err(|why| {
                        FileError::malformed(&self.file.source.path, "parquet", why)
                    })?);
                }
            }
            if lengths.len() == SAMPLE_ROWS {
                break;
            }
        }
        usual_length(&lengths).ok_or_else(|| {
            self.unsuitable(match first_fault {
                Some(why) => format!("{why}; --values names the columns of the rows"),
                None => format!(
                    "column '{}' has no row from which the row length can be read",
                    slot.name
                ),
            })
        })
    }
}

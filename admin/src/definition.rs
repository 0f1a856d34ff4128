//! The metadata that says what a table's rows mean. Imports, exports and publishes preserve it.

use std::collections::BTreeSet;
use std::path::Path;

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, TableOptions};
use mneme_proto::engram::EngramSpec;
use mneme_proto::limits::COLUMN_NAMES_BYTES_MAX;
use mneme_proto::map::TableMap;
use mneme_proto::schema::{KeyType, Plane, RowSchema, TableKind, TableSpec};
use serde::{Deserialize, Serialize};

use crate::AdminError;
use crate::text::listed;

/// What a source of rows says about them beyond their types.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Meaning {
    /// Whether the table is to be marked as [signed](TableOptions::signed_keys).
    pub signed_keys: bool,
    /// The [name of each element](TableOptions::columns) of a row, if they are known.
    pub columns: Vec<String>,
}

impl Meaning {
    pub(crate) fn of(options: &TableOptions) -> Self {
        Self {
            signed_keys: options.signed_keys,
            columns: options.columns.clone(),
        }
    }

    /// Refuses rows that have the columns of `table` in another order, and warns of other names.
    pub(crate) fn check(&self, table: &TableMap) -> Result<Option<String>, AdminError> {
        let own = &table.options.columns;
        if own.is_empty() || self.columns.is_empty() || *own == self.columns {
            return Ok(None);
        }
        let name = table.spec.full_name();
        let line = format!(
            "table '{name}' has the columns {}, but these rows have {}",
            listed(own),
            listed(&self.columns)
        );
        let rename = format!("`mneme table set {name} --columns` renames the table's columns");
        if BTreeSet::from_iter(own) == BTreeSet::from_iter(&self.columns) {
            Err(AdminError::Mismatch(format!(
                "{line}: its readers would get the wrong features, so use another table"
            )))
        } else {
            Ok(Some(format!(
                "{line}, which are taken in this order: {rename}"
            )))
        }
    }

    /// Records the column names and the signed-keys flag in a table that lacks them. A failure is
    /// only a warning, because the rows may be stored already.
    pub fn record(&self, client: &Client, table: &Table) -> Option<String> {
        let map = table.map();
        let name = map.spec.full_name();
        let may_be_signed = (map.spec.kind, map.spec.key_type) == (TableKind::Hashed, KeyType::U64);
        let set = |option: &str, value| client.set_table(&name, &[(option.into(), value)]);
        let mut warning = None;
        if map.options.columns.is_empty() && self.columns.len() == map.spec.schema.dim() as usize {
            let names = self.columns.join(",");
            let is_too_long = names.len() > COLUMN_NAMES_BYTES_MAX;
            // Without the grant admin, the names are silently not recorded.
            if let Err(error) = set(TableOptions::COLUMNS, names)
                && is_too_long
            {
                let line =
                    format!("table '{name}' does not record the order of its columns: {error}");
                warning = Some(line);
            }
        }
        if self.signed_keys
            && may_be_signed
            && !map.options.signed_keys
            && let Err(error) = set(TableOptions::SIGNED_KEYS, true.to_string())
        {
            warning.get_or_insert(format!(
                "table '{name}' returns negative ids as unsigned ones until `mneme table set \
                 {name} --signed-keys` has succeeded: {error}"
            ));
        }
        warning
    }
}

/// Everything other than keys and rows that determines how a table answers a pull. An export keeps
/// it as JSON in its metadata, and so does an Arrow schema.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    pub(crate) planes: Vec<Plane>,
    pub(crate) default_value: f32,
    pub(crate) padding_key: Option<u64>,
    pub(crate) engram: Option<Box<EngramSpec>>,
    pub(crate) pad_ends_text: bool,
    pub(crate) padded: bool,
    pub(crate) meaning: Meaning,
}

impl Definition {
    /// The key in the metadata.
    pub const NOTE: &str = "mneme.table";

    /// The definition of a table whose rows are given in `schema`.
    pub(crate) fn of(map: &TableMap, schema: &RowSchema) -> Self {
        Self {
            planes: schema.planes.clone(),
            default_value: map.spec.default_value,
            padding_key: map.spec.padding_key,
            engram: map.spec.engram.clone(),
            pad_ends_text: map.options.pad_ends_text,
            padded: map.options.padded,
            meaning: Meaning::of(&map.options),
        }
    }

    /// The definition of a table's decoded rows, for a data frame. It leaves out Engram numbers,
    /// which may be large.
    #[must_use]
    pub fn for_frames(map: &TableMap) -> Self {
        Self {
            engram: None,
            pad_ends_text: false,
            ..Self::of(map, &map.spec.schema.decoded())
        }
    }

    /// Reads the definition from a file's metadata. A damaged file gives `None`: its format's
    /// reader reports a better error.
    pub(crate) fn of_file(path: &Path) -> Option<Self> {
        serde_json::from_str(&mneme_files::note(path, Self::NOTE).ok()??).ok()
    }

    /// Names the parts of the definition that a file without metadata loses.
    pub(crate) fn beyond_rows(&self) -> Vec<&'static str> {
        let has_planes = !matches!(&self.planes[..], [only] if only.name == "values");
        let is_signed = self.meaning.signed_keys;
        let all = [
            (has_planes, "planes"),
            (self.default_value.to_bits() != 0, "default value"),
            (self.padding_key.is_some(), "padding key"),
            (self.engram.is_some(), "Engram numbers"),
            (self.padded, "padding of values"),
            (is_signed, "mark of signed ids (if none is negative)"),
            (!self.meaning.columns.is_empty(), "names of columns"),
        ];
        let lost = all.into_iter().filter(|(has, _)| *has);
        lost.map(|(_, what)| what).collect()
    }

    pub(crate) fn schema(&self) -> RowSchema {
        RowSchema {
            planes: self.planes.clone(),
        }
    }

    /// Gives a new table this definition. Returns false and changes nothing if it does not fit the
    /// rows, as happens when another program has changed them and kept the metadata.
    pub(crate) fn apply(&self, spec: &mut TableSpec, options: &mut CreateOptions) -> bool {
        let schema = self.schema();
        if schema.validate().is_err() || schema.dim() != spec.schema.dim() {
            return false;
        }
        let is_dense = spec.kind != TableKind::Hashed;
        let defined = TableSpec {
            schema: if schema.is_stored_like(&spec.schema) {
                schema
            } else {
                spec.schema.clone()
            },
            default_value: self.default_value,
            padding_key: self.padding_key,
            engram: self.engram.clone().filter(|_| is_dense),
            ..spec.clone()
        };
        if defined.validate().is_err() {
            return false;
        }
        *options = options
            .padded(self.padded && TableOptions::check_paddable(&defined).is_ok())
            .pad_ends_text(self.pad_ends_text && defined.engram.is_some());
        *spec = defined;
        true
    }
}

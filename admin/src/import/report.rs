//! What an import reports.

use mneme_files::listed;
use serde::Serialize;

use crate::text::{bytes, of};

/// What was imported.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Imported {
    /// The table's name.
    pub table: String,
    /// Rows that were stored.
    pub rows: u64,
    /// Their bytes, without keys.
    pub bytes: u64,
    /// `mutable`, `sealed`, or `waiting` for its publication.
    pub state: &'static str,
    /// The number of the version; 0 for a mutable table.
    pub generation: u64,
    /// The rows of the mutable table that the version replaced, if it had any. They are kept for a
    /// rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_rows: Option<u64>,
    /// The column of the file that the keys were taken from.
    pub key_column: Option<String>,
    /// Columns of the file that are neither keys nor values.
    pub left_out: Vec<String>,
}

impl Imported {
    /// The report on rows that came from no named columns.
    #[must_use]
    pub fn new(table: &str, rows: u64, bytes: u64, state: &'static str, generation: u64) -> Self {
        Self {
            table: table.to_owned(),
            rows,
            bytes,
            state,
            generation,
            replaced_rows: None,
            key_column: None,
            left_out: Vec::new(),
        }
    }

    /// What was imported, for people.
    #[must_use]
    pub fn text(&self) -> String {
        let (rows, size) = (of(self.rows, "row"), bytes(self.bytes));
        let how = match self.generation {
            0 => self.state.to_owned(),
            generation => format!("{} as generation {generation}", self.state),
        };
        format!(
            "table '{}': {rows}, {size}, {how}{}{}",
            self.table,
            self.keys_text(),
            self.replaced_text()
        )
    }

    fn replaced_text(&self) -> String {
        self.replaced_rows.map_or_else(String::new, |rows| {
            let (rows, name) = (of(rows, "row"), &self.table);
            format!(
                "\nit replaced a mutable table of {rows}, which is kept on disk with its optimizer \
                 state: `mneme table rollback {name}` brings it back, `mneme table release {name} \
                 --mutable` deletes it"
            )
        })
    }

    /// Which columns were taken for keys and which were not, where the file had any.
    fn keys_text(&self) -> String {
        let quoted: Vec<String> = self
            .left_out
            .iter()
            .map(|name| format!("'{name}'"))
            .collect();
        let others = listed(quoted.iter().map(String::as_str));
        match (&self.key_column, others.is_empty()) {
            (None, true) => String::new(),
            (None, false) => {
                format!("; row ids are positions (--keys NAME takes a column), left out: {others}")
            }
            (Some(column), true) => format!("; keys from '{column}'"),
            (Some(column), false) => format!("; keys from '{column}', left out: {others}"),
        }
    }
}

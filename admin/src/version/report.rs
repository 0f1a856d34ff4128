//! What the loader reports.

use std::fmt;

use serde::Serialize;

use crate::Quantized;
use crate::text::{bytes, of, warning_lines};

/// What was published.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Published {
    /// The table that has the new version.
    pub table: String,
    /// The table whose rows it has, or the repository of a [`VersionJob`](crate::VersionJob).
    pub from: String,
    /// The version's number.
    pub generation: u64,
    /// The version's rows.
    pub rows: u64,
    /// The bytes of these rows, without their keys.
    pub bytes: u64,
    /// Whether the table was created for this version.
    pub created: bool,
    /// Always 0: a key that is deleted from the source meanwhile has its row, or is left out.
    pub deleted_rows: u64,
    /// Whether the version waits for its publication.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub staged: bool,
    /// The changes, if the version is a merge.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merged: Option<Merged>,
    /// The rows of the mutable table that the version replaced, if it had any. They are kept for a
    /// rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_rows: Option<u64>,
    /// Whether that table had shards that were lost or on dead nodes. A rollback is then
    /// impossible.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaced_incomplete: bool,
    /// The quantization error, if the rows were quantized for this version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quantized: Option<Quantized>,
    /// What the user should check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The table's name in suggested commands.
    #[serde(skip)]
    pub(crate) full_name: String,
}

/// How a version differs from the one that it was merged into.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Merged {
    /// The version that it was made from.
    pub base: u64,
    /// The keys that got another row.
    pub replaced_rows: u64,
    /// The keys that had no row.
    pub added_rows: u64,
    /// The deleted keys that had a row.
    pub deleted_rows: u64,
    /// The rows of the new version.
    pub rows: u64,
}

impl fmt::Display for Merged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "merged into generation {}: {} replaced, {} added, {} deleted; {} in all",
            self.base,
            of(self.replaced_rows, "row"),
            crate::text::count(self.added_rows),
            crate::text::count(self.deleted_rows),
            of(self.rows, "row")
        )
    }
}

impl Published {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let created = if self.created { "created and " } else { "" };
        let did = if self.staged { "staged" } else { "published" };
        let mut lines = vec![format!(
            "table '{}' {created}{did}, generation {}: {}, {} from '{}'",
            self.table,
            self.generation,
            of(self.rows, "row"),
            bytes(self.bytes),
            self.from
        )];
        lines.extend(self.merged.map(|merged| merged.to_string()));
        lines.extend(self.quantized.map(|errors| errors.to_string()));
        lines.extend(self.replaced_line());
        lines.join("\n") + &warning_lines(&self.warnings)
    }

    pub(crate) fn replaced_line(&self) -> Option<String> {
        let line = |rows| replaced_line(&self.full_name, rows, self.replaced_incomplete);
        self.replaced_rows.map(line)
    }
}

/// Says what has become of the mutable rows that a version of the table `name` replaced.
pub(crate) fn replaced_line(name: &str, rows: u64, is_incomplete: bool) -> String {
    if is_incomplete {
        format!(
            "it replaced a mutable table with shards that were lost or on dead nodes, so there is \
             no rollback; `mneme table release {name} --mutable` frees the disk space of its other \
             shards"
        )
    } else {
        format!(
            "it replaced a mutable table of {}, which is kept on disk with its optimizer state: \
             `mneme table rollback {name}` brings it back, `mneme table release {name} --mutable` \
             deletes it",
            of(rows, "row")
        )
    }
}

/// The warning about rows with a NaN or an infinity.
pub(crate) fn non_finite_warning(rows: u64) -> Option<String> {
    (rows > 0).then(|| format!("NaN or infinity in {}", of(rows, "row")))
}

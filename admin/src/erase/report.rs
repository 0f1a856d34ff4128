//! What an erasure has done. It names no key.

use serde::Serialize;

use crate::text::{joined, of, warning_lines};

/// What an erasure has done, or in a dry run would do.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Erased {
    /// The number of distinct keys.
    pub keys: u64,
    /// The tables, in the order in which they were erased.
    pub tables: Vec<ErasedTable>,
    /// What in the cluster may still hold the rows, each with its remedy. Unless this is empty,
    /// apply those and repeat the erasure.
    pub remaining: Vec<String>,
    /// The other tables that were published from these, and that the client may read. A table of a
    /// bundle is listed only if it may have the rows. Each that may is in `remaining` too.
    pub copies: Vec<String>,
    /// The repositories that the client may see. Their snapshots, and the files that bulk jobs have
    /// staged there, keep rows until they are deleted.
    pub repositories: Vec<String>,
    /// What the user should check.
    pub warnings: Vec<String>,
    /// Whether nothing was changed.
    pub dry_run: bool,
}

/// What an erasure has done to one table.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct ErasedTable {
    /// The table, as `TENANT/TABLE`.
    pub table: String,
    /// The rows that were erased from its mutable rows or its published version.
    pub rows: u64,
    /// The published version, if it held a row and was deleted.
    pub replaced_version: Option<u64>,
    /// The version that has taken its place.
    pub new_version: Option<u64>,
    /// The previous version, if it held a row and a copy without the rows has taken its place.
    pub replaced_previous: Option<u64>,
    /// The previous version, if it was deleted on request. The table has lost its rollback then.
    pub released_previous: Option<u64>,
    /// The staged versions that held a row.
    pub released_staged: Vec<u64>,
    /// The versions that were still being loaded, or that a killed erasure had left.
    pub ended_loads: Vec<u64>,
    /// Whether the mutable rows that its first version replaced were deleted.
    pub released_mutable: bool,
}

impl ErasedTable {
    pub(super) fn had_rows(&self) -> bool {
        self.rows > 0
            || self.replaced_previous.is_some()
            || self.released_previous.is_some()
            || self.released_mutable
            || !self.released_staged.is_empty()
    }

    pub(super) fn has_changed(&self) -> bool {
        self.had_rows() || !self.ended_loads.is_empty()
    }

    pub(super) fn text(&self, dry_run: bool) -> String {
        let did = |done: &str, wanted: &str| {
            if dry_run {
                format!("would {wanted}")
            } else {
                done.to_owned()
            }
        };
        let deleted = did("deleted", "delete");
        let rows = of(self.rows, "served row");
        let mut parts = vec![format!("{} {rows}", did("erased", "erase"))];
        if let Some(old) = self.replaced_version {
            let by = String::from_iter(self.new_version.map(|new| format!(" by {new}")));
            parts.push(format!("{} version {old}{by}", did("replaced", "replace")));
        }
        if let Some(previous) = self.replaced_previous {
            let replaced = did("replaced", "replace");
            parts.push(format!("{replaced} the previous version {previous}"));
        }
        if let Some(previous) = self.released_previous {
            parts.push(format!(
                "{deleted} version {previous}, so the table loses its rollback"
            ));
        }
        let staged = self.released_staged.iter();
        parts.extend(staged.map(|version| format!("{deleted} staged version {version}")));
        let ended = did("ended", "end");
        let loads = self.ended_loads.iter();
        parts.extend(loads.map(|version| format!("{ended} the load of version {version}")));
        if self.released_mutable {
            parts.push(format!("{deleted} its kept mutable rows"));
        }
        format!("table '{}': {}", self.table, parts.join("; "))
    }
}

impl Erased {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        if self.keys == 0 {
            return "no keys were given, so nothing was erased".into();
        }
        let mut lines = vec![format!("looked for {}", of(self.keys, "key"))];
        lines.extend(self.tables.iter().map(|own| own.text(self.dry_run)));
        let remaining = self.remaining.iter();
        lines.extend(remaining.map(|line| format!("not erased: {line}")));
        let places = match &self.repositories[..] {
            [] => String::new(),
            names => format!(" (repositories: {})", joined(names, ", ")),
        };
        lines.push(format!(
            "the nodes' logs keep deleted rows for up to one --scrub-interval; snapshots, exports \
             and staged files of bulk jobs keep them until they are deleted{places}"
        ));
        lines.join("\n") + &warning_lines(&self.warnings)
    }
}

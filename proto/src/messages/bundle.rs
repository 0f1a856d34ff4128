//! Bundles: numbered versions that are sets of whole tables, and labels that point to versions.
//!
//! The tables of version 5000 of the bundle `ranker` are ordinary ones, whose names begin with the
//! *prefix* `ranker.5000` and a dot. The rest is a table's *short name*. A version is *open* while
//! it is written. Its commit fixes its tables by id, so a reader of one version never gets a table
//! of another (I-16).

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::grant::Level;
use crate::ids::TableId;
use crate::limits::{BUNDLE_NUMBER_MAX, BUNDLE_WORD_BYTES_MAX};
use crate::refusal::Refusal;
use crate::schema::validate_name;
use crate::tenant::split_name;

/// The label that readers follow by default.
pub const LIVE: &str = "live";
/// The label of the version that [`LIVE`] pointed to before its last move.
pub const PREVIOUS: &str = "previous";
/// The short name of the table with a model's dense weights. Its rows are bytes, so it is never
/// converted, cached or compared with its predecessor.
pub const WEIGHTS: &str = "weights.safetensors";

/// A bundle's tenant and name. It displays as `TENANT/NAME`.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BundleName {
    pub tenant: String,
    pub name: String,
}

impl BundleName {
    /// Parses `NAME` or `TENANT/NAME`.
    ///
    /// # Errors
    /// As [`BundleName::validate`].
    pub fn parse(text: &str, own_tenant: &str) -> Result<Self, Refusal> {
        let (tenant, name) = split_name(text, own_tenant);
        let parsed = Self {
            tenant: tenant.into(),
            name: name.into(),
        };
        parsed.validate().map(|()| parsed)
    }

    /// Checks both names.
    ///
    /// # Errors
    /// [`Refusal::Schema`].
    pub fn validate(&self) -> Result<(), Refusal> {
        validate_name("tenant", &self.tenant)?;
        check_word("bundle", &self.name)
    }

    /// Splits a table's name of the form `BUNDLE.NUMBER.SHORT` into these parts.
    #[must_use]
    pub fn of_table<'a>(tenant: &str, table: &'a str) -> Option<(Self, u64, &'a str)> {
        let (name, rest) = table.split_once('.')?;
        let (number, short) = rest.split_once('.')?;
        let number = number.parse().ok().filter(|_| !number.starts_with('0'))?;
        let (tenant, name) = (tenant.into(), name.into());
        Some((Self { tenant, name }, number, short))
    }

    /// A refusal about this bundle.
    #[must_use]
    pub fn refused(&self, why: impl Into<String>) -> Refusal {
        Refusal::schema(format!("bundle '{self}'"), why)
    }

    /// The refusal of a bundle that does not exist.
    #[must_use]
    pub fn unknown(&self) -> Refusal {
        let why = format!("no bundle '{self}': see `mneme bundle list`");
        Refusal::UnknownBundle { why }
    }
}

impl fmt::Display for BundleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.tenant, self.name)
    }
}

/// A dot would make table names ambiguous, and a leading digit would look like a version number.
fn check_word(field: &str, word: &str) -> Result<(), Refusal> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    if word.len() <= BUNDLE_WORD_BYTES_MAX
        && word.starts_with(|c: char| c.is_ascii_alphabetic())
        && word.chars().all(is_legal)
    {
        return Ok(());
    }
    let shown = String::from_iter(word.chars().take(2 * BUNDLE_WORD_BYTES_MAX));
    let why = format!(
        "{shown:?} is not a name: 1 to {BUNDLE_WORD_BYTES_MAX} letters, digits, '_', '-', starting \
         with a letter"
    );
    Err(Refusal::schema(field, why))
}

/// Checks the name of a label.
///
/// # Errors
/// [`Refusal::Schema`].
pub fn check_label(label: &str) -> Result<(), Refusal> {
    check_word("label", label)
}

/// Checks the number of a version.
///
/// # Errors
/// [`Refusal::Schema`].
pub fn check_number(number: u64) -> Result<u64, Refusal> {
    let why = || format!("{number} is not between 1 and {BUNDLE_NUMBER_MAX}");
    match number {
        1..=BUNDLE_NUMBER_MAX => Ok(number),
        _ => Err(Refusal::schema("number", why())),
    }
}

/// What follows the `@` in `ranker@live` and `ranker@5000`.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Selector {
    Label(String),
    Number(u64),
}

impl FromStr for Selector {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        match text.parse() {
            Ok(number) => check_number(number).map(Self::Number),
            Err(_) => check_label(text).map(|()| Self::Label(text.into())),
        }
    }
}

/// A table of a committed version.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BundleTable {
    /// The number in the table's name, which is that of an earlier version if the table is reused.
    pub made_by: u64,
    pub id: TableId,
}

/// A committed version.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VersionRecord {
    pub note: String,
    /// The leader's time at the commit, in milliseconds since 1970.
    pub committed_ms: u64,
    /// By short name.
    pub tables: BTreeMap<String, BundleTable>,
}

/// The version that is being written.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenVersion {
    pub number: u64,
    pub note: String,
    pub begun_ms: u64,
    /// The clients that may create its tables, in the form of grants.
    pub writers: Vec<String>,
}

/// All that the catalogue knows of a bundle.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BundleRecord {
    pub name: BundleName,
    /// The highest number that was begun, unless its own publisher has discarded that version.
    pub last: u64,
    pub open: Option<OpenVersion>,
    pub versions: BTreeMap<u64, VersionRecord>,
    /// The newest numbers whose versions are gone, each with whether it had been committed.
    pub ended: BTreeMap<u64, bool>,
    pub labels: BTreeMap<String, u64>,
    /// The labels in the backup that the catalogue was rebuilt with. They may have moved since, so
    /// no reader follows them.
    pub unconfirmed: BTreeMap<String, u64>,
    pub grants: BTreeMap<String, Level>,
}

impl BundleRecord {
    /// The open version, if it has this number.
    #[must_use]
    pub fn open_as(&self, number: u64) -> Option<&OpenVersion> {
        self.open.as_ref().filter(|open| open.number == number)
    }

    /// Whether a version of this number was begun, which reserves its prefix.
    #[must_use]
    pub fn has_begun(&self, number: u64) -> bool {
        self.open_as(number).is_some()
            || self.versions.contains_key(&number)
            || self.ended.contains_key(&number)
    }

    /// The labels that point to a version, confirmed or not.
    pub fn labels_of(&self, number: u64) -> impl Iterator<Item = &String> {
        let all = self.labels.iter().chain(&self.unconfirmed);
        all.filter(move |(_, to)| **to == number)
            .map(|(label, _)| label)
    }

    /// The tables of a version that no other version has, and that are therefore dropped with it.
    #[must_use]
    pub fn unshared_tables(&self, number: u64) -> Vec<TableId> {
        let mut own = BTreeSet::new();
        let mut shared = BTreeSet::new();
        for (of, version) in &self.versions {
            let ids = if *of == number { &mut own } else { &mut shared };
            ids.extend(version.tables.values().map(|table| table.id));
        }
        own.difference(&shared).copied().collect()
    }

    /// The committed version that a label or a number stands for.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`] with the remedy.
    pub fn resolve(&self, selector: &Selector) -> Result<(u64, &VersionRecord), Refusal> {
        let name = &self.name;
        let number = match selector {
            Selector::Label(label) => self.labels.get(label),
            Selector::Number(number) => Some(number),
        };
        if let Some((number, version)) = number.and_then(|n| self.versions.get_key_value(n)) {
            return Ok((*number, version));
        }
        let see = format!("see `mneme bundle describe {name}`");
        let why = match selector {
            Selector::Label(label) if self.unconfirmed.contains_key(label) => {
                format!("the label '{label}' of bundle '{name}' awaits its confirmation: {see}")
            }
            Selector::Label(label) => format!("bundle '{name}' has no label '{label}': {see}"),
            Selector::Number(number) => {
                let state = match self.ended.get(number) {
                    Some(true) => "was dropped",
                    Some(false) => "was discarded",
                    None if self.open_as(*number).is_some() => "is not committed",
                    None => "does not exist",
                };
                format!("version {number} of bundle '{name}' {state}: {see}")
            }
        };
        Err(Refusal::UnknownBundle { why })
    }

    /// An upper bound of the record's size in a message or a backup.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 64;
        let open = self.open.iter();
        let open = open.flat_map(|open| open.writers.iter().chain([&open.note]));
        let versions = self.versions.values();
        let versions = versions.flat_map(|version| version.tables.keys().chain([&version.note]));
        let labels = self.labels.keys().chain(self.unconfirmed.keys());
        let texts = open.chain(versions).chain(labels).chain(self.grants.keys());
        let entries: usize = texts.map(|text| ENTRY_BYTES + text.len()).sum();
        8 * ENTRY_BYTES + entries + self.ended.len() * ENTRY_BYTES / 2
    }
}

/// A change of one bundle. The catalogue's log stores it as it is.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BundleEdit {
    /// Opens a version, and creates the bundle if need be. The default `number` is the time in
    /// seconds, so that a cluster that was restored from a backup repeats none.
    Begin {
        number: Option<u64>,
        note: String,
        writers: Vec<String>,
        replace_open: bool,
        /// `replace_open` spares a version that is younger than this.
        #[rkyv(with = crate::tags::SparedAge)]
        #[serde(default, with = "crate::tags::SparedAge")]
        spare_ms: u64,
    },
    /// Fixes and protects the tables with the version's prefix. `reuse` names further tables, each
    /// with the version that has it. With `adopt` the version is not open, and its record was lost.
    Commit {
        number: u64,
        reuse: Vec<(String, u64)>,
        adopt: bool,
    },
    /// Drops the version with its tables if it is still open. Only its publisher sends this, so
    /// from cluster version 5 on its number is free again.
    Discard { number: u64 },
    /// Moves a label that points to `from`. `None` stands for no label.
    Label {
        label: String,
        from: Option<u64>,
        to: Option<u64>,
    },
    /// Drops a version that has no label, with its unshared tables. With `unused` it must be older
    /// than `live`, and those tables must be among these.
    Drop {
        number: u64,
        unused: Option<Vec<TableId>>,
    },
    /// Drops a bundle that has no labels, with all its tables.
    DropAll,
    /// Sets a client's access to the bundle and to all its tables.
    Grant {
        principal: String,
        level: Option<Level>,
    },
    /// Adds the versions of a backup's record whose tables exist under their names. Only a bundle
    /// that does not exist gets the record's labels and grants.
    Restore(Box<BundleRecord>),
}

impl BundleEdit {
    /// The grant on the bundle that the edit needs. Dropping a mutable table also needs `admin` on
    /// that table.
    #[must_use]
    pub const fn needs(&self) -> Level {
        match self {
            Self::Commit { adopt: true, .. }
            | Self::DropAll
            | Self::Grant { .. }
            | Self::Restore(_) => Level::Admin,
            _ => Level::Write,
        }
    }
}

/// A request that reads bundles. The answer is `Bundles`.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum BundleQuery {
    /// The records of all bundles that the principal may read.
    List,
    /// One record.
    Get(BundleName),
    /// A record with nothing but the selected version. The answer waits up to `wait_ms` while that
    /// version is `known`, which is its number and the time of its commit, or `None` for none.
    Resolve {
        bundle: BundleName,
        selector: Selector,
        known: Option<(u64, u64)>,
        wait_ms: u32,
    },
}

/// Records of bundles. Only their admins are shown grants and writers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BundleList {
    pub bundles: Vec<BundleRecord>,
    /// The leader's time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether the last backup was taken by a release that leaves these records out.
    pub are_left_out_of_backup: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_number_between_dots_makes_a_prefix() {
        let parts =
            |table| BundleName::of_table("t", table).map(|(of, n, rest)| (of.name, n, rest));
        assert_eq!(parts("net.12.a.1"), Some(("net".into(), 12, "a.1")));
        for other in ["net", "net.12", "net.012.a", "net.0.a", "net.x.a", "net..a"] {
            assert_eq!(parts(other), None, "{other}");
        }
    }

    #[test]
    fn a_selector_is_a_number_or_a_label() {
        assert_eq!("50".parse(), Ok(Selector::Number(50)));
        assert_eq!("live".parse(), Ok(Selector::Label(LIVE.into())));
        for bad in ["", "0", "5x", "a.b", "-1", "99999999999999999999", "a@b"] {
            assert!(bad.parse::<Selector>().is_err(), "{bad}");
        }
    }
}

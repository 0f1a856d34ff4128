//! Bundles with their versions and labels, as `mneme bundle list` and `describe` print them.

use std::collections::BTreeMap;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Level, TableMap};
use mneme_proto::bundle::{BundleList, BundleName, BundleRecord};
use mneme_proto::tenant::listed_name;
use serde::Serialize;

use super::{rows_of, time};
use crate::limits::LAST_USE_WAIT;
use crate::text::{bytes, columns, count, fields, joined, of, or_none, plain};

/// A bundle as it is printed.
#[derive(Debug, Clone, Serialize)]
pub struct BundleReport {
    name: String,
    tenant: String,
    /// The name with its tenant, unless that is the client's.
    listed_name: String,
    labels: BTreeMap<String, u64>,
    /// The labels of the backup that the catalogue was rebuilt with, which no reader follows.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unconfirmed_labels: BTreeMap<String, u64>,
    versions: Vec<VersionLine>,
    open: Option<OpenLine>,
    /// Only admins see the grants.
    grants: BTreeMap<String, Level>,
    /// Whether the last backup was taken by a release that leaves bundles out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    left_out_of_backup: bool,
}

#[derive(Debug, Clone, Serialize)]
struct VersionLine {
    number: u64,
    note: String,
    labels: Vec<String>,
    committed_ms: u64,
    age_s: u64,
    tables: BTreeMap<String, TableLine>,
}

#[derive(Debug, Clone, Serialize)]
struct OpenLine {
    number: u64,
    note: String,
    age_s: u64,
}

#[derive(Debug, Clone, Serialize)]
struct TableLine {
    /// The table's own name.
    table: String,
    id: u64,
    /// Only `describe` fills in the figures.
    #[serde(flatten)]
    figures: Option<Figures>,
}

#[derive(Debug, Clone, Serialize)]
struct Figures {
    state: &'static str,
    rows: u64,
    bytes: u64,
    /// The time since its last pull, or since a node got it. Null if a node has not answered.
    pull_idle_s: Option<u64>,
}

impl BundleReport {
    /// Each label as `BUNDLE@LABEL`, with the number of its version.
    pub fn labels(&self) -> impl Iterator<Item = (String, u64)> {
        let named = |(label, number): (_, &u64)| (format!("{}@{label}", self.listed_name), *number);
        self.labels.iter().map(named)
    }
    /// The bundles that the client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub fn all(client: &Client) -> Result<Vec<Self>, ClientError> {
        let BundleList {
            bundles,
            now_ms,
            are_left_out_of_backup,
        } = client.bundle_records()?;
        let report = |record| Self {
            left_out_of_backup: are_left_out_of_backup,
            ..Self::new(client, record, now_ms)
        };
        Ok(bundles.into_iter().map(report).collect())
    }

    /// One bundle, with the size and the last read of each table.
    ///
    /// # Errors
    /// The bundle does not exist or may not be read; [`ClientError::Catalogue`].
    pub fn of(client: &Client, name: &str) -> Result<Self, ClientError> {
        let (record, now_ms) = client.bundle_record(name)?;
        let mut report = Self::new(client, record, now_ms);
        let versions = report.versions.iter_mut();
        let mut lines = Vec::from_iter(versions.flat_map(|own| own.tables.values_mut()));
        let mut listed = client.list_tables()?;
        listed.retain(|table| lines.iter().any(|line| line.id == table.table.0));
        // A table may be pruned meanwhile.
        let maps = listed
            .iter()
            .filter_map(|own| client.table_by_id(own.table).ok());
        let maps: Vec<TableMap> = maps.map(|table| table.map()).collect();
        let uses = client.last_use(&maps, LAST_USE_WAIT)?;
        let uses = BTreeMap::from_iter(maps.iter().map(|map| map.table).zip(uses));
        for line in &mut lines {
            let table = listed.iter().find(|table| table.table.0 == line.id);
            line.figures = table.map(|table| Figures {
                state: table.state.word(),
                rows: rows_of(&table.spec.kind, table.rows),
                bytes: table.bytes,
                pull_idle_s: (uses.get(&table.table))
                    .and_then(|last| Some(last.clone().ok()??.pull_idle_ms / 1000)),
            });
        }
        Ok(report)
    }

    fn new(client: &Client, record: BundleRecord, now_ms: u64) -> Self {
        let BundleName { tenant, name } = record.name;
        let age_s = |then_ms: u64| now_ms.saturating_sub(then_ms) / 1000;
        let versions = record.versions.into_iter().map(|(number, version)| {
            let tables = version.tables.into_iter().map(|(short, own)| {
                let line = TableLine {
                    table: format!("{name}.{}.{short}", own.made_by),
                    id: own.id.0,
                    figures: None,
                };
                (short, line)
            });
            let labels = record.labels.iter().filter(|(_, to)| **to == number);
            VersionLine {
                number,
                note: version.note,
                labels: labels.map(|(label, _)| label.clone()).collect(),
                committed_ms: version.committed_ms,
                age_s: age_s(version.committed_ms),
                tables: tables.collect(),
            }
        });
        Self {
            versions: versions.collect(),
            open: record.open.map(|open| OpenLine {
                number: open.number,
                note: open.note,
                age_s: age_s(open.begun_ms),
            }),
            labels: record.labels,
            unconfirmed_labels: record.unconfirmed,
            grants: record.grants,
            left_out_of_backup: false,
            listed_name: listed_name(&tenant, &name, &client.config().tenant),
            name,
            tenant,
        }
    }

    fn labels_text(&self) -> String {
        let newest_first = self.versions.iter().rev();
        let labelled = newest_first
            .filter(|own| !own.labels.is_empty())
            .map(|own| {
                let age = time(own.age_s);
                format!("{} {} ({age} old)", own.labels.join("+"), own.number)
            });
        or_none(Some(joined(labelled, ", ")).filter(|text| !text.is_empty()))
    }

    /// The notices for an operator, each after an empty line.
    fn notices(&self) -> String {
        let name = &self.listed_name;
        let open = self.open.iter().map(|OpenLine { number, age_s, .. }| {
            format!(
                "version {number} has been open for {}; if its publisher has ended, `mneme bundle \
                 drop {name}@{number}` discards it",
                time(*age_s)
            )
        });
        let labels = self.unconfirmed_labels.iter().map(|(label, number)| {
            format!(
                "the backup has the label {label} at {number}, and it may have moved since: \
                 confirm it with `mneme bundle label {name} {label} {number}`, or first bring a \
                 later version back with `mneme bundle commit {name}@NUMBER --adopt`"
            )
        });
        let backup = self.left_out_of_backup.then(|| {
            "the last backup lacks its versions and labels: upgrade the job that takes it".into()
        });
        let lines = open.chain(labels).chain(backup);
        String::from_iter(lines.map(|line| format!("\n\nbundle {name}: {line}")))
    }

    /// A list of bundles as human-readable text.
    #[must_use]
    pub fn list_text(all: &[Self]) -> String {
        let line = |own: &Self| {
            let versions = own.versions.len().to_string();
            [own.listed_name.clone(), versions, own.labels_text()]
        };
        let list = columns(&["bundle", "versions", "labels"], all.iter().map(line));
        list + &String::from_iter(all.iter().map(Self::notices))
    }

    /// The description as human-readable text, the newest version first.
    #[must_use]
    pub fn text(&self) -> String {
        let mut head = vec![
            ("name", self.name.clone()),
            ("tenant", self.tenant.clone()),
            ("labels", self.labels_text()),
            ("versions", self.versions.len().to_string()),
        ];
        let grants = self
            .grants
            .iter()
            .map(|(who, level)| format!("{who}:{level}"));
        head.extend((!self.grants.is_empty()).then(|| ("grants", joined(grants, " "))));
        let versions = self.versions.iter().rev().map(VersionLine::text);
        fields(head) + &String::from_iter(versions) + &self.notices()
    }
}

impl VersionLine {
    fn text(&self) -> String {
        let mut title = vec![format!("version {}", self.number)];
        title.extend(self.labels.iter().cloned());
        title.push(format!("{} old", time(self.age_s)));
        title.push(of(self.tables.len() as u64, "table"));
        title.extend((!self.note.is_empty()).then(|| plain(&self.note).into_owned()));
        let line = |(short, line): (&String, &TableLine)| {
            let figures = line.figures.as_ref();
            let cells = [
                figures.map(|own| own.state.into()),
                figures.map(|own| count(own.rows)),
                figures.map(|own| bytes(own.bytes)),
                figures.and_then(|own| own.pull_idle_s.map(time)),
            ];
            let cells = cells.map(|cell| cell.unwrap_or_else(|| "unknown".into()));
            [short.clone(), line.table.clone()].into_iter().chain(cells)
        };
        let header = [
            "table",
            "stored as",
            "state",
            "rows",
            "size",
            "not read for",
        ];
        let tables = columns(&header, self.tables.iter().map(line));
        format!("\n\n{}\n{tables}", title.join(", "))
    }
}

//! Bundles: their records, and the commands that change them together with their tables (I-16).
//!
//! A version owns the tables with its prefix. They are created only while it is open, protected by
//! its commit, and dropped only with the last version that has them.

use std::collections::{BTreeMap, BTreeSet};

use mneme_host::sort::SharedSort;
use mneme_proto::bundle::{
    BundleEdit, BundleName, BundleRecord, BundleTable, LIVE, OpenVersion, PREVIOUS, Selector,
    VersionRecord, check_label, check_number,
};
use mneme_proto::control::{Change, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::grantee::Grantee;
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::version::CLUSTER_VERSION_FIFTH;
use serde::{Deserialize, Serialize};

use crate::limits::{
    BUNDLE_BYTES_MAX, BUNDLE_ENDED_KEPT, BUNDLE_LABELS_MAX, BUNDLE_NOTE_BYTES_MAX,
    BUNDLES_BYTES_MAX, GRANTS_MAX,
};
use crate::state::command::Outcome;
use crate::state::record::TableRecord;
use crate::state::{State, check_limit, grants};

/// The bundles of all tenants.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Bundles {
    records: BTreeMap<BundleName, BundleRecord>,
    /// The revision of the last change to any of them.
    changed: Revision,
    /// Bookkeeping of version numbers that clients do not see, kept from cluster version 5 on.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<8, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<8, _>"
    )]
    numbers: BTreeMap<BundleName, Numbers>,
}

/// What decides whether a number may be used again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Numbers {
    /// The bundle's `last` before its open version was begun.
    last_before_open: Option<u64>,
    /// The versions that were adopted. A second adoption may add what they reuse.
    adopted: BTreeSet<u64>,
}

impl Numbers {
    /// Frees the number of a version that its own publisher has discarded, so that the same job can
    /// run again. No reader has had it. It stays in `ended`, which keeps late writers out.
    fn free(&self, record: &mut BundleRecord, number: u64) {
        if let Some(before) = self.last_before_open.filter(|_| record.last == number) {
            let dropped = record.ended.iter().filter(|(_, committed)| **committed);
            let spent = record.versions.keys().chain(dropped.map(|own| own.0));
            record.last = spent.fold(before, |last, own| last.max(*own));
        }
    }

    /// Refuses an adoption that would reuse a number for other tables, or bypass a commit's checks.
    fn check_adoption(&self, record: &BundleRecord, number: u64) -> Result<(), Refusal> {
        let oldest = record.ended.keys().next();
        let is_forgotten = record.ended.len() == BUNDLE_ENDED_KEPT && Some(&number) < oldest;
        let why = if record.open_as(number).is_some() {
            "is open: commit it without --adopt"
        } else if self.adopted.contains(&number) {
            return Ok(());
        } else if record.versions.contains_key(&number) {
            "is committed, and its tables are fixed: begin a new version"
        } else if record.ended.get(&number) == Some(&true) || is_forgotten {
            "was dropped, and no number is used twice: begin a new version"
        } else {
            return Ok(());
        };
        Err(record.name.refused(format!("version {number} {why}")))
    }
}

impl Bundles {
    /// The bundle and the number that have reserved a table's name.
    fn reserving(&self, tenant: &str, table: &str) -> Option<(&BundleRecord, u64)> {
        let (name, number, _) = BundleName::of_table(tenant, table)?;
        let record = self.records.get(&name)?;
        record.has_begun(number).then_some((record, number))
    }

    /// Checks that a table of this name may be created now, and returns the grants that it
    /// inherits. An admin may restore the tables of a version that was dropped.
    pub(super) fn admit(
        &self,
        spec: &TableSpec,
        is_admins_restore: bool,
    ) -> Result<BTreeMap<String, Level>, Refusal> {
        let Some((record, number)) = self.reserving(&spec.tenant, &spec.name) else {
            return Ok(BTreeMap::new());
        };
        let state = match record.ended.get(&number) {
            _ if record.open_as(number).is_some() => return Ok(record.grants.clone()),
            Some(true) if is_admins_restore => return Ok(record.grants.clone()),
            Some(true) => "was dropped",
            Some(false) => "was discarded",
            None => "is committed",
        };
        Err(record.name.refused(format!(
            "version {number} {state}, so table '{}' is not created: begin a new version",
            spec.name
        )))
    }

    /// The first committed version that has a table.
    fn version_with(&self, table: &TableRecord) -> Option<(BundleName, u64)> {
        let (name, _, short) = BundleName::of_table(&table.spec.tenant, &table.spec.name)?;
        let has_it = |own: &VersionRecord| own.tables.get(short).is_some_and(|t| t.id == table.id);
        let mut versions = self.records.get(&name)?.versions.iter();
        versions
            .find(|(_, own)| has_it(own))
            .map(|(number, _)| (name, *number))
    }

    /// Refuses to change a table of a committed version, for the reason that `remedy` gives.
    fn check_unowned(
        &self,
        table: &TableRecord,
        remedy: impl FnOnce(&BundleName) -> String,
    ) -> Result<(), Refusal> {
        self.version_with(table).map_or(Ok(()), |(name, number)| {
            let state = format!("part of version {number} of bundle '{name}'");
            Err(Refusal::table_state(&table.spec.name, state, remedy(&name)))
        })
    }

    /// Refuses to drop a table that a committed version has.
    pub(super) fn check_droppable(&self, table: &TableRecord) -> Result<(), Refusal> {
        self.check_unowned(table, |name| {
            format!(
                "it can be dropped only with the versions that use it: see `mneme bundle describe \
                 {name}`"
            )
        })
    }

    /// Refuses to let a sealed table of a committed version get other rows.
    pub(super) fn check_unprotectable(&self, table: &TableRecord) -> Result<(), Refusal> {
        self.check_unowned(table, |name| {
            format!(
                "other rows would be mixed with the rest of that version, so put them into a new \
                 one, with `mneme bundle begin {name}`; to restore lost rows, add --yes"
            )
        })
    }

    pub(super) fn forget_grantees(&mut self, is_gone: impl Fn(&String) -> bool) {
        for record in self.records.values_mut() {
            record.grants.retain(|grantee, _| !is_gone(grantee));
            if let Some(open) = &mut record.open {
                open.writers.retain(|writer| !is_gone(writer));
            }
        }
    }
}

/// What an edit does to tables. It is applied only after all checks have passed.
#[derive(Debug, Default)]
struct TableChanges {
    dropped: Vec<TableId>,
    protected: Vec<TableId>,
    grants: Vec<(TableId, BTreeMap<String, Level>)>,
}

/// Notes that a version is gone.
fn end(record: &mut BundleRecord, number: u64) {
    record.open.take_if(|open| open.number == number);
    let was_committed = record.versions.remove(&number).is_some();
    record.ended.insert(number, was_committed);
    if record.ended.len() > BUNDLE_ENDED_KEPT {
        record.ended.pop_first();
    }
}

fn move_label(
    record: &mut BundleRecord,
    label: String,
    from: Option<u64>,
    to: Option<u64>,
) -> Result<(), Refusal> {
    check_label(&label)?;
    let found = record.labels.get(&label).copied();
    if found != to && found != from {
        let at = |number: Option<u64>| number.map_or("no version".into(), |n| n.to_string());
        let what = format!("the label '{label}' of bundle '{}'", record.name);
        let why = format!("it points to {}, not {}", at(found), at(from));
        return Err(Refusal::conflict(what, why));
    }
    record.unconfirmed.remove(&label);
    let Some(number) = to else {
        record.labels.remove(&label);
        return Ok(());
    };
    record.resolve(&Selector::Number(number))?;
    if found.is_none() && ![LIVE, PREVIOUS].contains(&label.as_str()) {
        check_limit("labels", 1, record.labels.len(), BUNDLE_LABELS_MAX)?;
    }
    if let Some(old) = found.filter(|old| label == LIVE && *old != number) {
        record.unconfirmed.remove(PREVIOUS);
        record.labels.insert(PREVIOUS.into(), old);
    }
    record.labels.insert(label, number);
    Ok(())
}

/// Refuses to drop a version that has a label, or that a prune has judged by an outdated record.
fn check_drop(
    record: &BundleRecord,
    number: u64,
    unused: Option<&[TableId]>,
) -> Result<(), Refusal> {
    let name = &record.name;
    if record.open_as(number).is_none() {
        record.resolve(&Selector::Number(number))?;
    }
    if let Some(unused) = unused {
        let is_superseded = record.labels.get(LIVE).is_some_and(|live| number < *live);
        let tables = record.unshared_tables(number);
        if !is_superseded
            || !record.versions.contains_key(&number)
            || record.labels_of(number).next().is_some()
            || !tables.iter().all(|table| unused.contains(table))
        {
            let what = format!("bundle '{name}'");
            return Err(Refusal::conflict(what, format!("version {number} is kept")));
        }
    }
    match record.labels_of(number).next() {
        Some(label) => Err(name.refused(format!(
            "version {number} has the label '{label}': move that, or run `mneme bundle unlabel \
             {name} {label}`"
        ))),
        None => Ok(()),
    }
}

impl State {
    /// All bundles, ordered by tenant and name.
    pub(crate) fn bundles(&self) -> impl Iterator<Item = &BundleRecord> {
        self.bundles.records.values()
    }

    /// The record of the bundle of this name.
    #[must_use]
    pub fn bundle(&self, name: &BundleName) -> Option<&BundleRecord> {
        self.bundles.records.get(name)
    }

    /// The revision of the last change to any bundle.
    pub(crate) const fn bundles_changed(&self) -> Revision {
        self.bundles.changed
    }

    /// The bundle and the number that have reserved a table's name.
    pub(crate) fn bundle_of(&self, tenant: &str, table: &str) -> Option<(&BundleRecord, u64)> {
        self.bundles.reserving(tenant, table)
    }

    /// The tables with the prefix of a version, or else all that begin with the bundle's name and a
    /// dot.
    pub(crate) fn tables_under(&self, name: &BundleName, number: Option<u64>) -> Vec<&TableRecord> {
        let number = number.map_or(String::new(), |number| format!("{number}."));
        let start = format!("{}.{number}", name.name);
        self.tables.beginning_with(&name.tenant, &start)
    }

    /// The tables of the open version, and with `committed` those of all others too.
    fn tables_of_bundle(&self, record: &BundleRecord, committed: bool) -> Vec<TableId> {
        let open = record.open.iter();
        let open = open.flat_map(|open| self.tables_under(&record.name, Some(open.number)));
        let versions = record.versions.values().filter(|_| committed);
        let listed = versions.flat_map(|version| version.tables.values().map(|table| table.id));
        let mut ids = Vec::from_iter(open.map(|table| table.id).chain(listed));
        ids.shared_sort();
        ids.dedup();
        ids
    }

    /// The tables that an edit drops if it is not refused.
    pub(crate) fn dropped_by(&self, record: &BundleRecord, edit: &BundleEdit) -> Vec<TableId> {
        match *edit {
            BundleEdit::Begin {
                replace_open: true, ..
            } => self.tables_of_bundle(record, false),
            BundleEdit::Discard { number } | BundleEdit::Drop { number, .. }
                if record.open_as(number).is_some() =>
            {
                self.tables_of_bundle(record, false)
            }
            BundleEdit::Drop { number, .. } => record.unshared_tables(number),
            BundleEdit::DropAll => self.tables_of_bundle(record, true),
            _ => Vec::new(),
        }
    }

    /// The mutable tables that an edit would drop, or `None` if it would create the bundle. The
    /// access check depends on this, and another edit may change it before the command is applied.
    pub(crate) fn at_stake(&self, name: &BundleName, edit: &BundleEdit) -> Option<Vec<TableId>> {
        let mut dropped = self.dropped_by(self.bundle(name)?, edit);
        dropped.retain(|id| self.tables[*id].takes_pushes());
        Some(dropped)
    }

    /// Applies an edit to a copy of the record, and stores that if nothing is refused. `by` is the
    /// client that asks, which becomes the admin of a new bundle.
    pub(super) fn edit_bundle(
        &mut self,
        name: BundleName,
        by: Option<String>,
        edit: BundleEdit,
        now_ms: u64,
    ) -> Result<Outcome, Refusal> {
        let before = self.bundle(&name).cloned();
        let mut record = match &before {
            Some(record) => record.clone(),
            None => self.new_bundle(&name, by.as_ref(), &edit)?,
        };
        let mut tables = TableChanges {
            dropped: self.dropped_by(&record, &edit),
            ..TableChanges::default()
        };
        let is_fifth = self.upkeep.version >= CLUSTER_VERSION_FIFTH;
        let mut numbers = self.bundles.numbers.get(&name).cloned().unwrap_or_default();
        let mut begun = None;
        let is_dropped = edit == BundleEdit::DropAll;
        // A full record must still allow a rollback, and edits that shrink it.
        let may_be_full = !matches!(edit, BundleEdit::Label { .. });
        match edit {
            BundleEdit::Begin {
                number,
                note,
                mut writers,
                replace_open,
                spare_ms,
            } => {
                let is_named = |own: &String| self.check_grantee(Grantee::of(own), true);
                writers.iter().try_for_each(is_named)?;
                if is_fifth {
                    check_limit("writers of the version", writers.len(), 0, GRANTS_MAX)?;
                }
                writers.extend(by);
                // A number that was freed is taken again only on request.
                let highest = record.ended.keys().copied().fold(record.last, u64::max);
                let last = if is_fifth { highest } else { record.last };
                numbers.last_before_open = Some(record.last);
                let open = OpenVersion {
                    number: number.unwrap_or(last.saturating_add(1).max(now_ms / 1000)),
                    note,
                    begun_ms: now_ms,
                    writers,
                };
                begun = Some(open.number);
                let is_young = |own: &OpenVersion| now_ms.saturating_sub(own.begun_ms) < spare_ms;
                let is_spared = record.open.as_ref().is_some_and(is_young);
                self.begin_version(&mut record, open, replace_open && !is_spared)?;
            }
            BundleEdit::Commit {
                number,
                adopt: false,
                ..
            } if record.versions.contains_key(&number) => {}
            BundleEdit::Commit {
                number,
                reuse,
                adopt,
            } => {
                let version = self.version_to_commit(&record, number, reuse, adopt, now_ms)?;
                if adopt && is_fifth && record.versions.get(&number) != Some(&version) {
                    numbers.check_adoption(&record, number)?;
                    numbers.adopted.insert(number);
                }
                if adopt && record.versions.is_empty() {
                    self.adopt_grants(&mut record, &version);
                }
                self.commit_version(&mut record, number, version, &mut tables);
            }
            BundleEdit::Discard { number } if record.open_as(number).is_none() => {}
            BundleEdit::Discard { number } => {
                end(&mut record, number);
                numbers.free(&mut record, number);
            }
            BundleEdit::Label { label, from, to } => move_label(&mut record, label, from, to)?,
            BundleEdit::Drop { number, unused } => {
                check_drop(&record, number, unused.as_deref())?;
                end(&mut record, number);
            }
            BundleEdit::DropAll => {
                let mut numbers = record.versions.keys();
                numbers.try_for_each(|number| check_drop(&record, *number, None))?;
            }
            BundleEdit::Grant { principal, level } => {
                self.check_grantee(Grantee::of(&principal), level.is_some())?;
                let changed = |of| grants::changed(of, &name.tenant, &principal, level);
                let ids = self.tables_of_bundle(&record, true).into_iter();
                tables.grants = ids
                    .map(|id| (id, changed(&self.tables[id].grants)))
                    .collect();
                let all = changed(&before.as_ref().expect("a grant creates no bundle").grants);
                check_limit("grants of the bundle", 0, all.len(), GRANTS_MAX)?;
                record.grants = all;
                for open in record.open.iter_mut().filter(|_| level.is_none()) {
                    let revoked = Grantee::of(&principal);
                    (open.writers).retain(|own| !revoked.removes(Grantee::of(own)));
                }
            }
            BundleEdit::Restore(saved) => {
                self.restore_versions(&mut record, *saved, before.is_none(), &mut tables);
            }
        }
        if may_be_full {
            self.check_room(before.as_ref(), &record)?;
        }
        tables
            .grants
            .retain(|(id, grants)| self.tables[*id].grants != *grants);
        if is_dropped || before.as_ref() != Some(&record) || !tables.grants.is_empty() {
            self.bundles.changed = self.advance();
            self.change_tables(tables);
            numbers.last_before_open.take_if(|_| record.open.is_none());
            numbers
                .adopted
                .retain(|own| record.versions.contains_key(own));
            self.bundles.numbers.remove(&name);
            if is_fifth && !is_dropped && numbers != Numbers::default() {
                self.bundles.numbers.insert(name.clone(), numbers);
            }
            if is_dropped {
                self.bundles.records.remove(&name)
            } else {
                self.bundles.records.insert(name, record)
            };
        }
        Ok(begun.map_or_else(|| self.done(), Outcome::BundleBegun))
    }

    /// Checks that a record may grow from `before` to `now`.
    fn check_room(&self, before: Option<&BundleRecord>, now: &BundleRecord) -> Result<(), Refusal> {
        let bytes_before = before.map_or(0, BundleRecord::bytes);
        let more @ 1.. = now.bytes().saturating_sub(bytes_before) else {
            return Ok(());
        };
        let name = &now.name;
        let what = format!("bytes of the record of bundle '{name}', which a prune frees");
        check_limit(&what, more, bytes_before, BUNDLE_BYTES_MAX)?;
        let all: usize = self.bundles().map(BundleRecord::bytes).sum();
        if self.upkeep.version < CLUSTER_VERSION_FIFTH {
            let what = "bytes of the records of bundles";
            return check_limit(what, more, all, BUNDLES_BYTES_MAX);
        }
        // A tenant gets half of what the others leave, so none can take all (I-13).
        let own = self.bundles().filter(|own| own.name.tenant == name.tenant);
        let own: usize = own.map(BundleRecord::bytes).sum();
        let share = BUNDLES_BYTES_MAX.saturating_sub(all - own) / 2;
        let what = format!(
            "bytes of the bundles of tenant '{}', which a prune frees",
            name.tenant
        );
        check_limit(&what, more, own, share)
    }

    fn new_bundle(
        &self,
        name: &BundleName,
        by: Option<&String>,
        edit: &BundleEdit,
    ) -> Result<BundleRecord, Refusal> {
        name.validate()?;
        let (BundleEdit::Begin { .. }
        | BundleEdit::Commit { adopt: true, .. }
        | BundleEdit::Restore(_)) = edit
        else {
            return Err(name.unknown());
        };
        let others = self.bundles().filter(|own| own.name.tenant == name.tenant);
        self.tenants.check_max_tables(&name.tenant, others)?;
        Ok(BundleRecord {
            name: name.clone(),
            grants: BTreeMap::from_iter(by.map(|client| (client.clone(), Level::Admin))),
            ..BundleRecord::default()
        })
    }

    fn begin_version(
        &self,
        record: &mut BundleRecord,
        open: OpenVersion,
        replace_open: bool,
    ) -> Result<(), Refusal> {
        let name = record.name.clone();
        let number = check_number(open.number)?;
        let note_bytes = open.note.len();
        check_limit("bytes of the note", note_bytes, 0, BUNDLE_NOTE_BYTES_MAX)?;
        if number <= record.last {
            let open = String::from_iter(record.open.as_ref().map(|open| {
                let number = open.number;
                format!(", and --replace-open if the publisher of open version {number} has ended")
            }));
            return Err(name.refused(format!(
                "the number {number} is not above its last one, {}: give a higher one, or \
                 none{open}",
                record.last
            )));
        }
        if let Some(table) = self.tables_under(&name, Some(number)).first() {
            return Err(name.refused(format!(
                "table '{}' has the prefix of version {number} already: give another number, or \
                 bring that version back with `mneme bundle commit {name}@{number} --adopt`",
                table.spec.name
            )));
        }
        if let Some(other) = record.open.as_ref().filter(|_| !replace_open) {
            return Err(name.refused(format!(
                "version {} has been open for {} s: wait for its publisher, or if that has ended, \
                 discard it and its tables with --replace-open",
                other.number,
                open.begun_ms.saturating_sub(other.begun_ms) / 1000
            )));
        }
        if let Some(other) = record.open.take() {
            end(record, other.number);
        }
        if self.upkeep.version >= CLUSTER_VERSION_FIFTH {
            record.ended.remove(&number);
        }
        record.last = number;
        record.open = Some(open);
        Ok(())
    }

    fn version_to_commit(
        &self,
        record: &BundleRecord,
        number: u64,
        reuse: Vec<(String, u64)>,
        adopt: bool,
        now_ms: u64,
    ) -> Result<VersionRecord, Refusal> {
        let name = &record.name;
        let new = |note| VersionRecord {
            note,
            committed_ms: now_ms,
            tables: BTreeMap::new(),
        };
        let committed = record.resolve(&Selector::Number(check_number(number)?));
        let mut version = match (record.open_as(number), committed) {
            (Some(open), _) => new(open.note.clone()),
            (None, Err(_)) if adopt => new(String::new()),
            // A second adoption adds the reused tables that the first has omitted.
            (None, committed) => committed?.1.clone(),
        };
        let prefix = format!("{}.{number}.", name.name);
        for table in self.tables_under(name, Some(number)) {
            let made_by = number;
            let own = BundleTable {
                made_by,
                id: table.id,
            };
            let short = &table.spec.name[prefix.len()..];
            version.tables.insert(short.into(), own);
        }
        if version.tables.is_empty() {
            let why = format!("version {number} has no table: their names begin with '{prefix}'");
            return Err(name.refused(why));
        }
        for (short, from) in reuse {
            let (_, source) = record.resolve(&Selector::Number(from))?;
            let absent = || name.refused(format!("version {from} has no table '{short}' to reuse"));
            let found = *source.tables.get(&short).ok_or_else(absent)?;
            if *version.tables.entry(short.clone()).or_insert(found) != found {
                let why = format!("version {number} has a table '{short}' of its own: reuse none");
                return Err(name.refused(why));
            }
        }
        for table in version.tables.values() {
            self.tables[table.id].check_committable()?;
        }
        Ok(version)
    }

    /// Gives a bundle that is being recovered the grants that all tables of a version have.
    fn adopt_grants(&self, record: &mut BundleRecord, version: &VersionRecord) {
        let tables = version.tables.values();
        let all = Vec::from_iter(tables.map(|own| &self.tables[own.id].grants));
        for principal in all[0].keys() {
            let levels = all.iter().map(|grants| grants.get(principal));
            if let Some(level) = levels.min().flatten() {
                record.grants.entry(principal.clone()).or_insert(*level);
            }
        }
    }

    /// Adds a version, and protects the tables that it has made. If it was open, only the bundle's
    /// admins remain admins of a sealed one, so a writer cannot change what it has committed.
    fn commit_version(
        &self,
        record: &mut BundleRecord,
        number: u64,
        version: VersionRecord,
        changes: &mut TableChanges,
    ) {
        let was_open = record.open.take_if(|open| open.number == number).is_some();
        for own in version.tables.values().filter(|own| own.made_by == number) {
            let table = &self.tables[own.id];
            let mut grants = table.grants.clone();
            grants.retain(|_, level| !was_open || table.takes_pushes() || *level < Level::Admin);
            for (principal, level) in &record.grants {
                let had = grants.entry(principal.clone()).or_insert(*level);
                *had = (*had).max(*level);
            }
            changes.grants.push((own.id, grants));
            changes.protected.push(own.id);
        }
        record.ended.remove(&number);
        record.last = record.last.max(number);
        record.versions.insert(number, version);
    }

    /// A saved version with the ids that its tables have now, if all of them exist.
    fn with_present_tables(
        &self,
        name: &BundleName,
        mut version: VersionRecord,
    ) -> Option<VersionRecord> {
        for (short, own) in &mut version.tables {
            let table = TableRef::Name {
                tenant: name.tenant.clone(),
                name: format!("{}.{}.{short}", name.name, own.made_by),
            };
            own.id = self.table(&table).ok()?.id;
        }
        Some(version)
    }

    fn restore_versions(
        &self,
        record: &mut BundleRecord,
        saved: BundleRecord,
        is_new: bool,
        changes: &mut TableChanges,
    ) {
        if is_new {
            record.grants = saved.grants;
            record.ended = saved.ended;
        }
        record.last = record.last.max(saved.last);
        for (number, version) in saved.versions {
            let is_whole = |own: &BundleTable| self.tables[own.id].check_committable().is_ok();
            let present = self.with_present_tables(&record.name, version);
            let is_known =
                record.versions.contains_key(&number) || record.open_as(number).is_some();
            if let Some(version) = present.filter(|v| !is_known && v.tables.values().all(is_whole))
            {
                self.commit_version(record, number, version, changes);
            }
        }
        if is_new {
            record.labels = saved.labels;
            record.unconfirmed = saved.unconfirmed;
            forget_dangling_labels(record);
        }
    }

    /// Gives a rebuilt catalogue the bundles of a backup, which may be old. So its labels are not
    /// trusted, and neither are grants that the nodes no longer have (I-13).
    pub(super) fn rebuild_bundles(&mut self, saved: Vec<BundleRecord>) {
        for mut record in saved {
            let name = record.name.clone();
            record.open = None;
            record.versions.retain(|_, version| {
                self.with_present_tables(&name, version.clone()).as_ref() == Some(version)
            });
            let tables = self.tables_of_bundle(&record, true);
            record.grants.retain(|principal, level| {
                let has = |id: &TableId| self.tables[*id].grants.get(principal) >= Some(&*level);
                !tables.is_empty() && tables.iter().all(has)
            });
            record.unconfirmed.append(&mut record.labels);
            forget_dangling_labels(&mut record);
            self.bundles.changed = self.revision;
            self.bundles.records.insert(name, record);
        }
    }

    fn change_tables(&mut self, changes: TableChanges) {
        for id in changes.dropped {
            self.forget_table(id);
        }
        for id in changes.protected {
            let table = &mut self.tables[id];
            let was_strict = table.options.protected && !table.options.protected_from_drop;
            table.options.protected_from_drop = table.takes_pushes() && !was_strict;
            table.options.protected = true;
            self.note(Change::Table(id));
        }
        for (id, grants) in changes.grants {
            self.tables[id].grants = grants;
            self.note(Change::Table(id));
        }
    }
}

fn forget_dangling_labels(record: &mut BundleRecord) {
    for labels in [&mut record.labels, &mut record.unconfirmed] {
        labels.retain(|_, number| record.versions.contains_key(number));
    }
}

impl TableRecord {
    /// Refuses a table that readers could not use.
    pub(crate) fn check_committable(&self) -> Result<(), Refusal> {
        self.check_not_cache("a bundle")?;
        match self.state() {
            _ if self.options.restoring => Err(Refusal::half_restored(&self.spec)),
            TableState::Mutable | TableState::Sealed => Ok(()),
            _ => Err(self.wrong_state("a bundle's version needs all its tables served")),
        }
    }
}

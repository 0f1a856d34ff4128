//! Finds the rows that an erasure leaves because it does not name them: those in related tables,
//! and those under the other form of an id.

use std::collections::BTreeSet;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Refusal, string_key};
use mneme_files::RowKeys;
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::publish::{Source, erased_name};
use mneme_proto::schema::{KeyType, TableKind};

use super::{Erase, Erased, name_of};
use crate::keyed::{MISREAD, served_rows};
use crate::text::joined;
use crate::version::current_map;

/// Whether any version of a table has one of the keys. What cannot be searched may have them, and
/// so does a mutable dense table, whose erased rows look like any other.
fn may_hold(table: &Table, keys: &RowKeys) -> bool {
    let map = table.map();
    let search = |version: TableGeneration| {
        let found = table.find_rows(version, &keys.numbers, None)?;
        let is_running = map.loads.contains(&version) && !found.has_files;
        Ok(!found.keys.is_empty() || found.shards.len() < map.shards.len() && !is_running)
    };
    let is_served = || !matches!(served_rows(table, keys, None), Ok(0));
    let sealed = [map.generation, map.previous].into_iter();
    let sealed = sealed.filter(|version| version.0 != 0);
    let kept_mutable = map.options.replaced.map(|_| TableGeneration(0));
    for version in sealed.chain(map.loads.iter().copied()).chain(kept_mutable) {
        match search(version) {
            Ok(false) => {}
            // A reader of the table may only pull.
            Err(ClientError::Refused(Refusal::NotPermitted { .. })) => return is_served(),
            Ok(true) | Err(_) => return true,
        }
    }
    map.generation.0 == 0 && map.state != TableState::Loading && is_served()
}

/// The name that stands for a table in all versions of its bundle, or else its own.
fn name_to_erase(client: &Client, map: &TableMap) -> String {
    let name = erased_name(&map.spec.tenant, &map.spec.name);
    match name.split_once(':') {
        Some((bundle, _)) if client.bundle_record(bundle).is_ok() => name,
        _ => map.spec.full_name(),
    }
}

impl Erase {
    /// Reports the rows that are left outside the `done` tables and the `keys`.
    pub(super) fn report_others(
        &self,
        client: &Client,
        done: &[Table],
        keys: &RowKeys,
        erased: &mut Erased,
    ) -> Result<(), ClientError> {
        let maps = Vec::from_iter(done.iter().map(Table::map));
        let own = Vec::from_iter(maps.iter().map(|map| Source::of(&map.spec)));
        let origins = Vec::from_iter(maps.iter().flat_map(|map| map.options.sources.clone()));
        let names = BTreeSet::from_iter(maps.iter().map(|map| name_to_erase(client, map)));
        let (mut copies, mut sources) = (BTreeSet::new(), BTreeSet::new());
        for other in client.list_tables()? {
            if done.iter().any(|table| table.id() == other.table) {
                continue;
            }
            let Some(map) = current_map(client, other.table)? else {
                continue;
            };
            let is_source = origins.contains(&Source::of(&map.spec));
            let is_from = |all: &[Source]| map.options.sources.iter().any(|own| all.contains(own));
            let name = erased_name(&map.spec.tenant, &map.spec.name);
            if !(is_source || is_from(&own) || is_from(&origins) || names.contains(&name)) {
                continue;
            }
            let holds = may_hold(&client.table_by_id(map.table)?, keys);
            if !is_source && (holds || is_from(&own) && name == map.spec.full_name()) {
                erased.copies.push(map.spec.full_name());
            }
            if holds {
                let group = if is_source { &mut sources } else { &mut copies };
                group.insert(name_to_erase(client, &map));
            }
        }
        let mut lines = Vec::new();
        for (tables, what, place) in [
            (sources, "the sources of these tables", "before"),
            (copies, "copies or other versions of these tables", "after"),
        ] {
            if !tables.is_empty() {
                let tables = joined(&tables, " ");
                lines.push(format!(
                    "{what} may still have the rows: name {tables} {place} them"
                ));
            }
        }
        lines.extend(self.other_form(done, erased));
        lines.extend(self.misread(done, erased));
        if self.only_named {
            erased.warnings.append(&mut lines);
        } else {
            let with_option = |line| format!("{line}, or give --only-named to leave those rows");
            erased.remaining.extend(lines.iter().map(with_option));
        }
        Ok(())
    }

    /// Names a table that lacks some of the ids, and has those that they likely stand for.
    fn misread(&self, done: &[Table], erased: &Erased) -> Option<String> {
        let mut meant = self.keys.likely_meant();
        meant.strings.take_if(|_| self.hash_ids);
        let holds = |table: &&Table| {
            !meant.numbers.is_empty()
                && table.spec().kind == TableKind::Hashed
                && !has_found_all(erased, table)
                && has_row(table, &meant)
        };
        let table = name_of(done.iter().find(holds)?);
        Some(format!("table '{table}' {MISREAD}"))
    }

    /// Names the tables that have a row for an id of digits in the form that was not erased: as the
    /// hash of its text, or as an integer.
    fn other_form(&self, done: &[Table], erased: &Erased) -> Option<String> {
        let given = &self.keys;
        let keys = match (&given.strings, self.hash_ids) {
            (Some(ids), true) => {
                Vec::from_iter(ids.iter().filter_map(|id| RowKeys::integer_of(id).ok()))
            }
            (Some(_), false) => given.numbers.clone(),
            (None, _) => {
                let negative = given.numbers.iter().map(|key| key.cast_signed());
                let negative = negative.filter(|key| *key < 0).map(|key| key.to_string());
                let ids = given.numbers.iter().map(u64::to_string).chain(negative);
                ids.map(|id| string_key(&id)).collect()
            }
        };
        let keys = RowKeys::from(keys);
        let holds = |table: &&Table| {
            let spec = table.spec();
            (spec.kind, spec.key_type) == (TableKind::Hashed, KeyType::U64)
                && !(self.hash_ids && has_found_all(erased, table))
                && !keys.numbers.is_empty()
                && has_row(table, &keys)
        };
        let table = name_of(done.iter().find(holds)?);
        Some(if self.hash_ids {
            format!("table '{table}' has rows for the ids as integers: leave --hash-ids out")
        } else {
            format!("table '{table}' has rows for the hashes of these ids: give --hash-ids")
        })
    }
}

fn has_found_all(erased: &Erased, table: &Table) -> bool {
    let mut tables = erased.tables.iter();
    tables.any(|own| own.table == name_of(table) && own.rows == erased.keys)
}

/// Whether a hashed table is known to serve one of the keys, or to have one in its previous
/// version. The erasure itself has reported what cannot be searched.
fn has_row(table: &Table, keys: &RowKeys) -> bool {
    let map = table.map();
    if map.generation.0 == 0 {
        return served_rows(table, keys, None).is_ok_and(|rows| rows > 0);
    }
    let mut versions = [map.generation, map.previous].into_iter();
    versions.any(|version| {
        let search = || table.find_rows(version, &keys.numbers, None);
        version.0 != 0 && search().is_ok_and(|found| !found.keys.is_empty())
    })
}

//! The records of all tables, with their index by name and the requests that created them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};

use mneme_proto::control::TableRef;
use mneme_proto::ids::{NodeId, ShardId, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use serde::{Deserialize, Serialize};

use crate::limits::{CREATES_KEPT, SHARDS_TOTAL_MAX, TABLES_MAX};
use crate::state::check_limit;
use crate::state::indexed_table::IndexedTable;
use crate::state::record::{ShardRecord, TableRecord};

/// A table's tenant and name.
pub(super) type TableName = (String, String);

pub(super) fn name_of(spec: &TableSpec) -> TableName {
    (spec.tenant.clone(), spec.name.clone())
}

/// Identifies a table creation across retries. The same request number from another creator is a
/// different request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Creation {
    pub(super) creator: Option<String>,
    pub(super) request: u64,
}

/// The tables. A record and its name are added and removed together.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct TableRegistry {
    records: BTreeMap<TableId, IndexedTable>,
    names: BTreeMap<TableName, TableId>,
    /// At most [`CREATES_KEPT`] creations, oldest first.
    creations: VecDeque<(Creation, TableId)>,
}

impl TableRegistry {
    /// A cheap copy for planning, in which tables are found only by id.
    pub(super) fn without_names(&self) -> Self {
        Self {
            records: self.records.clone(),
            ..Self::default()
        }
    }

    pub(super) fn get(&self, id: TableId) -> Option<&TableRecord> {
        self.records.get(&id).map(|table| &**table)
    }

    /// The record, for a change that neither adds nor removes a replica.
    pub(super) fn contents_mut(&mut self, id: TableId) -> Option<&mut TableRecord> {
        self.records.get_mut(&id).map(IndexedTable::contents_mut)
    }

    /// The shards of a table that have a replica on `node`, in order.
    pub(super) fn shards_on(
        &self,
        id: TableId,
        node: NodeId,
    ) -> impl Iterator<Item = (ShardIndex, &ShardRecord)> {
        self.records.get(&id).into_iter().flat_map(move |table| {
            let with_set = |shard: ShardIndex| (shard, &table.shards[shard.0 as usize]);
            table.shards_on(node).map(with_set)
        })
    }

    pub(super) fn get_mut(&mut self, id: TableId) -> Option<&mut TableRecord> {
        self.records.get_mut(&id).map(|table| &mut **table)
    }

    /// The tables for which `wanted` returns true. The others stay shared with copies of the state.
    pub(super) fn filter_mut(
        &mut self,
        wanted: impl Fn(&TableRecord) -> bool,
    ) -> impl Iterator<Item = &mut TableRecord> {
        let found = self.records.values_mut().filter(move |table| wanted(table));
        found.map(|table| &mut **table)
    }

    pub(super) const fn names(&self) -> &BTreeMap<TableName, TableId> {
        &self.names
    }

    /// All tables, by id.
    pub(super) fn all(&self) -> impl Iterator<Item = &TableRecord> {
        self.records.values().map(|table| &**table)
    }

    /// The table of this id or name.
    pub(super) fn find(&self, table: &TableRef) -> Result<&TableRecord, Refusal> {
        let id = match table {
            TableRef::Id(id) => Some(*id),
            TableRef::Name { tenant, name } => {
                self.names.get(&(tenant.clone(), name.clone())).copied()
            }
        };
        id.and_then(|id| self.get(id))
            .ok_or_else(|| Refusal::UnknownTable {
                table: table.to_string(),
            })
    }

    /// The tables of a tenant, ordered by name.
    pub(super) fn of_tenant<'a>(
        &'a self,
        tenant: &'a str,
    ) -> impl Iterator<Item = &'a TableRecord> {
        let from = self.names.range((tenant.to_owned(), String::new())..);
        let own = from.take_while(move |((of, _), _)| of == tenant);
        own.filter_map(|(_, id)| self.get(*id))
    }

    /// The tables of a tenant whose names begin with `start`, ordered by name.
    pub(super) fn beginning_with(&self, tenant: &str, start: &str) -> Vec<&TableRecord> {
        let from = self.names.range((tenant.to_owned(), start.to_owned())..);
        let own = from.take_while(|((of, name), _)| of == tenant && name.starts_with(start));
        own.filter_map(|(_, id)| self.get(*id)).collect()
    }

    pub(super) fn mutable_shard(&mut self, shard: ShardId) -> Option<&mut ShardRecord> {
        let table = self.records.get_mut(&shard.table);
        let table = table.filter(|table| table.takes_pushes())?;
        table.shards.get_mut(shard.shard.0 as usize)
    }

    /// Refuses a new table that exceeds the catalogue's limits (I-12).
    pub(super) fn check_limits(&self, spec: &TableSpec) -> Result<(), Refusal> {
        let shards: usize = self.records.values().map(|t| t.shards.len()).sum();
        check_limit("tables", 1, self.records.len(), TABLES_MAX)?;
        let asked = spec.shards as usize;
        check_limit("shards of all tables", asked, shards, SHARDS_TOTAL_MAX)
    }

    /// The table that an earlier attempt of this creation made.
    pub(super) fn created_by(&self, creation: &Creation) -> Option<TableId> {
        let found = self.creations.iter().rfind(|(known, _)| known == creation);
        found.map(|(_, table)| *table)
    }

    /// Adds a table. Keeps its creation, so that a retry is answered with the same table.
    pub(super) fn insert(&mut self, table: TableRecord, creation: Creation) {
        if self.creations.len() == CREATES_KEPT {
            self.creations.pop_front();
        }
        self.creations.push_back((creation, table.id));
        self.names.insert(name_of(&table.spec), table.id);
        self.records.insert(table.id, table.into());
    }

    pub(super) fn forget_creation(&mut self, id: TableId) {
        self.creations.retain(|(_, table)| *table != id);
    }

    pub(super) fn remove(&mut self, id: TableId) {
        if let Some(table) = self.records.remove(&id) {
            self.names.remove(&name_of(&table.spec));
        }
    }

    pub(super) fn replace_all(&mut self, tables: Vec<TableRecord>) {
        self.names = tables.iter().map(|t| (name_of(&t.spec), t.id)).collect();
        self.records = tables.into_iter().map(|t| (t.id, t.into())).collect();
    }
}

impl Index<TableId> for TableRegistry {
    type Output = TableRecord;

    fn index(&self, table: TableId) -> &TableRecord {
        self.get(table).expect("the caller has found the table")
    }
}

impl IndexMut<TableId> for TableRegistry {
    fn index_mut(&mut self, table: TableId) -> &mut TableRecord {
        self.get_mut(table).expect("the caller has found the table")
    }
}

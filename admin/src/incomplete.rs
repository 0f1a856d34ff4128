//! The mark of a mutable table that a command has created or emptied, and has not yet filled.
//!
//! A marked table refuses pulls, so a killed command leaves nothing that looks whole. A second
//! command may take the table over and empty it again. From cluster version 5 on, the first command
//! then cannot clear the mark.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Refusal};
use mneme_proto::map::TableMap;
use mneme_proto::table_options::TableOptions;

use crate::error::table_conflict;
use crate::text::{count, of};

/// The `restore_id` and `reset_at` that a table has while it belongs to this command.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mark(Option<(u64, u64)>);

pub(crate) fn option(name: &str, value: impl ToString) -> (String, String) {
    (name.into(), value.to_string())
}

impl Mark {
    /// The mark of a table that was created with the option `restoring`.
    pub(crate) const OF_NEW_TABLE: Self = Self(Some((0, 0)));

    /// Notices later resets of a table that is written without being emptied.
    pub(crate) fn of_whole(table: &Table) -> Self {
        Self(Some((0, table.map().options.reset_at)))
    }

    /// Marks a table and empties it. This takes the table over from any command that marked it
    /// earlier.
    pub(crate) fn empty(client: &Client, name: &str) -> Result<(Self, Table), ClientError> {
        let id = rand::random_range(1..=u64::MAX);
        let table = client.reset_and_mark(name, id)?;
        Ok((Self(Some((id, table.map().options.reset_at))), table))
    }

    /// As [`Mark::empty`] with the number `id`, but the nodes keep the table's rows, which take
    /// `bytes`, for a rollback.
    pub(crate) fn empty_and_keep(
        client: &Client,
        name: &str,
        id: u64,
        bytes: u64,
    ) -> Result<(Self, Table), ClientError> {
        let table = client.reset_and_keep(name, id, Some(bytes))?;
        Ok((Self(Some((id, table.map().options.reset_at))), table))
    }

    /// Fails if the cached map shows that another command has taken the table over.
    pub(crate) fn check(self, table: &Table) -> Result<(), Refusal> {
        let map = table.map();
        match self.0 {
            Some(_) if self.is_cleared(&map) => Err(table_conflict(
                &map.spec,
                "another command marked it as complete before it had all its rows",
            )),
            Some(own) if own != (map.options.restore_id, map.options.reset_at) => {
                Err(Refusal::taken_over(&map.spec))
            }
            _ => Ok(()),
        }
    }

    /// Whether the mark was cleared without a condition, as `table set` does, and the table
    /// has been neither emptied nor sealed since.
    fn is_cleared(self, map: &TableMap) -> bool {
        let is_own = |(id, reset_at)| id != 0 && reset_at == map.options.reset_at;
        self.0.is_some_and(is_own) && !map.options.restoring && map.generation.0 == 0
    }

    /// Marks the table of a failed command again if its mark was cleared. Returns whether it was.
    pub(crate) fn put_back(self, client: &Client, name: &str) -> bool {
        let is_cleared = (client.table(name)).is_ok_and(|now| self.is_cleared(&now.map()));
        if is_cleared {
            // The command's own error says that the table is incomplete.
            let _ = client.set_table(name, &[option(TableOptions::RESTORING, true)]);
        }
        is_cleared
    }

    /// As [`Mark::check`], with a freshly fetched map.
    pub(crate) fn check_now(self, client: &Client, table: &Table) -> Result<(), ClientError> {
        check_name(client, table)?;
        Ok(self.check(table)?)
    }

    /// Whether another command has taken over the table that now has this name.
    pub(crate) fn is_lost(self, client: &Client, name: &str) -> bool {
        client
            .table(name)
            .is_ok_and(|now| self.check(&now).is_err())
    }

    /// Clears the mark of a table that has all its rows, and sets the options `more` in the same
    /// request.
    pub(crate) fn clear(
        self,
        client: &Client,
        name: &str,
        table: &Table,
        more: Vec<(String, String)>,
    ) -> Result<(), ClientError> {
        let mut options = Vec::new();
        if let Some((id, _)) = self.0 {
            options.push(option(TableOptions::IF_RESTORE_ID, id));
        }
        options.push(option(TableOptions::RESTORING, false));
        options.extend(more);
        self.check_now(client, table)?;
        client.set_table(name, &options)
    }
}

/// The warning of a restore that empties a hashed table for under half as many rows.
pub(crate) fn shrink_warning(table: &Table, rows: u64) -> Option<String> {
    let map = table.map();
    if map.options.restoring || map.spec.dense_layout().is_some() {
        return None;
    }
    let before = table.describe().ok()?.rows;
    (rows < before.div_ceil(2)).then(|| {
        format!(
            "table '{}' is replaced by only {}, and had {}; this cannot be rolled back: check the \
             source",
            map.spec.full_name(),
            of(rows, "row"),
            count(before)
        )
    })
}

/// Checks that a table still has its name, so that a change by that name affects no other table.
pub(crate) fn check_name(client: &Client, table: &Table) -> Result<(), ClientError> {
    let name = table.spec().full_name();
    if client.table(&name)?.id() == table.id() {
        return Ok(());
    }
    let why = "it was dropped and created again meanwhile";
    Err(Refusal::conflict(format!("table '{name}'"), why).into())
}

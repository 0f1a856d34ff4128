//! The state that a job records when it begins, so that it cannot undo a concurrent erasure.

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::publish::{KnownErasure, Source};

/// A target as it was before the job read any row.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Began {
    pub(crate) version: TableGeneration,
    pub(crate) erased_ms: u64,
}

impl Began {
    pub(crate) const fn of(map: &TableMap) -> Self {
        Self {
            version: map.generation,
            erased_ms: map.options.erased_ms,
        }
    }

    pub(crate) const fn erasure(self, table: TableId) -> KnownErasure {
        let erased_ms = self.erased_ms;
        KnownErasure { table, erased_ms }
    }
}

/// Where the rows of a version come from.
#[derive(Debug, Clone, Default)]
pub(crate) struct Origin {
    /// The source tables. The target records them, so that an erasure of a source can name the
    /// target.
    pub(crate) sources: Vec<Source>,
    /// The tables, other than the target, whose next erasure aborts the job.
    pub(crate) erasures: Vec<KnownErasure>,
}

/// A table's map as of now, unless the table is gone or may no longer be read.
pub(crate) fn current_map(client: &Client, id: TableId) -> Result<Option<TableMap>, ClientError> {
    match client.table_by_id(id) {
        Err(ClientError::Refused(Refusal::UnknownTable { .. } | Refusal::NotPermitted { .. })) => {
            Ok(None)
        }
        table => Ok(Some(table?.map())),
    }
}

/// Fails if one of the tables has had a later erasure. The catalogue checks that again at a switch.
pub(crate) fn check_erasures(client: &Client, all: &[KnownErasure]) -> Result<(), ClientError> {
    for known in all {
        if let Some(now) = current_map(client, known.table)? {
            known.check(&now.spec, &now.options)?;
        }
    }
    Ok(())
}

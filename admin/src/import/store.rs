//! Sends the checked rows of an import: as assignments, or as a sealed version.

use mneme_client::blocking::Table;
use mneme_client::{ClientError, Level};
use mneme_proto::refusal::Refusal;

use super::Import;
use crate::ImportError;
use crate::bulk::{self, Load, LoadEnd, RowSource};
use crate::progress::OnProgress;

impl Import {
    /// Sends all rows to `table`. Returns the new sealed version's number, or 0 for a mutable
    /// table. `rows_per_shard` is used only for a sealed version of a hashed table.
    pub(crate) fn send(
        &self,
        source: &mut dyn RowSource<ImportError>,
        table: &Table,
        rows_per_shard: &[u64],
        progress: OnProgress<'_>,
    ) -> Result<u64, ImportError> {
        if !self.seal {
            let settings = bulk::push_settings(self.state, self.deadline);
            bulk::copy(source, &mut bulk::assign_to(table, settings), progress)?;
            return Ok(0);
        }
        let load = Load::begin(table, source.total_rows(), rows_per_shard, self.deadline)
            .map_err(|error| not_begun(error, &self.name))?;
        let fill = |load: &mut Load| bulk::copy(source, &mut |batch| load.put(batch), progress);
        Ok(load.run(self.load_end(), fill)?.0)
    }

    pub(super) const fn load_end(&self) -> LoadEnd {
        match self.no_publish {
            true => LoadEnd::Stage,
            false => LoadEnd::Publish,
        }
    }
}

/// Converts the error of a load that could not begin, and explains a missing `admin` grant. A load
/// needs only `write`, but the first version needs `admin`, because it makes the table read-only.
pub(crate) fn not_begun(error: ClientError, name: &str) -> ImportError {
    let ends_pushes = matches!(
        error.refusal(),
        Some(Refusal::NotPermitted {
            needs: Level::Admin,
            ..
        })
    );
    let error = ImportError::from(error);
    match ends_pushes {
        true => error.about(format!(
            "the first version of table '{name}' ends its pushes"
        )),
        false => error,
    }
}

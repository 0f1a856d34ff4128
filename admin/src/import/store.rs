//! Sends the rows of a checked file: as assignments, or as a sealed version.

use mneme_client::blocking::{Loader, Table};
use mneme_client::{ClientError, Level, LoadAt, LoadRows, PushOptions, Values};
use mneme_files::RowKeys;
use mneme_proto::frame::PushMode;
use mneme_proto::refusal::Refusal;

use super::Import;
use super::source::{OnProgress, Source};
use crate::{ImportError, keyed};

/// Sends all rows. Returns their generation, which is 0 in a mutable table.
pub(super) fn store(
    import: &Import,
    source: &mut Source,
    table: &Table,
    progress: OnProgress<'_>,
) -> Result<u64, ImportError> {
    if import.seal {
        return load(import, source, table, progress);
    }
    let options = PushOptions {
        with_state: import.state,
        deadline: import.deadline,
        ..PushOptions::default()
    };
    let stride = source.file.row_bytes();
    source.stream(progress, |first, keys, rows| {
        let ids = first..first + (rows.len() / stride) as u64;
        let keys = keys.unwrap_or_else(|| Vec::from_iter(ids).into());
        keyed::push(table, PushMode::Assign, &keys, Values::Rows(&rows), options)?;
        Ok(())
    })?;
    Ok(0)
}

fn load(
    import: &Import,
    source: &mut Source,
    table: &Table,
    progress: OnProgress<'_>,
) -> Result<u64, ImportError> {
    let deadline = import.deadline;
    let loader = match (&source.keys, &source.keep) {
        (None, _) => table.load_dense(source.rows(), deadline),
        (Some(keys), None) => table.load(LoadRows::Keys(&keys.numbers), deadline),
        (Some(keys), Some(keep)) => {
            let kept = keys.numbers.iter().zip(keep).filter(|(_, keep)| **keep);
            let counts = table.rows_per_shard(kept.map(|(key, _)| key))?;
            table.load(LoadRows::PerShard(&counts), deadline)
        }
    };
    let mut loader = loader.map_err(|error| not_begun(error, &import.name))?;
    match put_all(source, &mut loader, progress) {
        Ok(()) if import.no_publish => Ok(loader.stage()?.0),
        Ok(()) => Ok(loader.publish()?.0),
        Err(error) => {
            loader.abandon();
            Err(error)
        }
    }
}

/// Adds an explanation to the refusal of a load. A load needs `write`, but a table's first version
/// needs `admin`, because it ends the table's pushes.
fn not_begun(error: ClientError, name: &str) -> ImportError {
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

fn put_all(
    source: &mut Source,
    loader: &mut Loader,
    progress: OnProgress<'_>,
) -> Result<(), ImportError> {
    source.stream(progress, |first, keys, rows| {
        Ok(match keys {
            None => loader.put_bytes(LoadAt::Row(first), rows),
            Some(RowKeys {
                strings: Some(ids), ..
            }) => loader.put_strings(&ids, &rows),
            Some(keys) => loader.put_bytes(LoadAt::Keys(&keys.numbers), rows),
        }?)
    })?;
    loader.finish()?;
    Ok(())
}

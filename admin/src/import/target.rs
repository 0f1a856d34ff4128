//! The table that an import goes to: found or created, and checked for room.

use std::num::NonZeroU32;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions};
use mneme_files::RowKeys;
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{KeyType, TableKind, TableSpec};

use super::Import;
use super::source::Source;
use crate::room::{self, has_room};
use crate::{ImportError, Refused};

/// The table that the rows go to, made where it has to be; before that it is known that they fit.
pub(super) fn open(
    import: &Import,
    client: &Client,
    existing: Option<&TableSummary>,
    source: &Source,
) -> Result<Table, ImportError> {
    let (file, rows) = (import.file.display(), source.rows());
    let Some(found) = existing else {
        let spec = new_spec(import, client, source);
        spec.validate()
            .map_err(|why| ImportError::Mismatch(format!("{file}: {why}")))?;
        has_room(client, &file, spec.clone(), rows, import.seal, 0)?;
        let options = CreateOptions::default().expected_rows(Some(rows));
        return Ok(client.create_table_with(spec, options.to_load(import.seal))?);
    };
    if let Some(keys) = &source.keys {
        room::within_limits(client, &found.spec, &keys.numbers, rows, import.seal)
            .map_err(|error| error.about(&file))?;
    }
    // What is lost is gone; assigning rows needs a table that takes pushes.
    let gone = matches!(found.state, TableState::Lost | TableState::Loading);
    if !gone || import.seal {
        return Ok(client.table(&import.name)?);
    }
    has_room(client, &file, found.spec.clone(), rows, false, found.bytes)?;
    Ok(client.reset_table(&import.name)?)
}

/// Checks that each of the table's nodes has room for its part of the rows.
pub(super) fn fits_nodes(
    import: &Import,
    client: &Client,
    source: &Source,
    table: &Table,
) -> Result<(), ImportError> {
    let keys = source.keys.as_ref().map_or(&[][..], |keys| &keys.numbers);
    if !import.seal {
        return room::for_keys(client, table, keys);
    }
    let is_kept = |at: usize| source.keep.as_ref().is_none_or(|keep| keep[at]);
    let kept = (0..keys.len())
        .filter(|at| is_kept(*at))
        .map(|at| &keys[at]);
    room::for_version(client, table, source.rows(), kept, import.replace_previous)
}

/// The client's table of this name, if it is there.
///
/// # Errors
/// As [`Client::list_tables`].
pub fn find(client: &Client, name: &str) -> Result<Option<TableSummary>, ClientError> {
    let tenant = &client.config().tenant;
    let mut tables = client.list_tables()?.into_iter();
    Ok(tables.find(|t| t.spec.name == name && t.spec.tenant == *tenant))
}

/// The table that is there already; an error where there should be one, or none.
pub(super) fn existing(
    import: &Import,
    client: &Client,
) -> Result<Option<TableSummary>, ImportError> {
    let found = find(client, &import.name)?;
    let name = &import.name;
    match &found {
        Some(_) if import.create => {
            let line = format!("table '{name}' exists already: leave --create out, or drop it");
            let table = name.clone();
            Err(Refused::new(line, Refusal::TableExists { table }).into())
        }
        Some(table) if table.state == TableState::Sealed && !import.seal => {
            let refusal = Refusal::TableState {
                table: name.clone(),
                state: "sealed".into(),
                remedy: "--seal publishes a new version of it".into(),
            };
            Err(refusal.into())
        }
        None if !import.create => {
            let line = format!("no table '{name}': give --create, or see `mneme table list`");
            let table = name.clone();
            Err(Refused::new(line, Refusal::UnknownTable { table }).into())
        }
        _ => Ok(found),
    }
}

fn new_spec(import: &Import, client: &Client, source: &Source) -> TableSpec {
    TableSpec {
        tenant: client.config().tenant.clone(),
        key_type: source.keys.as_ref().map_or(KeyType::U64, RowKeys::key_type),
        shards: import.shards.map_or(0, NonZeroU32::get),
        tier: import.tier.unwrap_or_default(),
        ..TableSpec::new(
            import.name.clone(),
            match source.keys {
                Some(_) => TableKind::Hashed,
                None => TableKind::Dense {
                    rows: source.file.rows(),
                },
            },
            source.schema(),
        )
    }
}

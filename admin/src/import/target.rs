//! The table that an import goes to: found or created, and checked for room.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions};
use mneme_files::{FileError, Spool};
use mneme_proto::bundle::BundleName;
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;
use mneme_proto::quota::QuotaCost;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{KeyType, TableKind, TableSpec};
use mneme_proto::table_options::{RowSeed, TableOptions};
use mneme_proto::tenant::split_name;

use super::Import;
use super::replaced::Replaced;
use super::source::FileRows;
use crate::capacity::{self, Incoming, check_cluster};
use crate::error::{check_not_cache, check_same_tier, table_conflict};
use crate::incomplete::{Mark, option};
use crate::progress::{OnProgress, Progress, report};
use crate::{AdminError, Refused, bulk};

/// Checks that the rows fit the cluster and the table's limits. Changes nothing.
pub(super) fn fits(
    import: &Import,
    client: &Client,
    existing: Option<&TableSummary>,
    source: &FileRows,
) -> Result<(), AdminError> {
    let file = import.file.display();
    let rows = source.rows();
    let Some(found) = existing else {
        let (spec, options) = new_table(import, client, source);
        spec.validate()
            .map_err(|why| AdminError::Mismatch(format!("{file}: {why}")))?;
        let options = options.table_options().map_err(Refusal::from)?;
        // The shards and their nodes are not known yet, so `fits_nodes` checks again.
        let cost = QuotaCost::of(&spec, &options, import.seal, []);
        let bytes = cost.bytes(counted_rows(import, &spec, source));
        client.check_quota(&import.name, bytes)?;
        let table = (spec, options.copies());
        return check_cluster(client, &file, table, rows, import.seal, 0);
    };
    if import.dry_run {
        may_replace(import, client, found)?;
    }
    let table = client.table(&import.name)?;
    if empties(import, found) {
        // Once the table is marked as incomplete, `--protect=drop` would allow the reset.
        let checked = (table.map().options).check_unprotected(&found.spec, "emptied", false);
        checked.map_err(|refusal| refusal.of_table(&import.name))?;
    }
    check_same_tier(&table.map(), import.tier)?;
    if import.replace || import.version.replace_previous && import.dry_run {
        let checked = bulk::check_path(client, &table);
        checked.map_err(|error| AdminError::from(error).about(bulk::NO_PATH))?;
    }
    if import.merge {
        // Its size is known only once its keys are looked up. The loader checks it then.
        return Ok(());
    }
    if let Some(keys) = &source.keys {
        let added = (!import.seal && !empties(import, found)).then_some(keys);
        capacity::within_limits(client, &found.spec, rows, added)
            .map_err(|error| error.about(&file))?;
    }
    fits_quota(import, client, found, source)?;
    let fits = match import {
        _ if empties(import, found) => {
            capacity::for_replacement(client, &table, &incoming(&table, source)?).map(drop)
        }
        // A real import checks the nodes when it has opened the table.
        Import { dry_run: false, .. } => Ok(()),
        Import { seal: true, .. } => {
            let incoming = incoming(&table, source)?;
            let replace_previous = import.version.replace_previous;
            capacity::check_version_room(client, &table, &incoming, replace_previous, &[])
        }
        Import { .. } => fits_nodes(import, client, source, &table),
    };
    fits.map_err(|error| error.about(&file))
}

fn incoming(table: &Table, source: &FileRows) -> Result<Incoming, FileError> {
    Incoming::of(&table.spec(), source.rows(), source.keys.as_ref())
}

/// Returns the source's row count plus the extra rows that a quota charges for its string ids.
fn counted_rows(import: &Import, spec: &TableSpec, source: &FileRows) -> u64 {
    let id_bytes = capacity::mean_id_bytes(source.keys.as_ref());
    capacity::with_ids(spec, source.rows(), id_bytes, import.seal)
}

/// If the import will delete existing rows, reads the whole source first and checks again that it
/// fits. Some faults of a file show only when its rows are read. Changes nothing, and ends by
/// asking `progress`, so that a signal during the checks keeps the rows.
pub(super) fn check_replacement(
    import: &Import,
    client: &Client,
    found: &TableSummary,
    source: &mut FileRows,
    replaced: Option<&mut Replaced>,
    progress: OnProgress<'_>,
) -> Result<(), AdminError> {
    if !empties(import, found) {
        return Ok(());
    }
    let schema = source.schema.clone();
    let shape = (&schema, source.file.row_bytes());
    let non_finite_rows = bulk::check_readable(source, shape, progress)?;
    if let Some(replaced) = replaced {
        replaced.check_values(import, source.rows(), non_finite_rows)?;
    }
    capacity::await_heartbeats(client)?;
    fits(import, client, Some(found), source)?;
    let start = Progress::new(0, source.rows());
    report(progress, start, AdminError::Interrupted)
}

/// Checks that what the import adds to an existing table fits the quota of its tenant.
fn fits_quota(
    import: &Import,
    client: &Client,
    found: &TableSummary,
    source: &FileRows,
) -> Result<(), AdminError> {
    let table = client.table(&import.name)?;
    let rows = counted_rows(import, &found.spec, source);
    let is_claimed_at_once = !import.dry_run && found.spec.key_type == KeyType::U64;
    let bytes = match &source.keys {
        // Nodes check the quota when the load begins; with `replace_previous`, `plan_version` does.
        _ if import.seal && (is_claimed_at_once || import.version.replace_previous) => {
            return Ok(());
        }
        _ if import.seal => capacity::quota_cost(&table.map(), true).bytes(rows),
        _ if empties(import, found) => capacity::replacement_bytes(&table, found, rows),
        Some(keys) if found.spec.kind == TableKind::Hashed => {
            return capacity::keys_within_quota(client, &table, keys);
        }
        _ => return Ok(()),
    };
    Ok(client.check_quota(&import.name, bytes)?)
}

/// Whether the import resets the table: on request, or to push to a lost or loading table.
pub(super) const fn empties(import: &Import, table: &TableSummary) -> bool {
    import.replace || !import.seal && has_no_rows(table.state)
}

const fn has_no_rows(state: TableState) -> bool {
    matches!(state, TableState::Lost | TableState::Loading)
}

/// Opens the mutable table, after creating or emptying it if necessary. Such a table is marked.
pub(super) fn open(
    import: &Import,
    client: &Client,
    existing: Option<&TableSummary>,
    source: &FileRows,
    replaced: Option<&Replaced>,
) -> Result<(Mark, Table), AdminError> {
    Ok(match existing {
        None => {
            let (spec, options) = new_table(import, client, source);
            // A committed version of a bundle would take a marked table for one of its backup.
            let named = spec.clone().with_name_split();
            let is_of_bundle = BundleName::of_table(&named.tenant, &named.name).is_some();
            let options = options.expected_rows(Some(source.rows()));
            let table = client.create_table_with(spec, options.restoring(!is_of_bundle))?;
            if is_of_bundle {
                client.set_table(&import.name, &[option(TableOptions::RESTORING, true)])?;
            }
            (Mark::OF_NEW_TABLE, table)
        }
        Some(found) if empties(import, found) => {
            let table = client.table_by_id(found.table)?;
            check_not_cache(&table, "an import")?;
            table.spec().check_not_quantized()?;
            if !import.replace && !has_no_rows(table.state()) {
                let why = "rows were written to it while the file was read: run the import again";
                return Err(table_conflict(&found.spec, why).into());
            }
            match replaced {
                Some(replaced) => replaced.empty(client, &import.name)?,
                None => Mark::empty(client, &import.name)?,
            }
        }
        Some(_) => {
            let table = client.table(&import.name)?;
            (Mark::of_whole(&table), table)
        }
    })
}

/// Refuses an incomplete table, with the remedy that fits the import's options.
pub(super) fn check_complete(import: &Import, table: &Table) -> Result<(), Refusal> {
    let mut checked = table.check_restored();
    if let Err(Refusal::TableState { remedy, .. }) = &mut checked {
        let name = &import.name;
        if import.seal && table.map().options.kept.is_some() {
            *remedy = format!("to seal it, first run `mneme table rollback {name}`");
        } else if import.seal {
            *remedy =
                format!("to seal it, first run `mneme table set {name} --opt restoring=false`");
        } else if import.create {
            *remedy = "wait if it is still running; otherwise repeat the import with --replace \
                       instead of --create"
                .into();
        }
    }
    checked
}

/// Checks that each node of a mutable table has memory for its share of the rows.
pub(super) fn fits_nodes(
    import: &Import,
    client: &Client,
    source: &FileRows,
    table: &Table,
) -> Result<(), AdminError> {
    if let Some(keys) = source.keys.as_ref().filter(|_| import.create) {
        capacity::keys_within_quota(client, table, keys)?;
    }
    let none = Spool::new(KeyType::U64);
    let keys = source.keys.as_ref().unwrap_or(&none);
    capacity::retry_if_emptied(import.replace, || {
        capacity::for_spooled_keys(client, table, keys)
    })
}

/// Gives the table the seed from a file with optimizer state, so that new keys get the same initial
/// rows as in the exported table. Returns a warning if the cluster refuses to set the seed.
pub(super) fn adopt_seed(
    client: &Client,
    table: &Table,
    seed: RowSeed,
) -> Result<Option<String>, AdminError> {
    let map = table.map();
    if map.options.row_seed_of(map.table, &map.spec) == seed {
        return Ok(None);
    }
    let options = [option(TableOptions::ROW_SEED, seed)];
    match client.set_table(&map.spec.full_name(), &options) {
        Ok(()) => Ok(None),
        Err(ClientError::Refused(
            why @ (Refusal::NotPermitted { .. } | Refusal::Schema { .. }),
        )) => Ok(Some(format!(
            "the table keeps its own seed, so new keys get other initial rows than in the exported \
             table: {why}"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// The table of this name, if it is there and the client may read it.
///
/// # Errors
/// As [`Client::list_tables`].
pub fn find(client: &Client, name: &str) -> Result<Option<TableSummary>, ClientError> {
    let (tenant, name) = split_name(name, &client.config().tenant);
    let mut tables = client.list_tables()?.into_iter();
    Ok(tables.find(|t| t.spec.name == name && t.spec.tenant == tenant))
}

/// Looks up the target table. Fails if its existence or state contradicts the import's options.
pub(super) fn existing(
    import: &Import,
    client: &Client,
) -> Result<Option<TableSummary>, AdminError> {
    let found = find(client, &import.name)?;
    let (tenant, bare) = split_name(&import.name, &client.config().tenant);
    let name = &format!("{tenant}/{bare}");
    match &found {
        Some(table) if import.create => {
            if let Ok(table) = client.table_by_id(table.table) {
                check_complete(import, &table)?;
            }
            let line = format!("table '{name}' exists already: leave --create out, or drop it");
            let table = import.name.clone();
            Err(Refused::new(line, Refusal::TableExists { table }).into())
        }
        Some(table) if table.state == TableState::Sealed && !import.seal && !import.delta => {
            let remedy = if import.state {
                "it keeps no optimizer state; to go on training, make another table with `mneme \
                 table create` and the same optimizer, and import into that"
            } else if import.replace {
                "--seal, in place of --replace, publishes a new version of it"
            } else {
                "--seal publishes a new version of it"
            };
            Err(Refusal::table_state(name, "sealed", remedy).into())
        }
        None if !import.create || import.state => {
            let remedy = match (import.state, import.replace) {
                _ if import.delta => {
                    "`mneme snapshot restore` makes the table that a delta changes"
                }
                _ if import.merge => "see `mneme table list` for the table to merge into",
                (true, _) => {
                    "--state needs a table that has the optimizer, so make it with `mneme table \
                     create`, then import without --create"
                }
                (false, true) => "give --create in place of --replace, or see `mneme table list`",
                (false, false) => "give --create, or see `mneme table list`",
            };
            let line = format!("no table '{bare}' in tenant '{tenant}': {remedy}");
            if import.create {
                return Err(AdminError::Options(line));
            }
            let table = import.name.clone();
            Err(Refused::new(line, Refusal::UnknownTable { table }).into())
        }
        _ => Ok(found),
    }
}

/// The table that the import creates.
pub(super) fn new_table(
    import: &Import,
    client: &Client,
    source: &FileRows,
) -> (TableSpec, CreateOptions) {
    let rows = source.file.rows();
    let kind = match source.keys {
        Some(_) => TableKind::Hashed,
        None => TableKind::Dense { rows },
    };
    let mut spec = TableSpec {
        key_type: source.keys.as_ref().map_or(KeyType::U64, Spool::key_type),
        ..import.new_spec(client, kind, source.schema.clone())
    };
    let mut options = import.create_options();
    if let Some(definition) = &source.definition {
        definition.apply(&mut spec, &mut options);
    }
    (spec, options)
}

/// Makes a dry run fail where the catalogue would refuse the real import: if it replaces the rows
/// of a protected table, or replaces a mutable table without the grant `admin`.
fn may_replace(import: &Import, client: &Client, found: &TableSummary) -> Result<(), AdminError> {
    if !(import.replace || import.seal) || found.state == TableState::Loading {
        return Ok(());
    }
    let name = &found.spec.full_name();
    let options = client.table_by_id(found.table)?.map().options;
    options.check_unprotected(&found.spec, "replaced", found.generation.0 != 0)?;
    if found.generation.0 == 0 && !import.version.no_publish {
        // Only an admin of the table may list its grants.
        client.grants(name)?;
    }
    Ok(())
}

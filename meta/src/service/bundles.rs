//! Requests about bundles: who may send them (I-13), what only the leader can check, and the wait
//! for a label to move.

use std::time::Duration;

use mneme_net::Role;
use mneme_proto::bundle::{
    BundleEdit, BundleList, BundleName, BundleQuery, BundleRecord, Selector,
};
use mneme_proto::control::{CatalogueResponse, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::refusal::Refusal;
use tokio::time::{Instant, timeout_at};

use crate::limits::WATCH_WAIT;
use crate::metrics::AgeLabels;
use crate::service::access::{level, level_by, may_create};
use crate::service::answer::{Answer, RequestOrigin, done};
use crate::service::caller::Caller;
use crate::service::clock::now_ms;
use crate::service::member::Member;
use crate::state::State;
use crate::state::command::{Command, Outcome};
use crate::state::copy_health::CopyReports;
use crate::state::record::TableRecord;

fn level_on(peer: &Caller, bundle: &BundleRecord, state: &State) -> Option<Level> {
    level_by(peer, &bundle.name.tenant, &bundle.grants, state)
}

/// Returns the record if `peer` has the level `needs`. A client without a grant is told the same
/// whether or not the bundle exists.
fn permitted<'a>(
    peer: &Caller,
    name: &BundleName,
    needs: Level,
    state: &'a State,
) -> Result<&'a BundleRecord, Refusal> {
    let found = state.bundle(name);
    let has = found.and_then(|record| level_on(peer, record, state));
    let absent = match (found, has) {
        (Some(record), _) if has >= Some(needs) => return Ok(record),
        (None, _) if peer.role != Role::Client => return Err(name.unknown()),
        (_, None) => "if it exists, ",
        (_, Some(_)) => "",
    };
    let verb = needs.verb();
    let who = peer.recorded().name;
    let action = format!(
        "{verb} bundle '{name}': {absent}its admin can run \
         `mneme bundle grant {name} {who} {needs}`"
    );
    Err(Refusal::permission_denied(peer.to_string(), action))
}

/// Checks that `peer` may make an edit. A bundle must not capture or drop the tables of others.
pub(super) fn check_edit(
    peer: &Caller,
    name: &BundleName,
    edit: &BundleEdit,
    state: &State,
) -> Result<(), Refusal> {
    let tables: Vec<&TableRecord> = match (state.bundle(name), edit) {
        (None, BundleEdit::Begin { .. } | BundleEdit::Commit { adopt: true, .. }) => {
            may_create(peer, &name.tenant, state)?;
            state.tables_under(name, None)
        }
        (_, BundleEdit::Commit { adopt, number, .. }) if *adopt => {
            permitted(peer, name, edit.needs(), state)?;
            state.tables_under(name, Some(*number))
        }
        _ => {
            let record = permitted(peer, name, edit.needs(), state)?;
            let ids = state.dropped_by(record, edit).into_iter();
            let dropped = ids.filter_map(|id| state.table(&TableRef::Id(id)).ok());
            dropped.filter(|table| table.takes_pushes()).collect()
        }
    };
    let is_admin = |table| level(peer, table, state) == Some(Level::Admin);
    if tables.into_iter().all(is_admin) {
        return Ok(());
    }
    let action = format!(
        "edit bundle '{name}': the edit would take over or drop tables '{}.*', which needs the \
         grant admin on them",
        name.name
    );
    Err(Refusal::permission_denied(peer.to_string(), action))
}

/// Checks that `peer` may create a table. Within an open version only its writers may, even if the
/// bundle is of another tenant.
pub(super) fn check_creator(
    peer: &Caller,
    tenant: &str,
    table: &str,
    state: &State,
) -> Result<(), Refusal> {
    let in_tenant = may_create(peer, tenant, state);
    let reserved = state.bundle_of(tenant, table);
    let open = reserved.and_then(|(record, number)| Some((record, record.open_as(number)?)));
    let Some((record, open)) = open.filter(|_| peer.role == Role::Client) else {
        return in_tenant;
    };
    if level_on(peer, record, state) < Some(Level::Write) {
        in_tenant?;
    }
    if peer.grantees.iter().any(|own| open.writers.contains(own)) {
        return Ok(());
    }
    let action = format!(
        "create tables in version {} of bundle '{}': only its publisher and the writers that it \
         has named may",
        open.number, record.name
    );
    Err(Refusal::permission_denied(peer.to_string(), action))
}

/// A record as `peer` may see it.
fn shown(peer: &Caller, record: &BundleRecord, state: &State) -> Option<BundleRecord> {
    let level = level_on(peer, record, state)?;
    let mut record = record.clone();
    if level < Level::Admin {
        record.grants.clear();
        record.open.iter_mut().for_each(|open| open.writers.clear());
    }
    Some(record)
}

/// Refuses a version of which some shard has no good copy.
fn check_served(
    record: &BundleRecord,
    number: u64,
    reports: &CopyReports,
    state: &State,
) -> Result<(), Refusal> {
    for own in record.resolve(&Selector::Number(number))?.1.tables.values() {
        let table = state.table(&TableRef::Id(own.id))?;
        table.check_committable()?;
        if let Some(shard) = reports.of(state, table).unserved_shard() {
            return Err(Refusal::table_state(
                table.spec.full_name(),
                format!("without a good copy of shard {shard}"),
                "the label was not moved; start or mend the node that `mneme status` names",
            ));
        }
    }
    Ok(())
}

/// The age of each version in seconds: those of bundles, once more for each label, and the
/// published versions of all other tables.
pub(super) fn version_ages(state: &State) -> Vec<(AgeLabels, u64)> {
    let now_ms = now_ms();
    let age_s = |then_ms: u64| now_ms.saturating_sub(then_ms) / 1000;
    let mut ages = Vec::new();
    for record in state.bundles() {
        let BundleName { tenant, name } = record.name.clone();
        let of = |more| vec![("tenant", tenant.clone()), ("bundle", name.clone()), more];
        for (number, version) in &record.versions {
            let age_s = age_s(version.committed_ms);
            ages.push((of(("version", number.to_string())), age_s));
        }
        for (label, number) in &record.labels {
            let age_s = age_s(record.versions[number].committed_ms);
            ages.push((of(("label", label.clone())), age_s));
        }
    }
    for table in state.tables() {
        let (tenant, name) = (&table.spec.tenant, &table.spec.name);
        let note = table.options.version_notes.get(&table.generation);
        if let Some(published_ms) = note.and_then(|note| note.published_ms)
            && state.bundle_of(tenant, name).is_none()
        {
            let labels = vec![("tenant", tenant.clone()), ("table", name.clone())];
            ages.push((labels, age_s(published_ms)));
        }
    }
    ages
}

impl Member {
    pub(super) async fn edit_bundle(
        &self,
        origin: &RequestOrigin<'_>,
        name: BundleName,
        edit: BundleEdit,
    ) -> Answer {
        self.check_no_rebuild_pending()?;
        let (by, is_repeated, at_stake) = self.view.read(|state| {
            let by = (origin.peer.role == Role::Client).then(|| origin.peer.recorded().name);
            let is_repeated = origin.is_answered(state);
            if by.is_some() && !is_repeated {
                check_edit(origin.peer, &name, &edit, state)?;
            }
            Ok::<_, Refusal>((by, is_repeated, state.at_stake(&name, &edit)))
        })?;
        if let BundleEdit::Label { from, to, .. } = edit
            && let Some(number) = to.filter(|_| to != from && !is_repeated)
        {
            self.check_labelled(&name, number).await?;
        }
        let command = Command::EditBundle(name, by, edit, at_stake);
        let dated = Command::Dated(now_ms(), command.into());
        match self.write(origin.once(dated)).await? {
            Outcome::BundleBegun(number) => Ok(CatalogueResponse::BundleBegun(number)),
            outcome => done(outcome),
        }
    }

    /// Checks that readers can open a version. If a table has one copy, it waits for heartbeats,
    /// because its node may have just died.
    async fn check_labelled(&self, name: &BundleName, number: u64) -> Result<(), Refusal> {
        let has_single_copy = self.view.read(|state| {
            let version = state.bundle(name).and_then(|own| own.versions.get(&number));
            let tables = version.into_iter().flat_map(|own| own.tables.values());
            let mut tables = tables.filter_map(|own| state.table(&TableRef::Id(own.id)).ok());
            tables.any(|table| table.tally.serving < 2 * table.spec.shards)
        });
        let reports = if has_single_copy {
            self.leader.fresh_copy_reports().await
        } else {
            self.leader.read(|view| view.leases.copy_reports())
        };
        self.view.read(|state| {
            let record = state.bundle(name).ok_or_else(|| name.unknown())?;
            check_served(record, number, &reports, state)
        })
    }

    /// Answers `ReadBundles`. Call it within `while_leading`.
    pub(super) async fn read_bundles(&self, peer: &Caller, query: BundleQuery) -> Answer {
        let bundles = match query {
            BundleQuery::List => self.view.read(|state| {
                Vec::from_iter(state.bundles().filter_map(|own| shown(peer, own, state)))
            }),
            BundleQuery::Get(name) => self.view.read(|state| {
                let record = permitted(peer, &name, Level::Read, state)?;
                Ok::<_, Refusal>(Vec::from_iter(shown(peer, record, state)))
            })?,
            BundleQuery::Resolve {
                bundle,
                selector,
                known,
                wait_ms,
            } => {
                let wait = Duration::from_millis(wait_ms.into()).min(WATCH_WAIT);
                vec![self.resolve(peer, bundle, &selector, known, wait).await?]
            }
        };
        let lacks_bundles = self.view.read(|state| state.snapshot_times().lacks_bundles);
        Ok(CatalogueResponse::Bundles(BundleList {
            are_left_out_of_backup: lacks_bundles && !bundles.is_empty(),
            bundles,
            now_ms: now_ms(),
        }))
    }

    /// Waits while the selected version is the `known` one. Only changes of bundles wake it.
    async fn resolve(
        &self,
        peer: &Caller,
        name: BundleName,
        selector: &Selector,
        known: Option<(u64, u64)>,
        wait: Duration,
    ) -> Result<BundleRecord, Refusal> {
        let mut changes = self.watches.of_bundles();
        let deadline = Instant::now() + wait;
        loop {
            changes.borrow_and_update();
            let is_due = Instant::now() >= deadline;
            let answer = self.view.read(|state| {
                let record = permitted(peer, &name, Level::Read, state);
                let found = record.and_then(|record| record.resolve(selector));
                let now = found.as_ref().ok().map(|(n, own)| (*n, own.committed_ms));
                (is_due || now != known).then(|| found.map(|(n, own)| (n, own.clone())))
            });
            if let Some(version) = answer {
                return Ok(BundleRecord {
                    versions: [version?].into(),
                    name,
                    ..BundleRecord::default()
                });
            }
            drop(timeout_at(deadline, changes.changed()).await);
        }
    }
}

//! What must hold some time after the last fault.

use std::time::Duration;

use mneme_client::{Client, Maintenance, Table, TableState, Verdict};
use mneme_proto::member::MemberRole;

use super::{KEYS, Outcome, counters, need, training, versions};
use crate::ledger::Ledger;
use crate::plan::Feature;

/// The deadline of one comparison of copies.
const COMPARISON: Duration = Duration::from_secs(2);

pub async fn check_alive(client: &Client, ledger: &Ledger) -> Outcome {
    let status = client.status().await?;
    let alive = status.nodes.iter().filter(|node| node.alive).count();
    let wanted = (ledger.plan.nodes.into(), ledger.plan.members.into());
    let votes = |role| matches!(role, MemberRole::Leader | MemberRole::Voter);
    let members = client.members().await?;
    let found = (alive, members.iter().filter(|one| votes(one.role)).count());
    need(found == wanted, || {
        format!("live nodes and voters: {found:?}")
    })
}

/// Runs `table recover` on each table whose repair lacks a source copy, as its node advises.
///
/// An old directory is still current for a shard without pushes, so its node may go on with it. The
/// directory that is put back afterwards then lacks entries, but no rows.
pub async fn recover_last_copies(client: &Client, ledger: &Ledger) -> Outcome {
    let moves = client.maintenance_status().await?.moves;
    for stuck in moves.iter().filter(|one| one.waits_for.is_some()) {
        let table = client.table(&stuck.table).await?;
        table.recover_accepting_loss(None).await?;
        ledger.count("a last copy was recovered");
    }
    Ok(())
}

/// Releases each staged version that a repair waits for, as the catalogue advises.
pub async fn release_staged(client: &Client, ledger: &Ledger) -> Outcome {
    for stuck in client.maintenance_status().await?.moves {
        if stuck.waits_for.is_some_and(|why| why.contains("--staged")) {
            client.table(&stuck.table).await?.release_staged().await?;
            ledger.count("a staged version was released for a repair");
        }
    }
    Ok(())
}

/// Checks that every table has all its copies, and that they are equal and right. It pushes
/// nothing, because a log entry carries whole rows, and would repair a copy that differs.
pub async fn check(client: &Client, ledger: &Ledger) -> Outcome {
    need(ledger.users.get() == 0, || {
        "a user's call has not ended".into()
    })?;
    check_alive(client, ledger).await?;
    if ledger.plan.has(Feature::Upgrade) {
        client.maintain(Maintenance::Finalize).await?;
    }
    for node in client.maintenance_status().await?.draining {
        let drains = false;
        client.maintain(Maintenance::Drain { node, drains }).await?;
    }
    for table in client.list_tables().await? {
        let name = table.spec.full_name();
        if table.state == TableState::Lost && ledger.plan.may_lose(&table.spec.name) {
            client.drop_table(&name).await?;
            ledger.count(format_args!("table {} was lost", table.spec.name));
            continue;
        }
        // The rows are still in the log, so the counters must lack nothing afterwards.
        if table.state == TableState::Lost && ledger.lost_records.borrow().contains(&table.table) {
            let lost = client.table(&name).await?;
            lost.recover_accepting_loss(None).await?;
            ledger.count("a table was recovered without its record");
        }
        need(table.state != TableState::Creating, || format!("{table:?}"))?;
    }
    let moves = client.maintenance_status().await?.moves;
    need(moves.is_empty(), || format!("{moves:?}"))?;
    for table in client.list_copies().await? {
        need(table.under_replicated_shards == 0, || format!("{table:?}"))?;
    }
    let is_due = due_tables(client, ledger).await?;
    for name in compared(ledger).filter(|name| is_due(name)) {
        compare(&client.table(&name).await?, ledger).await?;
    }
    for number in (0..ledger.plan.counters.len()).filter(|at| is_due(&counters::name(*at))) {
        let table = client.table(&counters::name(number)).await?;
        counters::check(&table, number, &Vec::from_iter(0..KEYS), ledger).await?;
    }
    if is_due(training::NAME) {
        training::check_all(client, false, ledger).await?;
    }
    Ok(())
}

/// Tells by its name whether a table must work: it exists, or this run may not lose it.
async fn due_tables(client: &Client, ledger: &Ledger) -> Outcome<impl Fn(&str) -> bool> {
    let tables = client.list_tables().await?;
    Ok(move |name: &str| !ledger.plan.may_lose(name) || tables.iter().any(|t| t.spec.name == name))
}

/// Checks that rows expire, and that the users' tables take writes.
pub async fn check_writes(client: &Client, ledger: &Ledger) -> Outcome {
    let is_due = due_tables(client, ledger).await?;
    if is_due(training::NAME) {
        training::check_all(client, true, ledger).await?;
    }
    for number in (0..ledger.plan.counters.len()).filter(|at| is_due(&counters::name(*at))) {
        counters::add_to_all(client, number, ledger).await?;
    }
    if ledger.plan.has(Feature::Eviction) && is_due(counters::EVICTING) {
        let keys = Vec::from_iter(0..KEYS / 4);
        counters::push(&client.table(counters::EVICTING).await?, &keys).await?;
    }
    for name in compared(ledger).filter(|name| is_due(name)) {
        compare(&client.table(&name).await?, ledger).await?;
    }
    if ledger.plan.has(Feature::Publishing) && is_due(versions::NAME) {
        let (table, keys) = (client.table(versions::NAME).await?, Vec::from_iter(0..KEYS));
        versions::check(&table, &keys, ledger).await?;
        let published = versions::publish(&table, ledger).await?;
        let found = versions::check(&table, &keys, ledger).await?;
        let rule = || format!("version {found} is read after {published} was published");
        ledger.require(found == published, rule);
    }
    Ok(())
}

/// The names of the mutable tables whose copies are compared.
pub fn compared(ledger: &Ledger) -> impl Iterator<Item = String> {
    let evicting = ledger
        .plan
        .has(Feature::Eviction)
        .then_some(counters::EVICTING);
    let others = evicting
        .into_iter()
        .chain([training::NAME])
        .map(String::from);
    (0..ledger.plan.counters.len())
        .map(counters::name)
        .chain(others)
}

/// Fails unless all copies were found equal. Copies that differ at one position of their log break
/// a rule (I-10), which no later attempt makes up for.
pub async fn compare(table: &Table, ledger: &Ledger) -> Outcome {
    let name = &table.spec().name;
    let report = table.verify(Some(COMPARISON)).await?;
    for shard in &report.shards {
        let rule = || format!("the copies of '{name}' differ: {shard:?}");
        ledger.require(shard.verdict != Verdict::Different, rule);
    }
    need(report.is_equal(), || format!("'{name}': {report:?}"))
}

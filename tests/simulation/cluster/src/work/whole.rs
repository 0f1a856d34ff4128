//! What must hold some time after the last fault.

use mneme_client::{Client, Maintenance, TableState};
use mneme_proto::member::MemberRole;

use super::{KEYS, Outcome, counters, need, versions};
use crate::ledger::Ledger;
use crate::plan::Feature;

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

/// Checks that every table has all its copies, and that the users' tables take writes.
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
    let mut tables = Vec::new();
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
        tables.push(table.spec.name);
    }
    let moves = client.maintenance_status().await?.moves;
    need(moves.is_empty(), || format!("{moves:?}"))?;
    for table in client.list_copies().await? {
        need(table.under_replicated_shards == 0, || format!("{table:?}"))?;
    }
    let is_due = |name: &str| !ledger.plan.may_lose(name) || tables.iter().any(|t| t == name);
    for number in (0..ledger.plan.counters.len()).filter(|at| is_due(&counters::name(*at))) {
        counters::add_to_all(client, number, ledger).await?;
        check_copies(client, &counters::name(number)).await?;
    }
    if ledger.plan.has(Feature::Eviction) && is_due(counters::EVICTING) {
        let keys = Vec::from_iter(0..KEYS / 4);
        counters::push(&client.table(counters::EVICTING).await?, &keys).await?;
        check_copies(client, counters::EVICTING).await?;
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

async fn check_copies(client: &Client, name: &str) -> Outcome {
    let report = client.table(name).await?.verify(None).await?;
    need(report.is_equal(), || format!("'{name}': {report:?}"))
}

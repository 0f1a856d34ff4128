//! The operator makes the tables, changes the cluster during the storm, and afterwards waits until
//! it is whole.

use std::error::Error;
use std::rc::Rc;

use mneme_client::{Client, ClientError, CreateOptions, Durability, Maintenance};

use super::{KEYS, cache, counters, repeat, repeat_on, spec, versions};
use crate::ledger::{Ledger, Stage, below, pause};
use crate::plan::Feature;

type Outcome = Result<(), Box<dyn Error>>;

/// A table that is created and dropped again and again.
const PASSING: &str = "passing";

/// How often the operator looks at moves before it lets them be.
const LOOKS: u32 = 20;

pub async fn operator(client: &Client, ledger: &Rc<Ledger>) {
    until_done(ledger, async || set_up(client, ledger).await).await;
    ledger.enter(Stage::Working);
    let user = (client, ledger);
    if ledger.plan.has(Feature::Publishing) {
        repeat_on(user, versions::NAME.into(), 3000, async |table, ledger| {
            let publish = ledger.during(Feature::Publishing, versions::publish(table, ledger));
            if ledger.called("publish", publish.await).is_some() && below(3) == 0 {
                ledger.called("rollback", table.rollback(None).await);
            }
        });
    }
    for feature in [
        Feature::Drain,
        Feature::Rebalance,
        Feature::Relocation,
        Feature::NewTables,
    ] {
        if ledger.plan.has(feature) {
            repeat(user, 6000, async move |client, ledger| {
                let changed = ledger
                    .during(feature, change(client, feature, ledger))
                    .await;
                ledger.called(&format!("{feature:?}"), changed);
            });
        }
    }
    ledger.reached(Stage::Recovering).await;
    until_done(ledger, async || check_whole(client, ledger).await).await;
    ledger.enter(Stage::Whole);
}

async fn until_done(ledger: &Ledger, attempt: impl AsyncFn() -> Outcome) {
    while let Err(why) = attempt().await {
        tracing::info!("the operator waits: {why}");
        ledger.awaited.replace(why.to_string());
        pause(1000).await;
    }
}

fn need(holds: bool, what: impl FnOnce() -> String) -> Outcome {
    holds.then_some(()).ok_or_else(|| what().into())
}

async fn check_alive(client: &Client, ledger: &Ledger) -> Outcome {
    let status = client.status().await?;
    let alive = status.nodes.iter().filter(|node| node.alive).count();
    let wanted = (ledger.plan.nodes.into(), ledger.plan.members.into());
    let found = (alive, status.members.len());
    need(found == wanted, || {
        format!("live nodes and members: {found:?}")
    })
}

async fn set_up(client: &Client, ledger: &Ledger) -> Outcome {
    check_alive(client, ledger).await?;
    if ledger.plan.has(Feature::Repair) {
        let (repair_after_ms, copy_bytes_per_s) = (Some(1000), None);
        let soon = Maintenance::Set {
            repair_after_ms,
            copy_bytes_per_s,
        };
        client.maintain(soon).await?;
    }
    counters::create(client, ledger).await?;
    if ledger.plan.has(Feature::Publishing) {
        versions::create(client, ledger).await?;
    }
    if ledger.plan.has(Feature::Cache) {
        cache::create(client).await?;
    }
    Ok(())
}

async fn drain(client: &Client, node: u64, drains: bool) -> Result<(), ClientError> {
    let node = format!("node{node}");
    client
        .maintain(Maintenance::Drain { node, drains })
        .await
        .map(drop)
}

async fn watch_moves(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    for _ in 0..LOOKS {
        pause(400).await;
        if client.maintenance_status().await?.moves.is_empty() {
            break;
        }
        ledger.count("a look at moves under way");
    }
    Ok(())
}

async fn change(client: &Client, feature: Feature, ledger: &Ledger) -> Result<(), ClientError> {
    match feature {
        Feature::Drain => {
            let node = 1 + below(ledger.plan.nodes.into());
            drain(client, node, true).await?;
            let watched = watch_moves(client, ledger).await;
            drain(client, node, false).await.and(watched)
        }
        Feature::Rebalance => {
            (client.maintain(Maintenance::Rebalance { runs: true })).await?;
            watch_moves(client, ledger).await
        }
        Feature::Relocation => {
            let table = counters::name(below(2) as usize);
            client.relocate_table(&table).await.map(drop)
        }
        _ => {
            let options = CreateOptions::default().exist_ok(true);
            let options = options.replicas(ledger.plan.replicas);
            let mut passing = spec(PASSING, false, 2);
            passing.durability = Durability::Disk;
            client.create_table_with(passing, options).await?;
            client.drop_table(PASSING).await
        }
    }
}

/// Checks that every table has all its copies, that they are equal, and that it takes writes.
async fn check_whole(client: &Client, ledger: &Ledger) -> Outcome {
    need(ledger.users.get() == 0, || {
        "a user's call has not ended".into()
    })?;
    check_alive(client, ledger).await?;
    for node in client.maintenance_status().await?.draining {
        let drains = false;
        client.maintain(Maintenance::Drain { node, drains }).await?;
    }
    let moves = client.maintenance_status().await?.moves;
    need(moves.is_empty(), || format!("{moves:?}"))?;
    for table in client.list_copies().await? {
        need(table.under_replicated_shards == 0, || format!("{table:?}"))?;
    }
    let keys = Vec::from_iter(0..KEYS);
    for number in 0..ledger.plan.counters.len() {
        let table = client.table(&counters::name(number)).await?;
        counters::add(&table, number, &keys, ledger).await?;
        counters::check(&table, number, &keys, ledger).await?;
    }
    if ledger.plan.has(Feature::Publishing) {
        let table = client.table(versions::NAME).await?;
        versions::check(&table, &keys, ledger).await?;
        let published = versions::publish(&table, ledger).await?;
        let found = versions::check(&table, &keys, ledger).await?;
        let rule = || format!("version {found} is read after {published} was published");
        ledger.require(found == published, rule);
    }
    let mut mutable = Vec::from_iter((0..ledger.plan.counters.len()).map(counters::name));
    mutable.extend((ledger.plan.has(Feature::Eviction)).then(|| counters::EVICTING.into()));
    for name in mutable {
        let report = client.table(&name).await?.verify(None).await?;
        need(report.is_equal(), || format!("'{name}': {report:?}"))?;
    }
    Ok(())
}

//! The operator makes the tables, and changes the cluster during the storm.

use std::rc::Rc;
use std::time::Duration;

use mneme_client::{Client, ClientError, CreateOptions, Level, Maintenance};

use super::{
    KEYS, Outcome, cache, counters, repeat, repeat_on, resets, snapshots, spec, tenant, training,
    versions, whole,
};
use crate::ledger::{Ledger, Stage, below, pause};
use crate::plan::{Fault, Feature};

/// A table that is created and dropped again and again.
const PASSING: &str = "passing";

/// How many times the operator polls running moves before it stops waiting.
const LOOKS: u32 = 20;

/// The time for nodes to report their last log entries, and to store the resulting revision.
const REPORTED: Duration = Duration::from_secs(3);

/// How long the operator lets the cluster repair itself before it steps in.
const PATIENCE: Duration = Duration::from_mins(1);

pub async fn operator(client: &Client, ledger: &Rc<Ledger>) {
    until_alive(client, ledger).await;
    until_done(ledger, async || set_up(client, ledger).await).await;
    ledger.enter(Stage::Filled);
    if ledger.plan.has_old_copies().is_some() {
        // An old directory is recognised only by changes that catalogue and nodes both know of.
        until_done(ledger, async || outdate_copies(client, ledger).await).await;
        tokio::time::sleep(REPORTED).await;
    }
    ledger.enter(Stage::Working);
    let user = (client, ledger);
    if ledger.plan.has(Feature::Publishing) {
        repeat_on(user, versions::NAME.into(), 3000, async |table, ledger| {
            let publish = ledger.during(Feature::Publishing, versions::publish(table, ledger));
            if ledger.called("publish", publish.await).is_some() && below(3) == 0 {
                ledger.called("rollback", table.rollback(None).await);
            }
        });
        // Beside a lasting fault a publish must work at once, which a release would prevent.
        if ledger.plan.lasting.is_none() && !ledger.plan.has(Feature::Upgrade) {
            repeat_on(user, versions::NAME.into(), 4000, versions::handle_staged);
        }
    }
    for feature in [
        Feature::Drain,
        Feature::Rebalance,
        Feature::Relocation,
        Feature::NewTables,
        Feature::Snapshots,
        Feature::Tenants,
        Feature::Resets,
        Feature::Upgrade,
        Feature::DiskTier,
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
    repeat(user, 12_000, async |client, ledger| {
        pause(6000).await;
        ledger.called("optimizer", counters::give_optimizer(client).await);
    });
    // A later push or a whole copy would hide a difference, so look for one all along.
    for name in whole::compared(ledger) {
        repeat_on(user, name, 6000, async |table, ledger| {
            ledger.called("comparison", whole::compare(table, ledger).await);
        });
    }
    ledger.reached(Stage::Enduring).await;
    if ledger.stage() == Stage::Enduring {
        let worked = work_beside_fault(client, ledger).await;
        ledger.require(worked.is_ok(), || format!("during the fault: {worked:?}"));
        ledger.enter(Stage::Recovering);
    }
    until_recovered(client, ledger).await;
    ledger.enter(Stage::Recovered);
    ledger.reached(Stage::Restarting).await;
    until_recovered(client, ledger).await;
    until_done(ledger, async || whole::check_writes(client, ledger).await).await;
    ledger.enter(Stage::Whole);
}

async fn until_recovered(client: &Client, ledger: &Ledger) {
    let since = tokio::time::Instant::now();
    let check = async || {
        if since.elapsed() > PATIENCE {
            whole::release_staged(client, ledger).await?;
            if ledger.plan.faults.contains(&Fault::OldDirectory) {
                whole::recover_last_copies(client, ledger).await?;
            }
        }
        whole::check(client, ledger).await
    };
    until_done(ledger, check).await;
}

/// Waits until all nodes are alive, and all members vote.
pub async fn until_alive(client: &Client, ledger: &Ledger) {
    until_done(ledger, async || whole::check_alive(client, ledger).await).await;
}

async fn until_done(ledger: &Ledger, attempt: impl AsyncFn() -> Outcome) {
    while let Err(why) = attempt().await {
        tracing::info!("the operator waits: {why}");
        ledger.awaited.replace(why.to_string());
        pause(1000).await;
    }
}

async fn add_everywhere(client: &Client, ledger: &Ledger) -> Outcome {
    for number in 0..ledger.plan.counters.len() {
        counters::add_to_all(client, number, ledger).await?;
    }
    Ok(())
}

/// Changes the catalogue, and the rows of every mutable shard.
async fn outdate_copies(client: &Client, ledger: &Ledger) -> Outcome {
    (client.grant(&counters::name(0), "nobody", Some(Level::Read))).await?;
    // Users do not count these keys.
    let keys = Vec::from_iter((1 << 20..).take(16));
    let others = [
        (Feature::Eviction, counters::EVICTING.into()),
        (Feature::Tenants, tenant::own_table()),
        (Feature::Resets, resets::NAME.into()),
    ];
    for (_, name) in others
        .iter()
        .filter(|(feature, _)| ledger.plan.has(*feature))
    {
        counters::push(&client.table(name).await?, &keys).await?;
    }
    let trained = client.table(training::NAME).await?;
    training::train(&trained, &Vec::from_iter((0..3 * KEYS).step_by(8)), ledger).await?;
    add_everywhere(client, ledger).await
}

/// Pushes, publishes and creates a table while a node is dead or sick. Each must work at once.
async fn work_beside_fault(client: &Client, ledger: &Ledger) -> Outcome {
    add_everywhere(client, ledger).await?;
    if ledger.plan.has(Feature::Publishing) {
        versions::publish(&client.table(versions::NAME).await?, ledger).await?;
    }
    let options = CreateOptions::default().replicas(2);
    let table = client.create_table_with(spec("late", false, 4), options);
    Ok(counters::push(&table.await?, &Vec::from_iter(0..KEYS)).await?)
}

async fn set_up(client: &Client, ledger: &Ledger) -> Outcome {
    if ledger.plan.has(Feature::Repair) {
        let (repair_after_ms, copy_bytes_per_s) = (Some(1000), None);
        let soon = Maintenance::Set {
            repair_after_ms,
            copy_bytes_per_s,
        };
        client.maintain(soon).await?;
    }
    counters::create(client, ledger).await?;
    training::create(client, ledger).await?;
    if ledger.plan.has(Feature::Publishing) {
        versions::create(client, ledger).await?;
    }
    if ledger.plan.has(Feature::Resets) {
        resets::create(client, ledger).await?;
    }
    if ledger.plan.has(Feature::Cache) {
        cache::create(client).await?;
    }
    if ledger.plan.has(Feature::Snapshots) {
        snapshots::add_repository(client, ledger).await?;
    }
    if ledger.plan.has(Feature::Tenants) {
        tenant::create(client, ledger).await?;
    }
    add_everywhere(client, ledger).await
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

async fn change(client: &Client, feature: Feature, ledger: &Ledger) -> Outcome {
    match feature {
        Feature::Drain => {
            let node = 1 + below(ledger.plan.nodes.into());
            drain(client, node, true).await?;
            let watched = watch_moves(client, ledger).await;
            drain(client, node, false).await.and(watched)?;
        }
        Feature::Rebalance => {
            (client.maintain(Maintenance::Rebalance { runs: true })).await?;
            watch_moves(client, ledger).await?;
        }
        Feature::Relocation => {
            let table = counters::name(below(2) as usize);
            client.relocate_table(&table).await?;
        }
        Feature::Snapshots => snapshots::take_and_restore(client, ledger).await?,
        Feature::Tenants => tenant::revoke(client, ledger).await,
        Feature::Resets => resets::empty(client, ledger).await?,
        Feature::DiskTier => versions::change_tier(client, ledger).await?,
        Feature::Upgrade => drop(client.maintain(Maintenance::Finalize).await?),
        _ => {
            let options = CreateOptions::default().exist_ok(true);
            let options = options.replicas(ledger.plan.replicas);
            (client.create_table_with(spec(PASSING, false, 2), options)).await?;
            client.drop_table(PASSING).await?;
        }
    }
    Ok(())
}

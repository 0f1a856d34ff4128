//! Mutable tables in which each push adds one to its keys, so that a row counts its pushes.

use std::rc::Rc;
use std::time::Duration;

use mneme_client::{
    Client, ClientError, CreateOptions, Eviction, PushMode, PushOptions, Retention, Table,
};
use mneme_proto::schema::Durability;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{KEYS, numbers, row, shared_tier, some_keys, spec};
use crate::ledger::{Count, Counts, Ledger, Stage, below, pause};
use crate::plan::Feature;
use crate::world::NOW;

/// A table with room for a quarter of its keys.
pub const EVICTING: &str = "evicting";

/// A pull that follows a push is cancelled after this time.
const PULL_AFTER_PUSH: Duration = Duration::from_millis(100);

pub fn name(number: usize) -> String {
    format!("counters{number}")
}

pub async fn create(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let options = |replicas| CreateOptions::default().replicas(replicas).exist_ok(true);
    for (number, table) in ledger.plan.counters.iter().enumerate() {
        let mut spec = spec(&name(number), table.is_dense, table.shards);
        spec.durability = [Durability::Memory, Durability::Disk][usize::from(table.is_on_disk)];
        if number == 0 {
            spec.tier = shared_tier(ledger);
        }
        let options = options(table.replicas).min_replicas(table.min_replicas);
        client.create_table_with(spec, options).await?;
    }
    if ledger.plan.has(Feature::Eviction) {
        let (mut spec, mut retention) = (spec(EVICTING, false, 2), Retention::default());
        (spec.limits.max_rows, retention.evict) = (Some(KEYS), Some(Eviction::Lru));
        let options = options(ledger.plan.replicas).retention(retention);
        client.create_table_with(spec, options).await?;
    }
    Ok(())
}

/// Gives optimizer state to a table of counters. Pushes that add leave that state as it is.
pub async fn give_optimizer(client: &Client) -> Result<(), ClientError> {
    let options =
        [("optimizer", "adagrad"), ("acc0", "3")].map(|(name, value)| (name.into(), value.into()));
    client.set_table(&name(below(2) as usize), &options).await
}

fn change(ledger: &Ledger, number: usize, keys: &[u64], change: impl Fn(&mut Count)) {
    let mut counters = ledger.counters.borrow_mut();
    keys.iter()
        .for_each(|key| change(counters.entry((number, *key)).or_default()));
}

pub async fn push(table: &Table, keys: &[u64]) -> Result<(), ClientError> {
    let ones = Vec::from_iter(keys.iter().flat_map(|key| row(1, *key)));
    let options = PushOptions::default();
    table
        .push(PushMode::Add, keys, &ones, &options)
        .await
        .map(drop)
}

/// Adds one to each key. Most pushes that fail are resumed, and the rest stay in doubt.
pub async fn add(
    table: &Table,
    number: usize,
    keys: &[u64],
    ledger: &Ledger,
) -> Result<(), ClientError> {
    change(ledger, number, keys, |count| count.begun += 1);
    let mut pushed = push(table, keys).await;
    while let Some(failure) = pushed.as_ref().err().and_then(ClientError::push_failure)
        && ledger.stage() == Stage::Working
        && below(8) > 0
    {
        ledger.count("resume");
        pause(500).await;
        pushed = table.resume(failure, None).await.map(drop);
    }
    if let Some(failure) = pushed.as_ref().err().and_then(ClientError::push_failure) {
        let keys = failure.keys_not_applied();
        change(ledger, number, &keys, |count| count.begun -= 1);
    }
    pushed?;
    change(ledger, number, keys, |count| count.acknowledged += 1);
    // The send fails if no user reads.
    let _ = ledger
        .pushed
        .send((number, keys[below(keys.len() as u64) as usize]));
    Ok(())
}

/// Pulls a key of each push as soon as that is acknowledged to any client, so that even a copy that
/// is stale for a moment shows. One key needs one node, which a reader in a partition may reach.
pub async fn follow_pushes(client: Client, number: usize, ledger: Rc<Ledger>) {
    let table = loop {
        match client.table(&name(number)).await {
            Ok(table) => break table,
            Err(_) => pause(500).await,
        }
    };
    let mut pushes = ledger.pushed.subscribe();
    while ledger.stage() == Stage::Working {
        if let Ok((pushed_to, key)) = pushes.recv().await
            && pushed_to == number
        {
            let (table, ledger) = (table.clone(), Rc::clone(&ledger));
            spawn_local(check_after_bound(
                table.clone(),
                number,
                key,
                Rc::clone(&ledger),
            ));
            spawn_local(timeout(PULL_AFTER_PUSH, async move {
                let pulled = check(&table, number, &[key], &ledger).await;
                ledger.called("pull after a push", pulled);
            }));
        }
    }
}

/// I-15: pulls a key from any copy as soon as its push is older than the bound, by the true time.
/// One bound ends within a node's lease, and the other after a fail-over.
async fn check_after_bound(table: Table, number: usize, key: u64, ledger: Rc<Ledger>) {
    let bound = Duration::from_secs([1, 4][below(2) as usize]);
    let table = table
        .with_max_staleness(Some(bound))
        .expect("a legal bound");
    let before = ledger.counters.borrow().clone();
    let due = NOW.get() + bound;
    while let Some(left) = due.checked_sub(NOW.get()) {
        sleep(left / 2 + Duration::from_millis(1)).await;
    }
    let pulled = timeout(3 * PULL_AFTER_PUSH, numbers(&table, &[key], &ledger)).await;
    if let Some(found) = pulled
        .ok()
        .and_then(|own| ledger.called("pull from any copy", own))
    {
        let after = ledger.counters.borrow().clone();
        check_between(
            [&before, &after],
            number,
            [(key, found[0])].into_iter(),
            &ledger,
        );
    }
}

/// Pulls counters, and checks them.
pub async fn check(
    table: &Table,
    number: usize,
    keys: &[u64],
    ledger: &Ledger,
) -> Result<(), ClientError> {
    let before = ledger.counters.borrow().clone();
    let found = numbers(table, keys, ledger).await?;
    let found = keys.iter().copied().zip(found);
    let after = ledger.counters.borrow().clone();
    check_between([&before, &after], number, found, ledger);
    Ok(())
}

/// Checks counters that were read between two `moments`. Each must include all pushes acknowledged
/// or seen before the first (I-1, I-3, I-4), and none begun after the second (I-2).
pub fn check_between(
    moments: [&Counts; 2],
    number: usize,
    found: impl Iterator<Item = (u64, u32)>,
    ledger: &Ledger,
) {
    for (key, found) in found {
        let [before, after] = moments.map(|at| at.get(&(number, key)).copied().unwrap_or_default());
        let allowed = before.acknowledged.max(before.seen)..=after.begun;
        let rule =
            || format!("wrong row: key {key} of table {number} counts {found}, not {allowed:?}");
        ledger.require(allowed.contains(&found), rule);
        change(ledger, number, &[key], |now| now.seen = now.seen.max(found));
    }
}

/// Adds one to every key of a table of counters, and checks them all.
pub async fn add_to_all(
    client: &Client,
    number: usize,
    ledger: &Ledger,
) -> Result<(), ClientError> {
    let (table, keys) = (client.table(&name(number)).await?, Vec::from_iter(0..KEYS));
    add(&table, number, &keys, ledger).await?;
    check(&table, number, &keys, ledger).await
}

/// Pushes to more keys than the evicting table holds, and checks that its rows stay whole.
pub async fn crowd(table: &Table, ledger: &Ledger) {
    let keys = some_keys(4 * KEYS);
    let pushed = ledger.during(Feature::Eviction, push(table, &keys)).await;
    ledger.called("evicting push", pushed);
    ledger.called("evicting pull", numbers(table, &keys, ledger).await);
}

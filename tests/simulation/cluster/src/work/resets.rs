//! A table that the operator empties while users push to it.

use mneme_client::{Client, ClientError, CreateOptions, PushMode, PushSettings, Table};

use super::{KEYS, counters, numbers, row, some_keys, spec};
use crate::ledger::Ledger;

pub const NAME: &str = "emptied";

pub async fn create(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let options = CreateOptions::default().exist_ok(true);
    let options = options.replicas(ledger.plan.replicas);
    let created = client.create_table_with(spec(NAME, false, 2), options);
    created.await.map(drop)
}

/// A user's push, whose map may be from before a reset.
pub async fn push(table: &Table, ledger: &Ledger) {
    let pushed = counters::push(table, &some_keys(KEYS)).await;
    ledger.called("push beside resets", pushed);
}

/// A reset removes all that was pushed before it, and nothing that is pushed after it (I-1). A
/// push that was fenced before it has no effect.
pub async fn empty(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    // No user pushes to these keys.
    let keys = Vec::from_iter(KEYS..KEYS + 8);
    let before = client.table(NAME).await?.last_reset();
    let reset = client.reset_table(NAME).await;
    let table = reset.inspect_err(|_| ledger.is_reset_in_doubt.set(true))?;
    let may_be_emptied_again = ledger.is_reset_in_doubt.get();
    // Two resets can merge into one.
    if table.last_reset() > before {
        let rows = Vec::from_iter(keys.iter().flat_map(|key| row(1, *key)));
        let fenced = PushSettings::default().with_fence(Some(before));
        let late = table.push_with_settings(PushMode::Add, &keys, &rows, &fenced);
        let rule = || format!("'{NAME}' has taken a push that was fenced before its reset");
        ledger.require(late.await.is_err(), rule);
    }
    for pushes in 0..2 {
        let found = numbers(&table, &keys, ledger).await?;
        let is_right = |count: &u32| *count == pushes || *count < pushes && may_be_emptied_again;
        let rule = || format!("'{NAME}' counts {found:?} after a reset and {pushes} pushes");
        ledger.require(found.iter().all(is_right), rule);
        counters::push(&table, &keys).await?;
    }
    Ok(())
}

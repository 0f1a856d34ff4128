//! A sealed table whose versions are published and rolled back. A row holds its version's number.

use mneme_client::{Client, ClientError, CreateOptions, LoadAt, LoadRows, Loader, Table};
use mneme_proto::medium::TierChoice;

use super::{KEYS, numbers, row, shared_tier, spec};
use crate::ledger::{Ledger, below, pause};
use crate::plan::Feature;

pub const NAME: &str = "versions";

pub async fn create(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let options = CreateOptions::default().to_load(true).exist_ok(true);
    let options = options.replicas(ledger.plan.replicas);
    let mut spec = spec(NAME, true, 4);
    spec.tier = if ledger.plan.has(Feature::DiskTier) {
        TierChoice::Disk
    } else {
        shared_tier(ledger)
    };
    let table = client.create_table_with(spec, options).await?;
    publish(&table, ledger).await?;
    if ledger.plan.has(Feature::PreviousOnDisk) {
        let option = ("previous_on_disk".into(), "true".into());
        client.set_table(NAME, &[option]).await?;
    }
    Ok(())
}

/// Moves the table to disk or into memory.
pub async fn change_tier(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let tier = [TierChoice::Disk, shared_tier(ledger)][below(2) as usize];
    let option = ("tier".into(), tier.to_string());
    client.set_table(NAME, &[option]).await
}

/// Stages a version, or publishes and releases what is staged at the same time.
pub async fn handle_staged(table: &Table, ledger: &Ledger) {
    if below(2) == 0 {
        let stage = async { load(table, ledger).await?.1.stage().await };
        ledger.called("stage", stage.await);
    } else {
        let publish = async {
            pause(80).await;
            table.publish(None).await
        };
        let (published, released) = tokio::join!(publish, table.release_staged());
        ledger.called("publish staged", published);
        ledger.called("release staged", released);
    }
}

/// Loads and publishes the next version, and returns its number.
pub async fn publish(table: &Table, ledger: &Ledger) -> Result<u32, ClientError> {
    let (version, loader) = load(table, ledger).await?;
    loader.publish().await.map(|_| version)
}

async fn load(table: &Table, ledger: &Ledger) -> Result<(u32, Loader), ClientError> {
    let version = ledger.version.get() + 1;
    ledger.version.set(version);
    let values = (0..KEYS).flat_map(|key| row(version, key));
    let rows = Vec::from_iter(values.flat_map(f32::to_le_bytes));
    let mut loader = table.load(LoadRows::Dense, None).await?;
    loader.put(LoadAt::Row(0), &rows).await?;
    Ok((version, loader))
}

/// Pulls rows, checks them, and returns the number of their version.
pub async fn check(table: &Table, keys: &[u64], ledger: &Ledger) -> Result<u32, ClientError> {
    let found = numbers(table, keys, ledger).await?;
    check_one(&found, ledger);
    Ok(found[0])
}

/// Checks that all numbers are of one version that was loaded (I-8).
pub fn check_one(found: &[u32], ledger: &Ledger) {
    let is_one = found.iter().all(|version| *version == found[0]);
    let is_known = (1..=ledger.version.get()).contains(&found[0]);
    let rule = || format!("I-8: rows are of the versions {found:?}");
    ledger.require(is_one && is_known, rule);
}

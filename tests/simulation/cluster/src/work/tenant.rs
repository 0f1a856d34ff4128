//! A tenant's client, which fills a table up to its quota and tries the tables of others (I-13).

use std::cell::Cell;
use std::rc::Rc;

use mneme_client::{
    Client, ClientError, CreateOptions, Level, PushMode, PushOptions, Quota, Table, TenantChange,
};
use mneme_proto::medium::TierChoice;
use mneme_server::limits::CLIENT_LEASE;

use super::{KEYS, counters, numbers, repeat, repeat_on, row, some_keys, spec};
use crate::ledger::{Ledger, Stage, below};
use crate::plan::{Fault, Feature};

pub const TENANT: &str = "red";
const GRANTEE: &str = "tenant:red";

/// A table of the tenant that gets new keys with every push.
const GROWING: &str = "growing";
const SHARDS: u32 = 2;

/// What a shard and a row count towards the quota, for each copy.
const SHARD_BYTES: u64 = 12 << 10;
const ROW_BYTES: u64 = 16 + 48;

/// The rows that the quota has room for.
const ROWS: u64 = 1024;

/// A rate that the tenant reaches now and then.
const ROWS_PER_S: u64 = 300;

pub fn own_table() -> String {
    format!("{TENANT}/{GROWING}")
}

fn shared(number: usize) -> String {
    format!("default/{}", counters::name(number))
}

pub async fn create(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let (mut table, replicas) = (spec(GROWING, false, SHARDS), ledger.plan.replicas);
    let bytes = u64::from(replicas) * (u64::from(SHARDS) * SHARD_BYTES + ROWS * ROW_BYTES);
    let limits = TenantChange::default().limit(Quota::Bytes, bytes);
    let limits = limits.limit(Quota::RowsPerS, ROWS_PER_S);
    client.create_tenant(TENANT, limits).await?;
    // On a device each shard would count with whole extents.
    (table.tenant, table.tier) = (TENANT.into(), TierChoice::Dram);
    let options = CreateOptions::default().exist_ok(true);
    (client.create_table_with(table, options.replicas(replicas))).await?;
    client
        .grant(&own_table(), GRANTEE, Some(Level::Write))
        .await?;
    client.grant(&shared(0), GRANTEE, Some(Level::Read)).await
}

/// On about one call in three, revokes the tenant's grant on the first table of counters.
pub async fn revoke(client: &Client, ledger: &Ledger) {
    if below(3) > 0 {
        return;
    }
    let revoked = ledger.called("revoke", client.grant(&shared(0), GRANTEE, None).await);
    // A revocation stored in an old catalogue directory is lost when the right one is put back.
    if revoked.is_some() && !ledger.plan.faults.contains(&Fault::OldCatalogue) {
        if ledger.plan.has(Feature::SharedPools) {
            // Rows are read in place until the lease ends, by a clock that may be slower.
            tokio::time::sleep(CLIENT_LEASE.mul_f64(1.1)).await;
        }
        ledger.is_revoked.set(true);
    }
}

pub async fn tenant(client: &Client, ledger: &Rc<Ledger>) {
    ledger.reached(Stage::Working).await;
    let (user, next_key, rows) = ((client, ledger), Cell::new(0), Cell::new(0));
    repeat_on(user, GROWING.into(), 500, async move |table, ledger| {
        let keys = Vec::from_iter(next_key.get()..next_key.get() + KEYS);
        next_key.set(next_key.get() + KEYS);
        let grown = ledger.during(Feature::Tenants, grow(table, &keys, &rows, ledger));
        ledger.called("tenant's push", grown.await);
    });
    repeat_on(user, shared(0), 500, async |table, ledger| {
        let (keys, was_revoked) = (some_keys(KEYS), ledger.is_revoked.get());
        let pulled = counters::check(table, 0, &keys, ledger).await;
        let rule = || "I-13: a pull has succeeded after its grant was revoked".into();
        ledger.require(pulled.is_err() || !was_revoked, rule);
        ledger.called("tenant's pull", pulled);
    });
    repeat(user, 2000, async |client, ledger| {
        let rule = || "I-13: a table was opened without a grant".into();
        ledger.require(client.table(&shared(1)).await.is_err(), rule);
    });
}

/// Adds rows, and checks that they are there and within the quota.
async fn grow(
    table: &Table,
    keys: &[u64],
    rows: &Cell<u64>,
    ledger: &Ledger,
) -> Result<(), ClientError> {
    let ones = Vec::from_iter(keys.iter().flat_map(|key| row(1, *key)));
    let options = PushOptions::default();
    let pushed = table.push(PushMode::Add, keys, &ones, &options).await;
    if pushed
        .as_ref()
        .is_err_and(|error| error.over_quota().is_some())
    {
        ledger.count("a push over a quota");
    }
    rows.set(rows.get() + pushed?.rows);
    // Allow some overshoot: the rows of a failed node are not counted for half a second.
    let rule = || format!("{} rows were stored under a quota of {ROWS}", rows.get());
    ledger.require(rows.get() <= ROWS + ROWS / 4, rule);
    let found = numbers(table, keys, ledger).await?;
    let rule = || format!("the new keys from {} on count {found:?}", keys[0]);
    ledger.require(found.iter().all(|count| *count == 1), rule);
    Ok(())
}

//! A table with random initial rows and an optimizer. Most of its keys get one push or none, so a
//! row in which copies differ stays that way. Log entries carry whole rows, and would repair it.

use std::time::Duration;

use mneme_client::{
    Client, ClientError, CreateOptions, Initializer, Missing, Optimizer, PullOptions, PushMode,
    PushOptions, Retention, Table, TableKind,
};

use super::{Outcome, Row, need, some_keys, spec};
use crate::ledger::{Ledger, below, pause};
use crate::plan::Training;
use crate::world::NOW;

pub const NAME: &str = "trained";

/// The number of keys that users train.
const KEYS: u64 = 192;

/// The keys below this one have rows from the start. If they are deleted, they get no gradient.
const FIRST_KEYS: u64 = KEYS / 3;

const TTL: Duration = Duration::from_secs(6);

/// The first value of a row keeps its initial value, and the others rise above all initial values.
const GRADIENT: Row = [0.0, -1.0, -2.0, -3.0];
const INITIAL: [f32; 2] = [1.0, 2.0];
const LEARNING_RATE: f64 = 2.0;

pub async fn create(client: &Client, ledger: &Ledger) -> Result<(), ClientError> {
    let mut spec = spec(NAME, false, 2);
    let mut retention = Retention::default();
    match ledger.plan.training {
        Training::Dense => spec.kind = TableKind::Dense { rows: KEYS },
        Training::Deleting => {}
        Training::Expiring => retention.ttl_ms = Some(TTL.as_millis() as u64),
    }
    let [low, high] = INITIAL;
    spec.init = Initializer::Uniform { low, high };
    spec.seed = ledger.plan.seed;
    let optimizers = [Optimizer::adagrad, Optimizer::adam];
    spec.optimizer = optimizers[ledger.plan.seed as usize % 2](LEARNING_RATE);
    let options = CreateOptions::default().exist_ok(true).retention(retention);
    let options = options.replicas(ledger.plan.counters[0].replicas.max(2));
    let table = client.create_table_with(spec, options).await?;
    let keys = Vec::from_iter(0..FIRST_KEYS);
    check(&table, &keys, Missing::Init, ledger).await.map(drop)
}

/// A user's step: mostly a gradient, whose rows are read a while later.
pub async fn step(table: &Table, ledger: &Ledger) {
    if ledger.plan.training == Training::Deleting && below(4) == 0 {
        let (keys, options) = (some_keys(FIRST_KEYS), PushOptions::default());
        let deleted = table.push(PushMode::Delete, &keys, &[0.0; 0], &options);
        if ledger.called("delete", deleted.await).is_some() {
            ledger.deleted.borrow_mut().extend(keys);
        }
        return;
    }
    let mut keys = some_keys(KEYS);
    ledger.called("gradient", train(table, &keys, ledger).await);
    pause(500).await;
    keys.extend(some_keys(KEYS));
    let pulled = check(table, &keys, Missing::Default, ledger).await;
    ledger.called("trained pull", pulled);
}

pub async fn train(table: &Table, keys: &[u64], ledger: &Ledger) -> Result<(), ClientError> {
    let began = NOW.get();
    let mut keys = keys.to_vec();
    keys.retain(|key| *key >= FIRST_KEYS || ledger.plan.training != Training::Deleting);
    let (gradients, options) = (GRADIENT.repeat(keys.len()), PushOptions::default());
    (table.push(PushMode::Gradient, &keys, &gradients, &options)).await?;
    let mut trained = ledger.trained.borrow_mut();
    trained.extend(keys.iter().map(|key| (*key, began)));
    Ok(())
}

/// Pulls rows, and returns how many exist. A key's initial value is the same whichever node
/// computes it (I-10), and an acknowledged gradient shows until the row may be removed (I-1).
async fn check(
    table: &Table,
    keys: &[u64],
    missing: Missing,
    ledger: &Ledger,
) -> Result<usize, ClientError> {
    let trained = ledger.trained.borrow().clone();
    let deleted = ledger.deleted.borrow().clone();
    let mut rows = vec![Row::default(); keys.len()];
    let options = PullOptions::missing(missing);
    (table.pull_f32(keys, rows.as_flattened_mut(), &options)).await?;
    let mut initial_values = ledger.initial_values.borrow_mut();
    for (key, row) in keys.iter().zip(&rows) {
        if *row != Row::default() || ledger.plan.training == Training::Dense {
            let initial = *initial_values.entry(*key).or_insert(row[0]);
            let rule = || format!("wrong row: key {key} began with {initial}, and has {row:?}");
            ledger.require(row[0] == initial && initial >= INITIAL[0], rule);
            let rule = || format!("wrong row: key {key} was deleted, and has {row:?}");
            ledger.require(!deleted.contains(key), rule);
        }
        let is_kept = |pushed: &Duration| match ledger.plan.training {
            Training::Dense | Training::Deleting => true,
            // Clocks drift by less than a tenth.
            Training::Expiring => NOW.get() < *pushed + TTL * 9 / 10,
        };
        if trained.get(key).is_some_and(is_kept) {
            let rule = || format!("wrong row: key {key} got a gradient, and has {row:?}");
            ledger.require(row[1..].iter().all(|value| *value > INITIAL[1]), rule);
        }
    }
    Ok(rows.iter().filter(|row| **row != Row::default()).count())
}

/// Checks all rows. With `have_expired`, it fails while a row with a time to live is left.
pub async fn check_all(client: &Client, have_expired: bool, ledger: &Ledger) -> Outcome {
    let (table, keys) = (client.table(NAME).await?, Vec::from_iter(0..KEYS));
    let left = check(&table, &keys, Missing::Default, ledger).await?;
    if have_expired && ledger.plan.training == Training::Expiring {
        need(left == 0, || format!("{left} rows have not expired"))?;
        ledger.count("all rows have expired");
    }
    Ok(())
}

//! What users and the operator do, and the rules that they check on every answer.

mod cache;
mod counters;
mod operator;
mod ranking;
mod resets;
mod snapshots;
mod tenant;
mod training;
mod versions;
mod whole;

use std::collections::BTreeSet;
use std::error::Error;
use std::rc::Rc;

use mneme_client::{
    Client, ClientError, Dtype, PullOptions, RowSchema, Table, TableKind, TableSpec, Transport,
};
use mneme_proto::medium::TierChoice;
use tokio::task::spawn_local;

use crate::ledger::{Ledger, Stage, below, pause};
use crate::plan::Feature;

pub use operator::{operator, until_alive};
pub use tenant::{TENANT, tenant};

/// The number of keys of a table: few, so that concurrent calls collide.
pub const KEYS: u64 = 64;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// A row holds the pair `number`, `number * key` twice. That reveals a torn row, or the row of
/// another key.
type Row = [f32; 4];

pub fn row(number: u32, key: u64) -> Row {
    let (number, marked) = (number as f32, number as f32 * key as f32);
    [number, marked, number, marked]
}

pub fn spec(name: &str, is_dense: bool, shards: u32) -> TableSpec {
    let kind = if is_dense {
        TableKind::Dense { rows: KEYS }
    } else {
        TableKind::Hashed
    };
    let mut spec = TableSpec::new(name, kind, RowSchema::single(Dtype::F32, 4));
    (spec.shards, spec.init) = (shards, mneme_client::Initializer::Zeros);
    spec
}

/// The tier of a table that clients are to read in place if they can.
fn shared_tier(ledger: &Ledger) -> TierChoice {
    [TierChoice::Auto, TierChoice::Cxl][usize::from(ledger.plan.has(Feature::SharedPools))]
}

/// One to four distinct keys below `end`.
fn some_keys(end: u64) -> Vec<u64> {
    Vec::from_iter(BTreeSet::from_iter((0..=below(4)).map(|_| below(end))))
}

/// Checks that a row is not torn and belongs to `key` (I-5), and returns its number.
fn number_in(found: Row, table: &Table, key: u64, ledger: &Ledger) -> u32 {
    let name = &table.spec().name;
    let rule = || format!("I-5: key {key} of '{name}' has the row {found:?}");
    ledger.require(found == row(found[0] as u32, key), rule);
    found[0] as u32
}

/// Pulls rows, and returns their numbers.
pub async fn numbers(
    table: &Table,
    keys: &[u64],
    ledger: &Ledger,
) -> Result<Vec<u32>, ClientError> {
    let mut rows = vec![Row::default(); keys.len()];
    let options = PullOptions::default();
    (table.pull_f32(keys, rows.as_flattened_mut(), &options)).await?;
    if ledger.plan.has(Feature::SharedPools)
        && let Ok(report) = table.where_key(keys[0]).await
        && (report.paths.iter()).any(|path| path.chosen && path.transport == Transport::Local)
    {
        ledger.count(format_args!("a pull in place of {}", report.table));
    }
    let number = |(found, key): (Row, &u64)| number_in(found, table, *key, ledger);
    Ok(rows.into_iter().zip(keys).map(number).collect())
}

fn need(holds: bool, what: impl FnOnce() -> String) -> Outcome {
    holds.then_some(()).ok_or_else(|| what().into())
}

/// Repeats `call` until the storm is over, with pauses of up to `pause_ms`.
fn repeat(
    (client, ledger): (&Client, &Rc<Ledger>),
    pause_ms: u64,
    mut call: impl AsyncFnMut(&Client, &Ledger) + 'static,
) {
    let (client, ledger) = (client.clone(), Rc::clone(ledger));
    ledger.users.set(ledger.users.get() + 1);
    spawn_local(async move {
        while ledger.stage() == Stage::Working {
            call(&client, &ledger).await;
            pause(pause_ms).await;
        }
        ledger.users.set(ledger.users.get() - 1);
    });
}

/// Like [`repeat`], with a table that is opened once, so that its map grows old.
fn repeat_on(
    user: (&Client, &Rc<Ledger>),
    name: String,
    pause_ms: u64,
    call: impl AsyncFn(&Table, &Ledger) + 'static,
) {
    let mut table = None;
    repeat(user, pause_ms, async move |client, ledger| match &table {
        Some(table) => call(table, ledger).await,
        None => table = ledger.called("open", client.table(&name).await),
    });
}

/// The program of a user: pushes and pulls on all tables, side by side.
pub async fn user(client: &Client, ledger: &Rc<Ledger>) {
    ledger.reached(Stage::Working).await;
    let user = (client, ledger);
    for number in 0..ledger.plan.counters.len() {
        spawn_local(counters::follow_pushes(
            client.clone(),
            number,
            Rc::clone(ledger),
        ));
        repeat_on(
            user,
            counters::name(number),
            500,
            async move |table, ledger| {
                ledger.called(
                    "push",
                    counters::add(table, number, &some_keys(KEYS), ledger).await,
                );
            },
        );
        repeat_on(
            user,
            counters::name(number),
            500,
            async move |table, ledger| {
                ledger.called(
                    "pull",
                    counters::check(table, number, &some_keys(KEYS), ledger).await,
                );
            },
        );
    }
    repeat_on(user, training::NAME.into(), 1000, training::step);
    let mut tables = Vec::new();
    repeat(user, 6000, async move |client, ledger| {
        ranking::serve(client, &mut tables, ledger).await
    });
    if ledger.plan.has(Feature::Eviction) {
        repeat_on(user, counters::EVICTING.into(), 500, counters::crowd);
    }
    if ledger.plan.has(Feature::Resets) {
        repeat_on(user, resets::NAME.into(), 500, resets::push);
    }
    if ledger.plan.has(Feature::Publishing) {
        repeat_on(user, versions::NAME.into(), 500, async |table, ledger| {
            ledger.called(
                "sealed pull",
                versions::check(table, &some_keys(KEYS), ledger).await,
            );
        });
    }
    if ledger.plan.has(Feature::Cache) {
        let mut opened = None;
        repeat(user, 500, async move |client, ledger| match &opened {
            Some(opened) => cache::put_or_get(opened, ledger).await,
            None => opened = ledger.called("open", client.cache(cache::NAME, None).await),
        });
    }
}

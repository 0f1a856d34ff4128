//! A ranking server: many callers on one client, who ask all tables in each call. Their deadlines
//! are about as long as the round trip to a distant node, and some cancel before that.

use std::time::Duration;

use futures::future::join_all;
use mneme_client::{Client, PullOptions, Table, TablePull};
use tokio::time::timeout;

use super::{KEYS, Row, counters, number_in, some_keys, versions};
use crate::ledger::{Ledger, below, pause};
use crate::plan::Feature;

const CALLERS: usize = 8;

/// Opens the tables, the counters first, and then makes a burst of calls.
pub async fn serve(client: &Client, tables: &mut Vec<Table>, ledger: &Ledger) {
    let sealed = (ledger.plan.has(Feature::Publishing)).then(|| versions::NAME.into());
    let names = (0..ledger.plan.counters.len()).map(counters::name);
    for name in names.chain(sealed).skip(tables.len()) {
        let Some(table) = ledger.called("open", client.table(&name).await) else {
            return;
        };
        tables.push(table);
    }
    let caller = async |_| {
        pause(3).await;
        let _ = timeout(
            Duration::from_millis(below(300)),
            call(client, tables, ledger),
        )
        .await;
    };
    join_all((0..CALLERS).map(caller)).await;
}

async fn call(client: &Client, tables: &[Table], ledger: &Ledger) {
    let keys = some_keys(KEYS);
    let mut rows = vec![vec![Row::default(); keys.len()]; tables.len()];
    let pulls = tables.iter().zip(&mut rows).map(|(table, rows)| {
        let deadline = Some(Duration::from_millis(5 + below(100)));
        TablePull::f32(table, &keys, rows.as_flattened_mut()).options(PullOptions {
            deadline,
            ..PullOptions::default()
        })
    });
    let before = ledger.counters.borrow().clone();
    let results = client.pull_many(pulls.collect()).await;
    let after = ledger.counters.borrow().clone();
    for (at, result) in results.into_iter().enumerate() {
        if ledger.called("short pull", result).is_none() {
            continue;
        }
        let number = |(row, key): (&Row, &u64)| number_in(*row, &tables[at], *key, ledger);
        let found = Vec::from_iter(rows[at].iter().zip(&keys).map(number));
        if at < ledger.plan.counters.len() {
            counters::check_between(
                [&before, &after],
                at,
                keys.iter().copied().zip(found),
                ledger,
            )
        } else {
            versions::check_one(&found, ledger)
        }
    }
}

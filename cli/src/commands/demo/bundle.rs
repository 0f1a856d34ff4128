//! The demo's last part: two tables are shipped as one model, and rolled back under a reader.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mneme_admin::NewBundleVersion;
use mneme_cli_core::demo::Say;
use mneme_client::blocking::{Bundle, Client};
use mneme_client::{Dtype, LoadAt, LoadRows, PullOptions, RowSchema, TableKind, TableSpec};

use crate::output::count;

const BUNDLE: &str = "ranker";
const TABLES: [&str; 2] = ["users", "items"];
const ROWS: u64 = 1000;

/// The longest wait for the reader to follow a label.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// Publishes a version in which every row holds the version's number.
fn publish(client: &Client, number: u64) -> anyhow::Result<()> {
    let new = NewBundleVersion::new(BUNDLE).number(number).begin(client)?;
    for name in TABLES {
        let name = format!("{}.{name}", new.prefix());
        let schema = RowSchema::single(Dtype::F32, 1);
        let spec = TableSpec::new(name, TableKind::Dense { rows: ROWS }, schema);
        let mut loader = client
            .create_table_to_load(spec)?
            .load(LoadRows::Dense, None)?;
        let rows = (number as f32).to_le_bytes().repeat(ROWS as usize);
        loader.put(LoadAt::Row(0), &rows)?;
        loader.publish()?;
    }
    client.label_bundle(BUNDLE, "live", Some(new.commit()?))?;
    Ok(())
}

/// Makes requests until one has this version. Returns their number.
fn read_until(ranker: &Bundle, number: u64) -> anyhow::Result<u64> {
    let begun = Instant::now();
    for request in 1.. {
        let version = ranker.current();
        for name in TABLES {
            let mut row = [0.0];
            let table = version.table(name)?;
            table.pull_f32(&[request % ROWS], &mut row, &PullOptions::default())?;
            ensure!(
                row == [version.number() as f32],
                "a request has mixed two versions"
            );
        }
        if version.number() == number {
            return Ok(request);
        }
        ensure!(
            begun.elapsed() < FOLLOW_TIMEOUT,
            "the reader did not switch to version {number} in time"
        );
    }
    unreachable!("the loop ends at its timeout")
}

pub(super) fn show(client: &Client, say: Say<'_>) -> anyhow::Result<()> {
    publish(client, 1)?;
    let ranker = client.bundle(BUNDLE)?;
    let requests = std::thread::scope(|scope| {
        let mut requests = 0;
        for number in [2, 1] {
            let changing = scope.spawn(move || match number {
                2 => publish(client, 2),
                _ => Ok(client.rollback_bundle(BUNDLE, Some(2)).map(drop)?),
            });
            let read = read_until(&ranker, number);
            changing
                .join()
                .ok()
                .context("the publisher has panicked")??;
            requests += read?;
        }
        anyhow::Ok(requests)
    })?;
    say(format!(
        "bundle '{BUNDLE}' of 2 tables went from version 1 to 2, and was rolled back: none of {} \
         requests mixed them",
        count(requests)
    ));
    Ok(())
}

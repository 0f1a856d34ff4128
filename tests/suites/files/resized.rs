//! Versions of a dense table that differ in their number of rows.

use std::sync::atomic::{AtomicBool, Ordering};

use mneme_client::{ClientError, PathChoice, PullOptions, Refusal, blocking::Table};
use mneme_tests::files::write_filled_npy;
use serde_json::json;

use super::Site;

/// 16 KiB a row: blocks of 128 rows, so that a few hundred span several shards.
const DIM: usize = 4096;

/// Publishes a version in which every element is the version's number of rows.
fn publish(site: &Site, rows: usize, more: &[&str]) {
    write_filled_npy(&site.path("v.npy"), &[rows, DIM], rows as f32);
    site.mneme.ok(&[
        &["import", "t", &site.text("v.npy"), "--seal", "--force"],
        more,
    ]
    .concat());
}

fn first_elements(table: &Table, keys: &[u64]) -> Result<Vec<f32>, ClientError> {
    let mut rows = vec![0.0; keys.len() * DIM];
    table.pull_f32(keys, &mut rows, &PullOptions::default())?;
    Ok(rows.into_iter().step_by(DIM).collect())
}

#[test]
fn row_ids_are_advised_only_for_a_file_that_fits() {
    let site = Site::start();
    site.line("table create t --kind dense --rows 2 --dtype f32 --dim 1");
    let import = ["import", "t", &site.text("v.npy"), "--replace"];
    for (rows, advice) in [(1, "with --keys"), (3, "into a new table")] {
        write_filled_npy(&site.path("v.npy"), &[rows, 1], 1.0);
        site.mneme.refused(1, &import, &[advice]);
    }
}

#[test]
fn a_version_has_its_own_number_of_rows() {
    let mut site = Site::start();
    publish(&site, 3, &["--create"]);
    let idle = site.dev.client().table("t").expect("made");
    assert_eq!(first_elements(&idle, &[2]).expect("a row"), [3.0]);
    publish(&site, 300, &[]);
    assert_eq!(
        first_elements(&idle, &[2, 299]).expect("its new rows"),
        [300.0; 2]
    );
    publish(&site, 2, &["--no-publish"]);
    assert_eq!(site.mneme.json("table describe t")["rows"], 300);
    site.mneme.ok("table publish t --force");
    site.mneme.refused(1, "pull t --keys 2", &["has 2 rows"]);
    site.dev.stop_all();
    site.dev.start_all();
    site.mneme.ok("table rollback t");
    assert_eq!(site.values("t", "299")[0][0], json!(300.0));
}

/// I-8: the rows and the valid row ids of a pull are those of a single version.
#[test]
fn a_pull_sees_one_version_while_the_size_changes() {
    let site = Site::start();
    publish(&site, 130, &["--create"]);
    publish(&site, 300, &[]);
    let done = &AtomicBool::new(false);
    let read = |table: Table| {
        while !done.load(Ordering::Relaxed) {
            let both = first_elements(&table, &[0, 129]).expect("rows of each version");
            assert_eq!(both[0], both[1]);
            match first_elements(&table, &[0, 299]) {
                Ok(rows) => assert_eq!(rows, [300.0; 2]),
                Err(error) => {
                    let beyond = Refusal::RowOutOfRange {
                        row: 299,
                        rows: 130,
                    };
                    assert_eq!(error.refusal(), Some(&beyond));
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for path in [PathChoice::Local, PathChoice::Quic] {
            let table = site.dev.client_by(path).table("t").expect("made");
            scope.spawn(move || read(table));
        }
        let table = site.dev.client().table("t").expect("made");
        let switched = (0..20).try_for_each(|_| table.rollback(None).map(drop));
        done.store(true, Ordering::Relaxed);
        switched.expect("back and forth");
    });
}

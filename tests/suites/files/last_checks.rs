//! A command deletes nothing if it is stopped during its last checks, or cannot send its rows.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Instant;

use mneme_admin::limits::HEARTBEATS_ASKED_EVERY;
use mneme_admin::snapshots::{Place, Restore};
use mneme_admin::{AdminError, Erase, Import, Progress, RowKeys};
use mneme_client::SharedInterrupt;
use mneme_tests::files::write_filled_npy;
use mneme_tests::folder::connect_with;
use mneme_tests::rows::Rows;
use mneme_tests::{Fleet, Mneme, Signal};
use rustix::process::{Pid, kill_process};

/// A cluster with the files `1.npy` to `3.npy`, whose values are their numbers.
fn start() -> Fleet {
    let fleet = Fleet::start(&[64]);
    for value in 1..=3_u8 {
        let file = fleet.path(&format!("{value}.npy"));
        write_filled_npy(&file, &[100, 1], value.into());
    }
    fleet
}

fn value(fleet: &Fleet) -> f32 {
    Rows::open(&fleet.client(), "t").pull(&[99])[0]
}

/// A signal that comes right after the first report for which `is_last` holds.
fn signal_after(
    mut is_last: impl FnMut(Progress) -> bool,
) -> impl FnMut(Progress) -> ControlFlow<()> {
    let mut next = ControlFlow::Continue(());
    move |now| {
        let answer = next;
        if is_last(now) {
            next = ControlFlow::Break(());
        }
        answer
    }
}

/// A signal that comes between two reports, while the command waits for heartbeats.
fn signal_during_the_wait() -> impl FnMut(Progress) -> ControlFlow<()> {
    let mut last = None;
    move |_| match last.replace(Instant::now()) {
        Some(last) if last.elapsed() >= HEARTBEATS_ASKED_EVERY => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    }
}

fn assert_interrupted<T>(ended: Result<T, AdminError>) {
    assert_contains!(ended.map(drop).unwrap_err().to_string(), "interrupted");
}

#[test]
fn a_stopped_import_does_not_empty_its_table() {
    let fleet = start();
    fleet.ok("import t 1.npy --create");
    let import = Import::new("t", fleet.path("2.npy")).replace(true);
    let client = fleet.client();
    let checked = import.check(&client).unwrap();
    assert_interrupted(checked.store(&mut signal_during_the_wait()));
    assert_eq!(value(&fleet), 1.0);
}

#[test]
fn a_stopped_import_keeps_the_previous_version() {
    let fleet = start();
    fleet.ok("import t 1.npy --create --seal");
    fleet.ok("import t 2.npy --seal");
    let import = Import::new("t", fleet.path("3.npy"))
        .seal(true)
        .replace_previous(true);
    let client = fleet.client();
    let checked = import.check(&client).unwrap();
    assert_interrupted(checked.store(&mut signal_during_the_wait()));
    fleet.ok("table rollback t");
    assert_eq!(value(&fleet), 1.0);
}

#[test]
fn a_stopped_restore_does_not_empty_its_table() {
    let fleet = start();
    fleet.ok("import t 1.npy --create --shards 1");
    fleet.ok("snapshot create t --to ./saved");
    fleet.ok("import t 2.npy");
    let restore = Restore::new(Place::Directory(fleet.path("saved"))).replace(true);
    let mut signal = signal_after(|verified| verified.done_rows == verified.total_rows);
    let stopped = restore.run_with(&fleet.client(), &mut signal).unwrap_err();
    assert_contains!(stopped.to_string(), "nothing was restored");
    assert_eq!(value(&fleet), 2.0);
}

#[test]
fn a_stopped_erasure_keeps_the_previous_version() {
    let fleet = start();
    std::fs::write(fleet.path("1.csv"), "key,value\n99,1\n").unwrap();
    std::fs::write(fleet.path("2.csv"), "key,value\n7,2\n").unwrap();
    fleet.ok("import t 1.csv --create --seal");
    fleet.ok("import t 2.csv --seal");
    // Only the previous version has this key, so the search is the erasure's last long step.
    let erase = Erase::new(["t"]).keys(RowKeys::from(vec![99]));
    assert_interrupted(erase.run_with(&fleet.client(), &mut signal_after(|_| true)));
    fleet.ok("table rollback t");
    assert_eq!(value(&fleet), 1.0);
}

#[test]
fn a_stopped_erasure_deletes_no_version_for_room() {
    let fleet = start();
    fleet.ok("tenant create red");
    write_filled_npy(&fleet.path("1.npy"), &[1024, 256], 1.0);
    fleet.ok("import red/t 1.npy --create --seal --shards 1");
    fleet.ok("import red/t 1.npy --seal");
    fleet.ok("tenant set red --max-bytes 2560KiB");
    let erase = Erase::new(["red/t"]).keys(vec![0]).release_previous(true);
    // It reports before and after its search, and when it plans the new version.
    let mut reports = 1..;
    let mut signal = signal_after(|_| reports.next() == Some(3));
    assert_interrupted(erase.run_with(&fleet.client(), &mut signal));
    assert_eq!(fleet.ok("table describe red/t")["previous_generation"], 1);
    assert_contains!(
        fleet.ok("table erase red/t --keys 0 --release-previous")["warnings"],
        "no room"
    );
}

#[test]
fn a_stopped_delta_deletes_no_row() {
    let fleet = start();
    std::fs::write(fleet.path("1.csv"), "key,value\n7,2\n99,1\n").unwrap();
    fleet.ok("import source 1.csv --create");
    fleet.ok("snapshot create source --to ./saved --name a");
    fleet.ok("table erase source --keys 99");
    fleet.ok("push source --mode assign --keys 7 --values [[3]]");
    fleet.ok("snapshot create source --to ./saved --name b");
    fleet.ok("export source ab.parquet --since ./saved@a --until ./saved@b");
    fleet.ok("snapshot restore ./saved@a --as t --allow-erased");
    let import = Import::new("t", fleet.path("ab.parquet")).delta(true);
    let client = fleet.client();
    let checked = import.check(&client).unwrap();
    assert_interrupted(checked.store(&mut |_| ControlFlow::Break(())));
    assert_eq!(value(&fleet), 1.0);
}

#[test]
fn a_cleanup_that_loses_the_catalogue_keeps_the_rows_of_another_import() {
    let fleet = start();
    let catalogue = Pid::from_raw(fleet.meta.pid() as i32).unwrap();
    // Two calls to the paused catalogue fail, and it answers the third.
    let calls_to_fail = Arc::new(AtomicI32::new(-1));
    let left = Arc::clone(&calls_to_fail);
    let interrupt = SharedInterrupt::new(move || {
        let left = left.fetch_sub(1, Ordering::Relaxed);
        if left == 0 {
            kill_process(catalogue, Signal::CONT).unwrap();
        }
        left > 0
    });
    let client = connect_with(&fleet.path("client.toml"), |config| {
        config.shared_interrupt = Some(interrupt);
    });
    let import = Import::new("t", fleet.path("1.npy")).create(true);
    let stored = import.check(&client).unwrap().store(&mut |_| {
        fleet.ok("import t 2.npy --replace");
        fleet.meta.pause();
        calls_to_fail.store(2, Ordering::Relaxed);
        ControlFlow::Break(())
    });
    stored.unwrap_err();
    fleet.meta.resume();
    assert_eq!(value(&fleet), 2.0);
}

#[test]
fn a_required_path_that_does_not_exist_is_noticed_before_rows_are_deleted() {
    let fleet = start();
    std::fs::write(fleet.path("ids.csv"), "id,value\nu7,2\n").unwrap();
    fleet.ok("import t 1.npy --create");
    fleet.ok("import ids ids.csv --create");
    fleet.ok("import sealed 1.npy --create --seal");
    fleet.ok("import sealed 2.npy --seal");
    fleet.ok("snapshot create t --to ./saved");
    let config = std::fs::read_to_string(fleet.path("client.toml")).unwrap();
    std::fs::write(
        fleet.path("rdma.toml"),
        config + "path = 'rdma'\nrdma = 'absent0'\n",
    )
    .unwrap();
    let insisting = Mneme::on(fleet.path("rdma.toml")).in_folder(fleet.folder());
    for line in [
        "import t 3.npy --replace",
        "import ids ids.csv --replace",
        "import sealed 3.npy --seal --replace-previous",
        "snapshot restore ./saved --replace",
        "snapshot restore ./saved --as sealed --seal --replace --replace-previous",
    ] {
        for more in ["", "--dry-run"] {
            insisting.refused(1, &format!("{line} {more}"), &["no `rdma` path", "`auto`"]);
        }
    }
    let publish = "table publish sealed --from t --replace-previous";
    insisting.refused(1, publish, &["no `rdma` path", "`auto`"]);
    assert_eq!(value(&fleet), 1.0);
    assert_ne!(fleet.ok("table describe ids")["restoring"], true);
    fleet.ok("table rollback sealed");
}

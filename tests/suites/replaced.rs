//! A mutable table that a sealed version replaces is kept for a rollback, and a protected table is
//! not replaced at all.

use std::path::PathBuf;

use mneme_client::{Initializer, Optimizer, PushMode, TableSpec};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, bits, dense, hashed, in_memory, optimizer, with_shards};
use mneme_tests::{Dev, Fleet, wait_until};

const KEYS: [u64; 3] = [0, 1, 2];

fn adagrad(name: &str) -> TableSpec {
    hashed(name, 1, optimizer("adagrad", "lr=0.5"))
}

/// Publishes a version of `rows` rows that are all `value`. Returns what the command printed.
fn import(dev: &Fleet, name: &str, rows: usize, value: f32) -> String {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("rows.csv");
    let lines: String = (0..rows).map(|key| format!("{key},{value:.1}\n")).collect();
    std::fs::write(&file, format!("id,value\n{lines}")).unwrap();
    dev.mneme()
        .ok(&["import", name, file.to_str().unwrap(), "--seal"])
        .stdout
}

/// The files in the folders called `folder` below the cluster's first node.
fn files(dev: &Fleet, folder: &str) -> Vec<PathBuf> {
    let list = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let tables = list(dev.path("nodes/node-1/tables"));
    tables
        .flat_map(|table| list(table.path().join(folder)))
        .map(|file| file.path())
        .collect()
}

fn trained(dev: &Fleet, spec: TableSpec) -> Rows {
    let rows = Rows::create(&dev.client(), spec);
    rows.gradient(&KEYS, &[1.0, 2.0, 3.0]);
    rows.gradient(&KEYS, &[3.0, -1.0, 0.5]);
    rows
}

/// I-1: the restored table trains on as one that was never replaced, and survives a kill.
#[test]
fn a_rollback_restores_rows_and_state() {
    let mut dev = Dev::start();
    let sized = |name| dense(name, 5, 1, optimizer("adagrad", "lr=0.5"));
    let specs = [
        sized("dense"),
        adagrad("hashed"),
        in_memory(adagrad("memory")),
    ];
    let (names, twin) = (
        ["dense", "hashed", "memory"],
        trained(&dev, adagrad("twin")),
    );
    let before = specs.map(|spec| trained(&dev, spec));
    for (name, rows) in names.iter().zip(&before) {
        let printed = import(&dev, name, 4, 9.0);
        assert_contains!(printed, "replaced a mutable table of");
        assert_eq!(Rows::open(&dev.client(), name).pull(&KEYS), [9.0; 3]);
        dev.mneme().ok(&["table", "rollback", name]);
        // This client still holds a push session from before the table was replaced.
        rows.gradient(&KEYS, &[1.0; 3]);
    }
    twin.gradient(&KEYS, &[1.0; 3]);
    let expected = KEYS.map(|key| twin.row_and_state(key));
    assert_eq!(KEYS.map(|key| before[2].row_and_state(key)), expected);
    assert_eq!(files(&dev, "replaced"), Vec::<PathBuf>::new());

    dev.restart_all();
    for name in ["dense", "hashed"] {
        let rows = Rows::open(&dev.client(), name);
        assert_eq!(KEYS.map(|key| rows.row_and_state(key)), expected, "{name}");
    }
    assert_eq!(dev.ok("table describe dense")["rows"], 5);
    dev.refused("pull memory --keys 1", &["lost"]);
}

/// I-1: replaced rows survive a kill before they are written to their files, and a kill after.
#[test]
fn replaced_rows_outlive_kills_and_later_versions() {
    let mut dev = Dev::start_with(&[]);
    let expected = trained(&dev, dense("t", 5, 1, optimizer("adagrad", "lr=0.5"))).pull(&KEYS);
    import(&dev, "t", 3, 8.0);
    dev.restart_all();
    wait_until(
        SOON,
        "the rows are written and the log has let them go",
        || {
            let wal = std::fs::read_dir(dev.path("nodes/node-1/wal")).unwrap();
            let is_checkpoint = |name: &str| name.ends_with(".checkpoint");
            let mut names = wal.flatten().map(|file| file.file_name());
            !files(&dev, "replaced").is_empty()
                && !names.any(|n| is_checkpoint(n.to_str().unwrap()))
        },
    );
    import(&dev, "t", 4, 9.0);
    dev.restart_all();
    let (mneme, pull) = (dev.mneme(), || Rows::open(&dev.client(), "t").pull(&KEYS));
    mneme.ok("table rollback t");
    assert_eq!(pull(), [8.0; 3]);
    mneme.ok("table rollback t --to-mutable");
    assert_eq!(pull(), expected);
    mneme.ok("table publish t");
    assert_eq!(pull(), [8.0; 3]);
    mneme.ok("table rollback t");
    assert_eq!(pull(), expected);
    mneme.ok("table release t --staged");
    mneme.refused(1, "table publish t", &["no version"]);
}

#[test]
fn a_rollback_needs_rows_to_go_back_to() {
    let mut dev = Dev::start_with(&[]);
    dev.client().create_table(adagrad("empty")).unwrap();
    assert!(!import(&dev, "empty", 3, 9.0).contains("replaced"));
    dev.refused("table rollback empty", &["no version"]);

    trained(&dev, adagrad("released"));
    dev.mneme().ok("table seal released");
    wait_until(SOON, "rows are kept", || {
        !files(&dev, "replaced").is_empty()
    });
    dev.mneme().ok("table release released --mutable");
    wait_until(SOON, "rows are deleted", || {
        files(&dev, "replaced").is_empty()
    });
    let rollback = "table rollback released --to-mutable";
    dev.mneme().refused(1, rollback, &["released"]);

    trained(&dev, with_shards(1, in_memory(adagrad("removed"))));
    import(&dev, "removed", 3, 9.0);
    let is_whole = |file: &PathBuf| file.extension().is_some_and(|end| end != "tmp");
    wait_until(SOON, "rows are kept", || {
        files(&dev, "replaced").iter().any(is_whole)
    });
    dev.stop_all();
    std::fs::remove_file(&files(&dev, "replaced")[0]).unwrap();
    dev.start_all();
    dev.refused("table rollback removed", &["cannot be restored"]);
    assert_eq!(Rows::open(&dev.client(), "removed").pull(&KEYS), [9.0; 3]);
}

/// A rollback that would take the table out of service is refused, and changes nothing.
#[test]
fn a_rollback_needs_memory_for_the_rows() {
    let dev = Dev::start_with(&["--memory", "dram:16MiB"]);
    let spec = |name| with_shards(1, hashed(name, 256, Optimizer::None));
    let (keys, values): (Vec<u64>, _) = ((0..5700).collect(), vec![1.0; 5700 * 256]);
    let (table, other) = (
        Rows::create(&dev.client(), spec("t")),
        Rows::create(&dev.client(), spec("other")),
    );
    table.assign(&keys, &values);
    dev.mneme().ok("table seal t");
    wait_until(SOON, "another table takes the memory", || {
        other.push(PushMode::Assign, &keys, &values).is_ok()
    });
    dev.refused("table rollback t", &["of memory", "--memory"]);
    assert_eq!(dev.ok("table describe t")["state"], "sealed");
}

#[test]
fn a_protected_table_keeps_its_rows() {
    let dev = Dev::start_with(&[]);
    let (mneme, rows) = (dev.mneme(), trained(&dev, adagrad("t")));
    let file = dev.path("rows.csv");
    std::fs::write(&file, "id,value\n1,0.5\n2,0.5\n").unwrap();
    let import = ["import", "t", file.to_str().unwrap(), "--seal"];
    mneme.ok(&[&import[..], &["--no-publish"]].concat());
    mneme.ok("table set t --protect");
    assert_eq!(mneme.json("table describe t")["protected"], true);
    let words = ["protected", "mneme table set default/t --no-protect"];
    for command in ["drop", "reset", "seal", "publish"] {
        mneme.refused(1, &["table", command, "t"], &words);
    }
    mneme.refused(1, &import, &words);
    mneme.refused(1, &[&import[..], &["--dry-run"]].concat(), &words);
    rows.assign(&[7], &[7.0]);
    assert_eq!(rows.count(), 4);
    mneme.ok("table set t --no-protect");
    mneme.ok("table drop t");
}

/// I-10: a recreated table has the same initial rows, unless its seed or its name differs.
#[test]
fn initial_rows_depend_on_seed_and_name_alone() {
    let dev = Dev::start_with(&[]);
    let client = dev.client();
    let initial = |name, seed| {
        let init = Initializer::Normal {
            mean: 0.0,
            std: 1.0,
        };
        let spec = TableSpec {
            init,
            seed,
            ..dense(name, 3, 1, optimizer("sgd", "lr=1"))
        };
        let rows = bits(&Rows::create(&client, spec).pull(&KEYS));
        client.drop_table(name).unwrap();
        rows
    };
    let first = initial("t", 7);
    assert_eq!(initial("t", 7), first);
    assert_ne!(initial("t", 8), first);
    assert_ne!(initial("u", 7), first);
}

/// `server check` reads sealed files and the files of replaced shards.
#[test]
fn a_directory_with_sealed_and_replaced_shards_is_checked() {
    let mut dev = Dev::start_with(&[]);
    trained(&dev, with_shards(1, adagrad("t")));
    import(&dev, "t", 3, 9.0);
    dev.stop_all();
    let (mneme, data) = (dev.mneme(), dev.path("nodes/node-1"));
    let check = ["server", "check", "--data", data.to_str().unwrap()];
    mneme.ok(&check);
    let sealed = std::fs::read_dir(&files(&dev, "sealed")[0])
        .unwrap()
        .next()
        .unwrap();
    std::fs::write(sealed.unwrap().path(), [0; 100]).unwrap();
    assert_eq!(mneme.run(&check).code, 1);
}

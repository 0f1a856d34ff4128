//! An import that creates or empties a table, and does not reach its end.

use std::ops::ControlFlow;
use std::time::Duration;

use mneme_admin::{Export, Import};
use mneme_tests::files::write_filled_npy;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Fleet, Process, Signal, http, wait_until};

fn is_marked(fleet: &Fleet) -> bool {
    fleet.ok("table describe t")["restoring"] == true
}

#[test]
fn a_table_is_marked_until_its_import_has_ended() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("old.npy"), &[100, 1], 1.0);
    let creating = Import::new("t", fleet.path("old.npy")).create(true);
    let stored = creating.check(&client).unwrap().store(&mut |_| {
        assert!(is_marked(&fleet));
        let advice = ["wait if it is still running", "instead of --create"];
        fleet.refused("import t old.npy --create", &advice);
        ControlFlow::Continue(())
    });
    stored.unwrap();
    assert!(!is_marked(&fleet));
}

#[test]
fn a_signal_ends_an_import_that_waits_for_a_node() {
    let fleet = Fleet::start(&[64]);
    let file = fleet.path("rows.npy");
    write_filled_npy(&file, &[1000, 1], 1.0);
    fleet.ok("import t rows.npy --create");
    // After one import, the node refuses pushes for 1,000 s.
    fleet.ok("tenant set default --rows-per-s 1");
    wait_until(SOON, "the rate limit", || {
        let import = fleet.mneme().run("import t rows.npy --deadline 2s");
        import.stderr.contains("rows-per-s")
    });
    let config = fleet.path("client.toml");
    let [config, file] = [&config, &file].map(|path| path.to_str().unwrap());
    let line = ["--config", config, "import", "new", file, "--create"];
    let series = "mneme_tenant_throttled_total{tenant=\"default\"}";
    let throttled = || http::series(&fleet.metrics(), series);
    let before = throttled();
    let mut import = Process::start("the import", line);
    wait_until(SOON, "a push that waits", || throttled() > before);
    import.signal(Signal::TERM);
    import.assert_fails(&["the call was interrupted", "again"]);
    assert!(fleet.mneme().listed_table("new").is_none());
}

#[test]
fn an_import_that_is_stopped_while_it_creates_its_table_says_what_is_left() {
    let fleet = Fleet::start(&[64]);
    let (config, file) = (fleet.path("client.toml"), fleet.path("rows.npy"));
    write_filled_npy(&file, &[100, 1], 1.0);
    let client = fleet.client();
    fleet.nodes[0].pause();
    let [config, file] = [&config, &file].map(|path| path.to_str().unwrap());
    let line = ["--config", config, "import", "t", file, "--create"];
    let mut import = Process::start("the import", [&line[..], &["--deadline=10m"]].concat());
    // `table list` would wait for the paused node, whose lease ends the creation.
    wait_until(SOON, "the new table", || {
        !client.list_tables().unwrap().is_empty()
    });
    import.signal(Signal::TERM);
    import.assert_fails(&["'default/t'", "import again", "interrupted"]);
    fleet.nodes[0].resume();
    wait_until(SOON, "the advice", || {
        let again = fleet.mneme().run("import t rows.npy --create");
        again.code == 0 || again.stderr.contains("--replace")
    });
    wait_until(SOON, "an import", || {
        fleet.mneme().run("import t rows.npy --replace").code == 0
    });
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&[99]), [1.0]);
}

#[test]
fn an_import_that_loses_its_node_says_what_to_do() {
    let mut fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("rows.npy"), &[100, 1], 1.0);
    fleet.ok("table create t --kind dense --rows 100 --dtype f32 --dim 1");
    let import = Import::new("t", fleet.path("rows.npy")).deadline(Some(Duration::from_secs(1)));
    let stored = import.check(&client).unwrap().store(&mut |_| {
        fleet.lose(0);
        ControlFlow::Continue(())
    });
    assert_contains!(stored.unwrap_err().to_string(), "import again");
    fleet.start_again(0);
    wait_until(SOON, "an import", || {
        fleet.mneme().run("import t rows.npy").code == 0
    });
    assert_eq!(Rows::open(&client, "t").pull(&[99]), [1.0]);
}

#[test]
fn an_interrupted_replacement_loses_no_backup_and_can_be_repeated() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("old.npy"), &[100, 1], 1.0);
    write_filled_npy(&fleet.path("new.npy"), &[100, 1], 2.0);
    fleet.ok("import t old.npy --create");
    let back_up = "snapshot create --all --to ./backups --keep 1";
    fleet.ok(back_up);
    let replacing = Import::new("t", fleet.path("new.npy")).replace(true);
    let stored = replacing
        .check(&client)
        .unwrap()
        .store(
            &mut |_| match Rows::open(&fleet.client(), "t").pull_within(&[0], SOON) {
                Ok(row) if row == [1.0] => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            },
        );
    stored.unwrap_err();
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&[99]), [1.0]);

    // So a kill leaves the table.
    client.reset_and_keep("t", 7, Some(0)).unwrap();
    assert!(is_marked(&fleet));
    assert_eq!(fleet.mneme().run(back_up).code, 1);
    fleet.ok("snapshot restore ./backups --table t --as saved");
    assert_eq!(Rows::open(&client, "saved").pull(&[99]), [1.0]);

    // An erasure changes no table if it could not finish.
    fleet.refused("table erase saved t --keys 99", &["interrupted"]);
    assert_eq!(Rows::open(&client, "saved").pull(&[99]), [1.0]);

    fleet.refused("import t new.npy --seal", &["to seal it, first run"]);
    fleet.refused("import t new.npy", &["import with --replace"]);
    fleet.ok("import t new.npy --replace --dry-run");
    fleet.ok("import t new.npy --replace");
    assert_eq!(Rows::open(&client, "t").pull(&[99]), [2.0]);

    fleet.ok("table set t --protect=drop");
    fleet.refused("import t old.npy --replace", &["protected"]);
    assert!(!is_marked(&fleet));
}

#[test]
fn an_import_neither_completes_nor_drops_a_table_that_another_has_taken() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("rows.npy"), &[100, 1], 1.0);
    let import = || Import::new("t", fleet.path("rows.npy"));
    for (first, had_rows) in [
        (import().create(true), false),
        (import().replace(true), true),
    ] {
        let mut second = Some(import().replace(true));
        let stored = first.check(&client).unwrap().store(&mut |_| {
            // The second import empties the table, and is interrupted.
            if let Some(second) = second.take_if(|_| is_marked(&fleet)) {
                let resets = || client.table("t").unwrap().resets();
                let before = resets();
                let stopped = second.check(&client).unwrap().store(&mut |_| {
                    if resets() == before {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                });
                stopped.unwrap_err();
            }
            ControlFlow::Continue(())
        });
        let line = stored.unwrap_err().to_string();
        assert!(
            line.contains("taken it over") && !line.contains("again"),
            "{line}"
        );
        assert_eq!(is_marked(&fleet), !had_rows);
        fleet.ok("import t rows.npy --replace");
    }
}

#[test]
fn a_failed_first_version_does_not_drop_what_another_import_has_stored() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("rows.npy"), &[100, 1], 1.0);
    for (name, options) in [("filled", ""), ("staged", "--seal --no-publish")] {
        let first = Import::new(name, fleet.path("rows.npy")).create(true);
        let stored = first.seal(true).check(&client).unwrap().store(&mut |_| {
            if client.table(name).is_err() {
                return ControlFlow::Continue(());
            }
            fleet.ok(&format!("import {name} rows.npy {options}"));
            ControlFlow::Break(())
        });
        stored.unwrap_err();
    }
    fleet.ok("table publish staged");
    for name in ["filled", "staged"] {
        assert_eq!(Rows::open(&client, name).pull(&[99]), [1.0]);
    }
}

#[test]
fn an_import_or_export_that_meets_a_reset_fails() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("rows.npy"), &[100, 1], 1.0);
    fleet.ok("import t rows.npy --create");
    let table = client.table("t").unwrap();
    let exported = Export::new(fleet.path("rows.npy")).run_with(&table, &mut |_| {
        fleet.ok("table reset t");
        // The next pull would bring the new map.
        client.table("t").unwrap();
    });
    assert_contains!(exported.unwrap_err().to_string(), "reset while it was read");
    let import = Import::new("t", fleet.path("rows.npy"));
    let stored = import.check(&client).unwrap().store(&mut |_| {
        fleet.ok("table reset t");
        ControlFlow::Continue(())
    });
    assert_contains!(stored.unwrap_err().to_string(), "taken it over");
}

#[test]
fn an_import_without_replace_keeps_rows_that_came_while_it_read_its_file() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("old.npy"), &[100, 1], 1.0);
    write_filled_npy(&fleet.path("new.npy"), &[100, 1], 2.0);
    fleet.ok("import t old.npy --create --seal --no-publish");
    let import = Import::new("t", fleet.path("old.npy"));
    let checked = import.check(&client).unwrap();
    fleet.ok("import t new.npy");
    let stored = checked.store(&mut |_| ControlFlow::Continue(()));
    assert_contains!(stored.unwrap_err().to_string(), "rows were written to it");
    assert_eq!(Rows::open(&client, "t").pull(&[99]), [2.0]);
}

#[test]
fn an_import_that_fails_because_its_mark_was_cleared_puts_it_back() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    write_filled_npy(&fleet.path("rows.npy"), &[100, 1], 1.0);
    fleet.ok("import t rows.npy --create");
    let import = Import::new("t", fleet.path("rows.npy")).replace(true);
    let stored = import.check(&client).unwrap().store(&mut |_| {
        // So ends the restore of an earlier release.
        fleet.ok("table set t --opt restoring=false");
        ControlFlow::Continue(())
    });
    assert_contains!(stored.unwrap_err().to_string(), "import again");
    assert!(is_marked(&fleet));
}

#[test]
fn a_reset_keeps_a_running_import_from_completing_its_table() {
    let fleet = Fleet::start(&[64]);
    let client = fleet.client();
    fleet.ok("table create t --kind hashed --dtype f32 --dim 1");
    client.reset_and_mark("t", u64::MAX).unwrap();
    fleet.ok("table reset t");
    let complete = [
        ("if_restore_id".into(), u64::MAX.to_string()),
        ("restoring".into(), false.to_string()),
    ];
    let completed = client.set_table("t", &complete);
    assert_contains!(completed.unwrap_err().to_string(), "taken it over");
}

/// The file has several chunks, and the rate limit holds each for a moment.
#[test]
fn a_stopped_import_says_what_has_become_of_its_table() {
    let fleet = Fleet::start(&[256]);
    let (config, file) = (fleet.path("client.toml"), fleet.path("rows.npy"));
    write_filled_npy(&file, &[40_000, 256], 1.0);
    fleet.ok("import t rows.npy --create");
    fleet.ok("import sealed rows.npy --create --seal");
    fleet.ok("import sealed rows.npy --seal");
    let [config, file] = [&config, &file].map(|path| path.to_str().unwrap());
    let stop = |options: &[&str], is_time: &dyn Fn() -> bool, parts: &[&str]| {
        let line = [&["--config", config, "import"], options, &[file]].concat();
        let mut import = Process::start("the import", line);
        wait_until(SOON, "the moment for the signal", is_time);
        import.signal(Signal::TERM);
        import.assert_fails(parts);
    };
    fleet.ok("tenant set default --rows-per-s 4000");
    let has_no_rollback = || fleet.ok("table describe sealed")["previous_generation"] == 0;
    let parts = ["interrupted", "no version was published", "no rollback"];
    stop(
        &["--seal", "--replace-previous", "sealed"],
        &has_no_rollback,
        &parts,
    );
    stop(
        &["--replace", "t"],
        &|| is_marked(&fleet),
        &["interrupted", "'default/t'"],
    );
}

//! An import that creates or empties a table, and does not reach its end.

use std::ops::ControlFlow;

use mneme_admin::Import;
use mneme_tests::Fleet;
use mneme_tests::files::write_filled_npy;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;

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
        fleet.refused("import t old.npy --create", &["instead of --create"]);
        ControlFlow::Continue(())
    });
    stored.unwrap();
    assert!(!is_marked(&fleet));
}

#[test]
fn an_interrupted_replacement_costs_no_backup_and_can_be_repeated() {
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

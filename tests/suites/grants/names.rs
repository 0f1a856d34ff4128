//! Messages, lists and suggested commands name a table with its tenant.

use mneme_client::{Refusal, StopObstacle};
use mneme_tests::fleet::Fleet;
use mneme_tests::{Dev, Mneme};

use super::tenants::connect;

const NEW: &str = "--kind hashed --dtype f32 --dim 1";

#[test]
fn the_remedy_for_a_lost_table_does_not_name_its_namesake() {
    let mut fleet = Fleet::start(&[64]);
    fleet.ok(&format!("table create items {NEW}"));
    fleet.ok(&format!("table create red/items {NEW} --durability memory"));
    fleet.ok("push red/items --mode assign --keys 1 --values [[1]]");
    fleet.restart(0);
    fleet.refused(
        "pull red/items --keys 1",
        &["`mneme table reset red/items`"],
    );
}

#[test]
fn suggested_commands_mean_the_same_table_to_everybody() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    let admin = dev.mneme();
    admin.ok("tenant create red");
    let config = dev.principal_in("ann", Some("red"));
    let ann = Mneme::on(&config);
    admin.ok(&format!("table create items {NEW}"));
    admin.ok("grant items ann read");
    let create = format!("table create items {NEW} --max-rows 1 --protect");
    ann.ok(&create);
    ann.ok("push items --mode assign --keys 1 --values [[1]]");
    let push = "--mode assign --keys 2 --values [[1]]";
    for (who, line, remedy) in [
        (
            &ann,
            format!("push default/items {push}"),
            "grant default/items red/ann write",
        ),
        (
            &ann,
            "table drop default/items".into(),
            "grant default/items red/ann admin",
        ),
        (
            &ann,
            format!("push items {push}"),
            "set red/items --max-rows",
        ),
        (
            &admin,
            format!("push red/items {push}"),
            "set red/items --max-rows",
        ),
        (
            &ann,
            "table reset items".into(),
            "set red/items --no-protect",
        ),
        (
            &admin,
            "table drop red/items".into(),
            "'red/items' is protected",
        ),
    ] {
        who.refused(1, &line, &[remedy]);
    }
    let list = ann.ok("table list").stdout;
    assert!(list.contains("red/items") && list.contains("default/items"));
    // A program finds the name of its own table in a refusal as it has given it.
    let error = connect(&config).reset_table("items").unwrap_err();
    assert!(matches!(error.refusal(), Some(Refusal::TableState { table, .. }) if table == "items"));
}

#[test]
fn moves_and_obstacles_tell_tables_of_one_name_apart() {
    let fleet = Fleet::start(&[64]);
    for name in ["items", "red/items"] {
        fleet.ok(&format!("table create {name} {NEW}"));
    }
    let node = fleet.node(0)["name"].as_str().unwrap().to_owned();
    let asked = fleet.mneme().run(&["node", "stoppable", &node, "--json"]);
    assert!(asked.stderr.contains("items, red/items"), "{asked:?}");
    let second = &asked.json()["tables"][1];
    assert_eq!([&second["tenant"], &second["table"]], ["red", "items"]);
    let obstacles = fleet.client().stop_obstacles(&node).unwrap();
    assert!(
        obstacles
            .iter()
            .all(|StopObstacle { table, .. }| table == "items")
    );
    let moves = &fleet.ok(&format!("node drain {node}"))["moves"];
    assert_eq!([&moves[1]["tenant"], &moves[1]["table"]], ["red", "items"]);
    let shown = fleet.mneme().ok("cluster show").stdout;
    assert_contains!(shown, "red/items");
    // A wait for a table of another tenant sees that table's moves.
    fleet.refused(
        "table compact red/items --wait",
        &["'red/items' are blocked"],
    );
}

#[test]
fn a_restore_keeps_the_tenant_if_the_caller_may_create_tables_there() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    let admin = dev.mneme();
    for line in [
        "tenant create red".into(),
        "tenant create blue".into(),
        format!("table create plain {NEW}"),
        format!("table create red/items {NEW}"),
        "snapshot create plain red/items --to ./s".into(),
        "table drop red/items".into(),
    ] {
        admin.ok(&line);
    }
    let list = admin.ok("snapshot list ./s").stdout;
    assert_contains!(list, "plain, red/items");
    let restore = "snapshot restore ./s --table items";
    assert_eq!(admin.json(restore)["tables"][0]["tenant"], "red");
    admin.ok("snapshot restore ./s --table items --replace");
    admin.refused(1, "table describe items", &["no table"]);

    let bob = dev.mneme_as("bob", Some("blue"));
    let said = bob.ok(restore).stdout;
    assert_contains!(said, "'red/items' was restored as 'blue/items'");
    let replace = "snapshot restore ./s --table items --replace";
    bob.refused(1, replace, &["of another tenant"]);
}

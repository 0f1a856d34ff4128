//! The grants of repositories, and nodes that cannot reach them.

use mneme_tests::{Mneme, Trio};

use super::*;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// I-13
#[test]
fn each_level_allows_its_commands() {
    let trio = Trio::start();
    let (admin, ann) = (trio.mneme(), Mneme::on(trio.principal("ann")));
    let folder = trio.folder().join("shared");
    std::fs::create_dir(&folder).unwrap();
    let add = format!("repository add shared {}", folder.display());
    ann.refused(1, &words(&add), &["permission denied"]);
    for line in [
        &add,
        &format!("table create t {}", KINDS[0].1),
        &format!("table create secret {}", KINDS[0].1),
        "grant t ann write",
        "snapshot create t --to shared --name first",
    ] {
        admin.ok(&words(line));
    }
    let commands = [
        "snapshot restore shared@first --as own-LEVEL",
        "snapshot create t --to shared --name LEVEL",
        "snapshot delete shared@write",
    ];
    for (allowed, level) in ["none", "read", "write", "admin"].into_iter().enumerate() {
        admin.ok(&["repository", "grant", "shared", "ann", level]);
        let listed = ann.json(&["repository", "list"]);
        assert_eq!(listed.as_array().unwrap().len(), allowed.min(1));
        for (at, command) in commands.iter().enumerate() {
            let line = command.replace("LEVEL", level);
            match at < allowed {
                true => ann.ok(&words(&line)),
                false => ann.refused(1, &words(&line), &["repository 'shared'"]),
            };
        }
    }
    ann.refused(
        1,
        &words("snapshot create secret --to shared"),
        &["permission denied"],
    );
    ann.refused(
        1,
        &words("snapshot restore shared --replace"),
        &["not administer it"],
    );
    ann.refused(
        1,
        &words("repository remove shared"),
        &["permission denied"],
    );
}

#[test]
fn a_repository_is_checked_and_kept() {
    let mut fleet = cluster(&[256; 2]);
    let absent = fleet.path("absent");
    let add = format!("repository add other {}", absent.display());
    fleet.refused(
        &add,
        &["was not added", "node 'n0'", "there is no directory"],
    );
    fleet.refused("repository add other relative", &["absolute path"]);
    fleet.refused("repository add shared /tmp", &["remove it first"]);
    fleet.ok(&format!("table create t {} --shards 4", KINDS[0].1));
    fleet.restart_meta();
    assert_eq!(fleet.ok("repository list").as_array().unwrap().len(), 1);
    fleet.ok("snapshot create t --to shared");
    fleet.ok("repository remove shared");
    fleet.refused("snapshot list shared", &["no repository 'shared'"]);
    fleet.ok("snapshot verify ./shared");
}

/// Each node finds another directory under this path: its own working directory.
#[test]
fn a_directory_that_the_nodes_do_not_share_gives_no_snapshot() {
    let mut fleet = Fleet::start(&[]);
    for node in ["a", "b"] {
        std::fs::create_dir(fleet.path(node)).unwrap();
        let setup = mneme_tests::fleet::NodeSetup {
            mib: 256,
            before: Some(format!("cd {}", fleet.path(node).display())),
            ..Default::default()
        };
        fleet.add(setup).line("ready");
    }
    fleet.ok("repository add own /proc/self/cwd");
    fleet.ok(&format!("table create t {} --shards 4", KINDS[0].1));
    fleet.refused(
        "snapshot create t --to own",
        &["do not all see the same directory"],
    );
}

//! The grants of repositories, and nodes that cannot reach them.

use mneme_tests::{Mneme, Trio};

use super::*;

/// I-13: on a repository, `read` allows restores, `write` also creation, and `admin` also deletion.
#[test]
fn each_level_allows_its_commands() {
    let trio = Trio::start();
    let (admin, ann) = (trio.mneme(), Mneme::on(trio.principal("ann")));
    let folder = trio.path("shared");
    std::fs::create_dir(&folder).unwrap();
    let add = format!("repository add shared {}", folder.display());
    ann.refused(1, &add, &["permission denied"]);
    for line in [
        &add,
        &format!("table create t {}", KINDS[0].1),
        &format!("table create secret {}", KINDS[0].1),
        "grant t ann write",
        "snapshot create t --to shared --name first",
    ] {
        admin.ok(line);
    }
    let commands = [
        "snapshot restore shared@first --as own-LEVEL",
        "snapshot create t --to shared --name LEVEL",
        "snapshot delete shared@write",
    ];
    for (allowed, level) in ["none", "read", "write", "admin"].into_iter().enumerate() {
        admin.ok(&["repository", "grant", "shared", "ann", level]);
        let listed = ann.json("repository list");
        assert_eq!(listed.as_array().unwrap().len(), allowed.min(1));
        for (at, command) in commands.iter().enumerate() {
            let line = command.replace("LEVEL", level);
            if at < allowed {
                ann.ok(&line)
            } else {
                ann.refused(1, &line, &["repository 'shared'"])
            };
        }
    }
    ann.refused(
        1,
        "snapshot create secret --to shared",
        &["permission denied"],
    );
    ann.refused(
        1,
        "snapshot restore shared --replace",
        &["not administer it"],
    );
    ann.refused(1, "repository remove shared", &["permission denied"]);
}

#[test]
fn a_repository_is_checked_when_added_and_keeps_its_files_when_removed() {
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
    assert_eq!(std::fs::read_dir(fleet.path("shared")).unwrap().count(), 0);
    fleet.ok("snapshot create t --to shared --name first");
    // Not even root can create a file in `/proc/sys`.
    let added = fleet.ok("repository add fixed /proc/sys");
    assert_contains!(added["warnings"], "is read-only, because node");
    let add = format!("repository add shared {}", fleet.path("shared").display());
    fleet.ok(&format!("{add} --read-only"));
    fleet.restart_meta();
    let listed = fleet.ok("repository list");
    assert!(
        listed[0]["read_only"] == true && listed[1]["read_only"] == true,
        "{listed}"
    );
    for change in [
        "create t --to shared",
        "delete shared@first",
        "prune shared --keep 1",
    ] {
        fleet.refused(&format!("snapshot {change}"), &["'shared' is read-only"]);
    }
    fleet.ok("snapshot restore shared --replace");
    assert_eq!(fleet.ok(&add)["read_only"], false);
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
        fleet.add_ready(setup);
    }
    let added = fleet.ok("repository add own /proc/self/cwd");
    assert_contains!(added["warnings"], "does not see the files of node");
    fleet.ok(&format!("table create t {} --shards 4", KINDS[0].1));
    fleet.refused(
        "snapshot create t --to own",
        &["do not all see the same directory"],
    );
}

#[test]
fn a_url_never_becomes_a_local_folder() {
    let trio = Trio::start();
    let mneme = trio.mneme();
    mneme.ok(&format!("table create t {}", KINDS[0].1));
    for (code, line) in [
        (2, "dev --data s3://bucket/data"),
        (2, "dev --memory file:s3://bucket/pool,size=4MiB"),
        (2, "cert init s3://bucket/authority"),
        (2, "man gs://localhost/man"),
        (2, "catalogue backup s3://bucket/catalogue"),
        (2, "push t --file s3://bucket/rows.npy"),
        (1, "snapshot create t --to s3:/bucket/snapshots"),
        (1, "export t gs://localhost/rows.npy"),
        (1, "import t s3:/bucket/rows.npy"),
    ] {
        mneme.refused(code, line, &["URL"]);
    }
}

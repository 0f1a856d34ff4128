//! Who has access, what remains when some is taken away, and what the audit log says (I-13).

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mneme_client::{Optimizer, View};
use mneme_net::cert::issue_in_tenant;
use mneme_net::{Principal, Role};
use mneme_tests::limits::{SOON, promised};
use mneme_tests::rows::{Rows, dense};
use mneme_tests::{Dev, Fleet, Mneme, wait_until};
use serde_json::{Value, json};

const CREATE: &str = "table create t --kind dense --rows 5 --dtype f32 --dim 1";

/// Issues a certificate for `TENANT/NAME` that lasts so long, and returns its configuration.
fn issue(dev: &Fleet, client: &str, lasts: Duration) -> PathBuf {
    let (tenant, name) = client.split_once('/').unwrap();
    let (role, name, folder) = (Role::Client, name.into(), format!("{tenant}-{name}"));
    let certs = dev.path("certs");
    let (authority, out, now) = (
        certs.join("authority"),
        certs.join(&folder),
        SystemTime::now(),
    );
    let principal = Principal { role, name };
    issue_in_tenant(
        &authority,
        &principal,
        Some(tenant),
        &out,
        now - SOON,
        now + lasts,
    )
    .unwrap();
    dev.config_for(&folder)
}

/// A cluster with the tenants `red` and `blue`, its admin, and the client `trainer` of each.
fn two_trainers(options: &[&str]) -> (Fleet, [Mneme; 3]) {
    let dev = Dev::start_with(options);
    let admin = dev.mneme();
    let [red, blue] = ["red", "blue"].map(|tenant| {
        admin.ok(&["tenant", "create", tenant]);
        let config = issue(&dev, &format!("{tenant}/trainer"), Duration::from_hours(1));
        Mneme::on(config).in_folder(dev.folder())
    });
    (dev, [admin, red, blue])
}

/// Runs a command, and checks that its output has these parts.
fn says(mneme: &Mneme, line: &str, parts: &[&str]) {
    let output = mneme.ok(line);
    let text = output.stdout + &output.stderr;
    assert!(
        parts.iter().all(|part| text.contains(part)),
        "{line}: {text}"
    );
}

/// The entries of `table access` after that of the role `admin`.
fn access(admin: &Mneme, table: &str) -> Value {
    let report = admin.json(&["table", "access", table]);
    let entries = report["access"].as_array().unwrap().iter().skip(1);
    entries
        .map(|e| json!([e["principal"], e["level"], e["reason"]]))
        .collect()
}

#[test]
fn two_tenants_each_have_a_trainer() {
    let (mut dev, [admin, red, blue]) = two_trainers(&["--nodes", "1"]);
    let (pull, push) = (
        "pull red/t --keys 1",
        "push red/t --mode assign --keys 1 --values [[1]]",
    );
    red.ok(CREATE);
    blue.refused(1, pull, &["`mneme grant red/t blue/trainer read`"]);
    blue.refused(1, "table drop red/t", &["no table"]);
    red.refused(1, "grant t bleu/trainer read", &["tenant 'bleu'"]);
    red.ok("grant t blue/trainer read");
    blue.ok(pull);
    blue.refused(1, push, &["`mneme grant red/t blue/trainer write`"]);
    blue.refused(1, "table access red/t", &["not administer"]);

    admin.ok("tenant set red --admin blue/trainer");
    admin.ok("grant red/t tenant:blue read");
    blue.ok(push);
    let all = json!([
        ["blue/trainer", "admin", "tenant_admin"],
        ["blue/trainer", "read", "grant"],
        ["red/trainer", "admin", "grant"],
        ["tenant:blue", "read", "tenant_grant"],
    ]);
    assert_eq!(access(&red, "t"), all);
    let remains = [
        "remains: blue/trainer may administer",
        "remains: tenant:blue may read",
    ];
    says(&red, "grant t blue/trainer none", &remains);
    says(
        &admin,
        "tenant set red --remove-admin trainer",
        &remains[1..],
    );
    blue.refused(1, push, &["not write it"]);

    // A bare name means every client of that name, also the creator.
    says(
        &admin,
        "grant red/t trainer read",
        &["'red/trainer' is removed"],
    );
    red.refused(1, push, &["not write it"]);
    admin.ok("grant red/t red/trainer write");
    says(
        &admin,
        "grant red/t trainer none",
        &["if 'trainer' is of tenant 'blue'"],
    );
    red.refused(1, pull, &["no table"]);

    // A later tenant of the same name inherits nothing.
    admin.ok("grant red/t blue/trainer write");
    admin.ok("tenant set red --admin blue/trainer");
    says(&admin, "tenant drop blue", &["remains: its certificates"]);
    admin.ok("tenant create blue");
    assert_eq!(access(&admin, "red/t"), json!([]));

    admin.ok("grant red/t trainer read");
    says(&admin, "cert revoke bleu/trainer", &["no tenant 'bleu'"]);
    admin.ok("cert revoke blue/trainer");
    dev.stop_all();
    dev.start_all();
    let [red, blue] = ["red", "blue"].map(|tenant| {
        let config = dev.path(&format!("{tenant}-trainer.toml"));
        let text = std::fs::read_to_string(dev.config()).unwrap();
        let own = text.replace("certs/client", &format!("certs/{tenant}-trainer"));
        std::fs::write(&config, own).unwrap();
        Mneme::on(config)
    });
    red.ok(pull);
    blue.refused(1, pull, &["revoked"]);
    dev.mneme().ok("cert revoke trainer");
    says(
        &dev.mneme(),
        "cert unrevoke blue/trainer",
        &["still revoked: trainer"],
    );
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

/// Checks the modes of a place, of its folder and of all their files.
fn assert_modes(place: &Path, folders: u32, files: u32) {
    for folder in [place.to_owned(), place.join("data")] {
        assert_eq!(mode(&folder), folders, "{}", folder.display());
        for path in folder.read_dir().unwrap().map(|e| e.unwrap().path()) {
            assert!(path.is_dir() || mode(&path) == files, "{}", path.display());
        }
    }
}

#[test]
fn snapshots_are_private_and_every_change_is_logged() {
    let (mut dev, [admin, red, blue]) =
        two_trainers(&["--nodes", "1", "--log", "warn,mneme::audit=info"]);
    red.ok(CREATE);
    let client = dev.client();
    for number in 0..20 {
        let level = Some(mneme_client::Level::Read);
        client
            .grant("red/t", &format!("user{number}"), level)
            .unwrap();
    }
    let (own, shared) = (dev.path("own"), dev.path("shared"));
    let group = dev.folder().metadata().unwrap().gid();
    red.ok("snapshot create t --to ./own");
    assert_modes(&own, 0o700, 0o600);
    red.refused(
        1,
        "snapshot create t --to ./own --group no-such",
        &["no group"],
    );
    red.refused(
        1,
        &format!("snapshot create t --to . --group {group}"),
        &["also holds"],
    );
    red.ok(&format!("snapshot create t --to ./own --group {group}"));
    red.ok("snapshot create t --to ./own");
    assert_modes(&own, 0o2770, 0o640);
    red.ok("snapshot create t --to ./own/inner");
    assert_modes(&own.join("inner"), 0o2770, 0o640);

    // The directory of a project, which everybody may enter.
    std::fs::create_dir(&shared).unwrap();
    std::fs::set_permissions(&shared, std::fs::Permissions::from_mode(0o2775)).unwrap();
    let inner = shared.join("inner");
    red.ok(&format!("snapshot create t --to {}", inner.display()));
    assert_eq!(inner.metadata().unwrap().permissions().mode() & 0o77, 0);
    std::fs::remove_dir_all(inner).unwrap();
    admin.ok(&format!(
        "repository add r {} --group {group}",
        shared.display()
    ));
    admin.refused(1, "repository grant r tenant:rde read", &["tenant 'rde'"]);
    admin.ok("repository grant r red/trainer admin");
    red.ok("snapshot create t --to r --name first");
    assert_modes(&shared, 0o2770, 0o640);
    red.refused(
        1,
        "snapshot create t --to r --group 1",
        &["permission denied"],
    );
    blue.refused(1, "snapshot list r", &["no repository"]);
    admin.ok("repository grant r tenant:blue read");
    blue.ok("snapshot verify r");
    blue.refused(
        1,
        "snapshot delete r@first",
        &["grant r blue/trainer admin"],
    );
    red.ok("snapshot delete r@first");
    says(
        &admin,
        "repository grant r blue/trainer none",
        &["had none", "remains: tenant:blue"],
    );

    let mistyped = |name| CREATE.replace(" t ", name);
    says(&admin, &mistyped(" rde/a "), &["`mneme tenant create rde`"]);
    assert_eq!(admin.ok(&mistyped(" rde/b ")).stderr, "");
    assert_eq!(admin.ok(&mistyped(" blue/a ")).stderr, "");
    red.ok("export t t.npy");
    admin.ok("tenant set red --max-tables 7");
    admin.ok("cluster set --repair-after 9s");
    red.ok("table drop t");
    admin.ok("cert revoke red/trainer");
    let lines = [
        "client 'red/trainer' started a snapshot of shards",
        "client 'red/trainer' wrote snapshot first of red/t into repository r",
        "client 'blue/trainer' opened snapshot first in repository r",
        "client 'red/trainer' deleted snapshots in repository r: [first]",
        "client 'red/trainer' started an export of table red/t",
        "client 'red/trainer' dropped table red/t",
        "granted read on repository r to tenant:blue",
        "changed tenant red --max-tables 7",
        "changed cluster settings: repair_after_ms=9000",
        "revoked certificates of red/trainer",
    ];
    wait_until(SOON, "the last line", || {
        dev.process().stderr().contains(lines[9])
    });
    let log = dev.process().stderr();
    assert!(lines.iter().all(|line| log.contains(line)), "{log}");
    assert_eq!(
        log.matches("granted read on table red/t").count(),
        20,
        "{log}"
    );
}

/// I-7, I-13: a view ends for its holder alone, and its memory stays.
#[test]
fn a_view_is_invalid_once_its_access_has_ended() {
    let (mut dev, [admin, ..]) = two_trainers(&["--nodes", "2"]);
    let mut spec = dense("t", 4, 1, Optimizer::None);
    spec.shards = 1;
    let rows = Rows::create(&dev.client(), spec);
    rows.assign(&[0], &[7.0]);
    rows.table.seal(None).unwrap();
    for grantee in ["red/trainer", "blue/trainer", "ann", "short", "renewed"] {
        admin.ok(&["grant", "t", grantee, "read"]);
    }
    let (long, short) = (Duration::from_hours(1), Duration::from_secs(4));
    // Each view outlives its client.
    let view = |name: &str, lasts| {
        let client = mneme_tests::connect(&issue(&dev, name, lasts));
        let view = client.table("default/t").unwrap().view().unwrap();
        client.close();
        view
    };
    let [red, blue, ann] = ["red/trainer", "blue/trainer", "red/ann"].map(|name| view(name, long));
    let renewed = view("red/renewed", short);
    issue(&dev, "red/renewed", long);
    let expiring = view("red/short", short);
    let ends = |view: &View| {
        wait_until(promised(2), "an invalid view", || !view.is_valid());
        assert!(!view.read(0, &mut [0; 4]));
    };
    let named = ["remains: open views", "'blue/trainer'", "'default/t'"];
    says(&admin, "grant t blue/trainer none", &named);
    ends(&blue);
    says(
        &admin,
        "cert revoke red/ann",
        &["remains: open views", "'red/ann'"],
    );
    ends(&ann);
    wait_until(SOON, "an expired view", || !expiring.is_valid());
    let mut row = [0; 4];
    assert!(renewed.is_valid() && red.read(0, &mut row) && row == 7_f32.to_le_bytes());

    let views = || {
        admin.json("table views t")["views"]
            .as_array()
            .unwrap()
            .clone()
    };
    let holder = views()
        .into_iter()
        .find(|v| v["principal_tenant"] == "blue")
        .unwrap();
    assert_eq!(
        [&holder["principal"], &holder["table"], &holder["tenant"]],
        ["trainer", "t", "default"]
    );
    assert_eq!(views().len(), 5);
    let entries = access(&admin, "t");
    assert!(
        entries
            .as_array()
            .unwrap()
            .contains(&json!(["blue/trainer", "read", "view"]))
    );
    drop((blue, ann, expiring));
    wait_until(SOON, "closed views", || views().len() == 2);

    // The node has given the table up, and still follows its grants.
    let node = holder["node"].as_str().unwrap();
    admin.ok(&["node", "drain", node]);
    wait_until(SOON, "a moved shard", || views()[0]["is_retired"] == true);
    assert!(red.is_valid());
    admin.ok("grant t trainer none");
    ends(&red);
    dev.stop_all();
    assert!(renewed.is_valid());
}

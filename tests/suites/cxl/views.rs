//! Views of `dax:` pools, which leases hold. With `--no-local`, a node's clients are like those of
//! another host. `python/tests/core/test_views.py` has holders that are paused or forked.

use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientConfig, View};
use mneme_tests::cxl::{holders, import, metric, viewed_version};
use mneme_tests::files::write_npy;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::{SOON, promised};
use mneme_tests::ports::free_port;
use mneme_tests::{Dev, wait_until};
use tempfile::NamedTempFile;

use super::{device, pool};

const SHARED: &str = ",trust=shared,coherence=sealed-only";
const OWN_HOST: &[&str] = &[];
const OTHER_HOST: &[&str] = &["--no-local"];
const LEASE: Duration = Duration::from_secs(4);

/// A node with version 1 of the table `dense` on its device.
struct Owner {
    dev: Fleet,
    device: NamedTempFile,
}

impl Owner {
    fn start(pool_options: &str, options: &[&str]) -> Self {
        let device = device(32 << 20);
        let memory = pool(&device, pool_options);
        let listen = format!("127.0.0.1:{}", free_port());
        let dev = Dev::start_with(&[&["--memory", &memory, "--listen", &listen], options].concat());
        import(&dev, "dense", 1);
        Self { dev, device }
    }

    fn table(&self, name: &str, change: impl FnOnce(&mut ClientConfig)) -> Table {
        let mut config = ClientConfig::load(self.dev.config()).unwrap();
        config.devices = Some(vec![self.device.path().into()]);
        change(&mut config);
        Client::connect(config).unwrap().table(name).unwrap()
    }

    /// A view of `dense`, which outlives its client.
    fn view(&self) -> View {
        self.table("dense", |_| {}).view().unwrap()
    }
}

/// I-6, I-7, I-8: later versions take the extents of released ones, but not those of a view.
#[test]
fn a_view_holds_its_extents_until_it_is_closed() {
    let mut owner = Owner::start(SHARED, OTHER_HOST);
    let version_bytes = metric(&mut owner.dev, "pool_used_bytes");
    let view = owner.view();
    let opened = Instant::now();
    (2..=5).for_each(|next| import(&owner.dev, "dense", next));
    wait_until(SOON, "the first lease is over", || {
        assert!(view.is_valid());
        opened.elapsed() > LEASE + LEASE / 8
    });
    assert_eq!(viewed_version(&view), 1);
    let held = holders(&owner.dev);
    assert_eq!(held[0]["process"], std::process::id());
    assert_eq!(held[0]["is_retired"], true);
    assert_eq!(metric(&mut owner.dev, "pool_used_bytes"), 3 * version_bytes);
    assert_eq!(viewed_version(&owner.view()), 5);
    drop(view);
    wait_until(SOON, "free extents", || {
        metric(&mut owner.dev, "pool_used_bytes") == 2 * version_bytes
    });
    assert_eq!(metric(&mut owner.dev, "pulls_total"), 0);
}

/// I-5, I-6: the header ends a view before its extents are used again, whatever its lease says.
#[test]
fn a_drop_waits_for_a_view_unless_it_is_forced() {
    for host in [OWN_HOST, OTHER_HOST] {
        let owner = Owner::start(SHARED, host);
        let view = owner.view();
        let waited = owner.dev.mneme().run("table drop dense --deadline 1s");
        assert_contains!(waited.stderr, "held by views");
        assert_eq!(viewed_version(&view), 1);
        owner.dev.ok("table drop dense --force");
        assert!(!view.is_valid());
        import(&owner.dev, "dense", 1);
        assert!(!view.is_valid() && !view.read(7, &mut [0; 32]));
    }
}

/// I-7: the header of a silent node stays as it is, so only the lease ends the view.
#[test]
fn a_view_ends_for_good_when_its_node_is_silent() {
    let mut owner = Owner::start(",trust=shared", OWN_HOST);
    let view = owner.view();
    owner.dev.process().pause();
    let paused = Instant::now();
    wait_until(SOON, "the end of the lease", || {
        let is_late = paused.elapsed() >= LEASE;
        let is_valid = view.is_valid();
        assert!(!(is_late && is_valid));
        !is_valid
    });
    owner.dev.process().resume();
    wait_until(SOON, "no holder", || holders(&owner.dev).is_empty());
    assert!(!view.is_valid());
}

/// I-7: after a restart the node has no views, either of a current or of a released version.
#[test]
fn a_restart_ends_all_views() {
    let mut owner = Owner::start(SHARED, OTHER_HOST);
    let released = owner.view();
    (2..=3).for_each(|next| import(&owner.dev, "dense", next));
    let current = owner.view();
    owner.dev.restart_all();
    assert!(!released.is_valid());
    let table = owner.table("dense", |_| {});
    wait_until(SOON, "a new view", || {
        table.view().is_ok_and(|view| viewed_version(&view) == 3)
    });
    assert!(!current.is_valid());
}

/// I-13: a holder that loses access loses its lease, and the others keep theirs.
#[test]
fn a_view_ends_with_its_grant_or_certificate() {
    let owner = Owner::start(SHARED, OTHER_HOST);
    let kept = owner.view();
    for (name, revoke) in [("red", "grant dense red none"), ("ann", "cert revoke ann")] {
        let options = "--authority certs/authority --role client";
        owner
            .dev
            .ok(&format!("cert issue {name} {options} --out {name}"));
        owner.dev.ok(&format!("grant dense {name} read"));
        let table = owner.table("dense", |c| c.identity = owner.dev.path(name));
        let view = table.view().unwrap();
        assert_eq!(viewed_version(&view), 1);
        owner.dev.ok(revoke);
        wait_until(promised(2), "an invalid view", || !view.is_valid());
        wait_until(SOON, "one holder", || holders(&owner.dev).len() == 1);
    }
    assert_eq!(viewed_version(&kept), 1);
}

/// I-13: a view is refused if the client may not map the device, and the error names the setting.
#[test]
fn a_refusal_names_what_is_missing() {
    for (options, host, missing) in [
        ("", OWN_HOST, "without trust=shared"),
        (",trust=shared", OTHER_HOST, "`coherence`"),
        (SHARED, OTHER_HOST, "`devices`"),
    ] {
        let owner = Owner::start(options, host);
        let table = owner.table("dense", |config| config.devices = Some(Vec::new()));
        for refused in [table.view(), table.partial_view()] {
            let line = refused.unwrap_err().to_string();
            assert_contains!(line, missing);
        }
        assert!(holders(&owner.dev).is_empty());
    }
}

/// Two nodes have a device each, and the client has one of these or both.
#[test]
fn a_view_takes_the_copies_on_the_devices_that_it_has() {
    let (mut fleet, devices) = (Fleet::start(&[]), [device(64 << 20), device(64 << 20)]);
    for device in &devices {
        fleet.add_ready(
            NodeSetup::with_mib(16)
                .pool(pool(device, SHARED))
                .options("--no-local"),
        );
    }
    // 512 rows fill a block, so each shard has rows.
    let rows = Vec::from_iter((0..2048_u32).map(|row| row.to_le_bytes().repeat(520)));
    let file = fleet.path("rows.npy");
    write_npy(&file, "|u1", &[2048, 2080], &rows.concat());
    let options = format!("{} --create --seal --tier cxl --shards 4", file.display());
    fleet.ok(&format!("import spread {options}"));
    fleet.ok(&format!("import copied {options} --replicas 2"));
    let table = |name: &str, devices: &[NamedTempFile]| {
        let mut config = fleet.client().config().clone();
        config.devices = Some(devices.iter().map(|device| device.path().into()).collect());
        Client::connect(config).unwrap().table(name).unwrap()
    };
    let rows_in = |view: View| {
        let mut out = [0; 2080];
        let has = |row: &usize| view.read(*row as u64, &mut out) && rows[*row] == out;
        (0..2048).filter(has).count()
    };
    assert_eq!(rows_in(table("spread", &devices).view().unwrap()), 2048);
    for one in devices.chunks(1) {
        assert_eq!(rows_in(table("copied", one).view().unwrap()), 2048);
        let spread = table("spread", one);
        assert_eq!(rows_in(spread.partial_view().unwrap()), 1024);
        assert!(spread.view().unwrap_err().to_string().contains("`devices`"));
    }
}

#[test]
fn a_view_uses_a_shared_copy_if_the_local_one_allows_no_views() {
    let mut fleet = Fleet::start(&[]);
    let devices = [device(32 << 20), device(32 << 20)];
    for (device, (trust, options)) in devices.iter().zip([("", ""), (SHARED, "--no-local")]) {
        fleet.add_ready(
            NodeSetup::with_mib(16)
                .pool(pool(device, trust))
                .options(options),
        );
    }
    let file = fleet.path("rows.npy");
    write_npy(&file, "|u1", &[1, 8], &[7; 8]);
    let options = "--create --seal --tier cxl --shards 1 --replicas 2";
    fleet.ok(&format!("import t {} {options}", file.display()));
    let mut config = fleet.client().config().clone();
    config.devices = Some(vec![devices[1].path().into()]);
    let table = Client::connect(config).unwrap().table("t").unwrap();
    let mut row = [0; 8];
    assert!(table.view().unwrap().read(0, &mut row));
    assert_eq!(row, [7; 8]);
}

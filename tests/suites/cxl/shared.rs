//! A pool that hosts share. The node has no local socket, so its clients are like those of another
//! host: they have the device under another name, and QUIC.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use mneme_client::ClientConfig;
use mneme_client::blocking::Client;
use mneme_tests::cxl::{import, import_engram, look_up_engram, metric, version};
use mneme_tests::limits::SOON;
use mneme_tests::ports::free_port;
use mneme_tests::rows::{Rows, dense, pull_within, sgd};
use mneme_tests::{Dev, Fleet, Mneme, wait_until};
use tempfile::NamedTempFile;

use super::{device, pool};

struct Shared {
    dev: Fleet,
    config: PathBuf,
    _devices: [NamedTempFile; 2],
}

impl Shared {
    fn start(coherence: &str) -> Self {
        let (other, own) = (device(4 << 20), device(40 << 20));
        let memory = pool(&own, &format!(",trust=shared,coherence={coherence}"));
        let listen = format!("127.0.0.1:{}", free_port());
        let dev = Dev::start_with(&["--no-local", "--memory", &memory, "--listen", &listen]);
        let (name, config) = (dev.path("dax7.0"), dev.path("reader.toml"));
        std::os::unix::fs::symlink(own.path(), &name).unwrap();
        let mut reader = ClientConfig::load(dev.config()).unwrap();
        reader.devices = Some(vec![other.path().into(), name]);
        std::fs::write(&config, reader.to_toml().unwrap()).unwrap();
        Self {
            dev,
            config,
            _devices: [other, own],
        }
    }

    fn client(&self, change: impl FnOnce(&mut ClientConfig)) -> Client {
        mneme_tests::connect_with(&self.config, change)
    }

    /// Whether `read` sends no pull frame.
    fn is_by_load(&mut self, read: impl FnOnce()) -> bool {
        let before = metric(&mut self.dev, "pulls_total");
        read();
        metric(&mut self.dev, "pulls_total") == before
    }
}

fn answers(rows: &Rows) -> bool {
    let options = pull_within(Duration::from_millis(300));
    rows.table.pull(&[7], &mut [0; 32], &options).is_ok()
}

/// I-5, I-6, I-8: the pool fits four versions, so later ones reuse the extents of earlier ones.
#[test]
fn readers_of_a_shared_device_see_whole_versions() {
    let mut shared = Shared::start("sealed-only");
    import(&shared.dev, "hashed", 1);
    import_engram(&shared.dev);
    let (client, mneme) = (shared.client(|_| {}), Mneme::on(&shared.config));
    let rows = Rows::open(&client, "hashed");
    assert!(shared.is_by_load(|| {
        look_up_engram(&mneme, &client);
        let begun = Instant::now();
        wait_until(SOON, "leases were renewed", || {
            version(&rows) == 1 && begun.elapsed().as_secs() >= 3
        });
    }));
    let place = mneme.json("where hashed 7");
    let path = &place["paths"][0];
    assert!(
        path["name"] == "local" && path["chosen"] == true && path["observed_us"].is_f64(),
        "{place:#}"
    );
    std::thread::scope(|scope| {
        scope.spawn(|| wait_until(2 * SOON, "the last version", || version(&rows) == 8));
        (2..=8).for_each(|next| import(&shared.dev, "hashed", next));
    });
    wait_until(SOON, "loads again", || {
        shared.is_by_load(|| assert_eq!(version(&rows), 8))
    });
    let without = Rows::open(&shared.client(|c| c.devices = Some(Vec::new())), "hashed");
    assert!(!shared.is_by_load(|| assert_eq!(version(&without), 8)));
}

/// I-4: the pool's coherence decides whether other hosts map sealed rows, mutable rows or none.
#[test]
fn coherence_decides_what_is_mapped() {
    for (coherence, sealed, mutable) in [
        ("host", false, false),
        ("sealed-only", true, false),
        ("multi-host", true, true),
    ] {
        let mut shared = Shared::start(coherence);
        let rows = Rows::create(&shared.client(|_| {}), dense("t", 100, 1, sgd(1.0)));
        let by_load = shared.is_by_load(|| {
            for step in 1..=3 {
                rows.gradient(&[7], &[-1.0]);
                assert_eq!(rows.lane(7), step as f32);
            }
        });
        assert_eq!(by_load, mutable, "{coherence}");
        // A TCP connection is warm by now, which must not hide the pool.
        (0..50).for_each(|_| assert_eq!(rows.lane(7), 3.0));
        rows.table.seal(None).unwrap();
        assert_eq!(
            shared.is_by_load(|| assert_eq!(rows.lane(7), 3.0)),
            sealed,
            "{coherence}"
        );
    }
}

/// I-7: after the node dies its rows are still on the device, but reads end with the lease.
#[test]
fn a_reader_outlives_the_owners_process() {
    let mut shared = Shared::start("sealed-only");
    import(&shared.dev, "hashed", 1);
    let rows = Rows::open(&shared.client(|_| {}), "hashed");
    assert_eq!(version(&rows), 1);
    shared.dev.kill_all();
    let killed = Instant::now();
    wait_until(SOON, "the lease ends", || {
        let (late, answered) = (killed.elapsed().as_secs() >= 2, answers(&rows));
        assert!(!(late && answered));
        late
    });
    shared.dev.start_all();
    wait_until(SOON, "loads again", || {
        answers(&rows) && shared.is_by_load(|| assert_eq!(version(&rows), 1))
    });
}

/// I-13: reads of mapped rows end when the grant is revoked.
#[test]
fn reads_of_a_shared_device_end_with_the_grant() {
    let mut shared = Shared::start("sealed-only");
    import(&shared.dev, "dense", 1);
    let admin = shared.dev.mneme();
    admin.json("cert issue red --authority certs/authority --role client --out red");
    admin.json("grant dense red read");
    let rows = Rows::open(
        &shared.client(|c| c.identity = shared.dev.path("red")),
        "dense",
    );
    assert!(shared.is_by_load(|| assert_eq!(version(&rows), 1)));
    admin.json("grant dense red none");
    wait_until(SOON, "pulls are refused", || !answers(&rows));
}

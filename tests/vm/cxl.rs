//! Pools on the kernel's DAX devices and NUMA nodes. Emulated CXL memory is slow and gets a few MB;
//! `suites/cxl` has all that a regular file can show.

use std::path::Path;

use mneme_client::ClientConfig;
use mneme_client::blocking::Client;
use mneme_memory::Pool;
use mneme_tests::cxl::{
    ENGRAM_ROWS, holders, import, import_engram, look_up_engram, metric, survives_kills, version,
    viewed_version,
};
use mneme_tests::files::write_npy;
use mneme_tests::guest::{DAX_DEVICE, Dax, Guest, python, shell};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Dev, Mneme, wait_until};

const TICKET: &str = "import mneme, mneme.engram
rows = mneme.engram.Engram(mneme.connect().table('engram')).prefetch([5, 9, 2]).wait()
print(rows.reshape(-1, 8)[-4:, 1].astype(int).tolist())";

const GATHER: &str = "import mneme
view = mneme.connect(deadline=60, connect_timeout=60).table('dense').view()
rows = [view.shards[shard][at, :2].tolist() for shard, at in zip(*view.locate([7, 9999]))]
print(rows, view.valid)";

fn can_be_pinned(memory: &str) -> bool {
    let pool = Pool::open(memory.parse().expect("a pool's description"));
    pool.expect("the guest has it").can_be_pinned()
}

/// I-1, I-6, I-8: a pool on a real DAX device survives kills of its node.
#[test]
fn a_device_survives_kills() {
    Guest::new().cxl(256).run(|| {
        assert!(can_be_pinned("dax:/dev/dax0.0"));
        survives_kills(Path::new(DAX_DEVICE));
        Dev::refuses_pool("dax:/dev/dax0.0", &["another cluster", "erase="]);
        Dev::refuses_pool("dax:/dev/dax0.0,size=1GiB", &["the device has 268435456"]);
    });
}

/// Without huge pages a node refuses the device, and a client gets its rows in frames.
#[test]
fn a_process_without_huge_pages_does_not_touch_a_device() {
    const MNEME: &str = "MIMALLOC_ALLOW_THP=0 mneme";
    const POOL: &str = "dax:/dev/dax0.0,trust=shared";
    Guest::new().cxl(256).run(|| {
        let said = shell(&format!("! {MNEME} dev --data /tmp/d --memory {POOL} 2>&1"));
        assert!(said.contains("no huge page of the device"), "{said}");
        let mut dev = Dev::start_with(&["--memory", POOL]);
        import(&dev, "dense", 1);
        let config = dev.config().display();
        shell(&format!(
            "{MNEME} bench pull dense --config {config} --batch 1 --seconds 2"
        ));
        assert!(metric(&mut dev, "pulls_total") > 0);
    });
}

/// I-5, I-8: another host maps the shared device, though its configuration names no path or device.
#[test]
fn another_host_maps_and_reads_a_shared_device() {
    Guest::new().cxl(256).run_pair(
        |peer| {
            let memory = "dax:/dev/dax0.0,trust=shared,coherence=sealed-only";
            let mut dev = Dev::start_with(&["--listen", "10.78.0.1:0", "--memory", memory]);
            import(&dev, "hashed", 1);
            import_engram(&dev);
            peer.send_cluster(&dev);
            peer.wait("warm");
            let before = metric(&mut dev, "pulls_total");
            peer.mark("counted");
            peer.wait("read");
            assert_eq!(metric(&mut dev, "pulls_total"), before);
            (2..=4).for_each(|next| import(&dev, "hashed", next));
            peer.wait("done");
        },
        |peer| {
            let config = peer.receive_cluster();
            // A first pull waits only part of its deadline for the mapping, and guests are slow.
            let patient = ClientConfig {
                deadline: SOON,
                ..ClientConfig::load(&config).unwrap()
            };
            std::fs::write(&config, patient.to_toml().unwrap()).unwrap();
            // The first run of Python is so slow in a guest that its pull may take a frame.
            python(&config, TICKET);
            peer.mark("warm");
            peer.wait("counted");
            let client = Client::connect(patient).unwrap();
            look_up_engram(&Mneme::on(&config), &client);
            let rows = Rows::open(&client, "hashed");
            assert_eq!(version(&rows), 1);
            assert_eq!(python(&config, TICKET).trim(), format!("{ENGRAM_ROWS:?}"));
            peer.mark("read");
            wait_until(SOON, "the last version", || version(&rows) == 4);
            peer.mark("done");
        },
    );
}

/// I-6, I-7, I-8: a view on another host holds its extents until that host is cut off.
#[test]
fn both_hosts_view_a_shared_device() {
    let open = |config: &Path| {
        let patient = ClientConfig {
            deadline: SOON,
            connect_timeout: SOON,
            ..ClientConfig::load(config).unwrap()
        };
        let table = Client::connect(patient).unwrap().table("dense").unwrap();
        table.view().unwrap()
    };
    Guest::new().cxl(256).run_pair(
        |peer| {
            let memory = "dax:/dev/dax0.0,trust=shared,coherence=sealed-only";
            let mut dev = Dev::start_with(&["--listen", "10.78.0.1:0", "--memory", memory]);
            import(&dev, "dense", 1);
            let version_bytes = metric(&mut dev, "pool_used_bytes");
            assert_eq!(viewed_version(&open(dev.config())), 1);
            peer.send_cluster(&dev);
            peer.wait("opened");
            (2..=4).for_each(|next| import(&dev, "dense", next));
            assert_eq!(holders(&dev)[0]["is_retired"], true);
            peer.mark("released");
            peer.wait("invalid");
            wait_until(SOON, "free extents", || {
                metric(&mut dev, "pool_used_bytes") == 2 * version_bytes
            });
            assert_eq!(metric(&mut dev, "pulls_total"), 0);
        },
        |peer| {
            let config = peer.receive_cluster();
            let gathered = python(&config, GATHER);
            assert_eq!(gathered.trim(), "[[1.0, 7.0], [1.0, 9999.0]] True");
            let view = open(&config);
            peer.mark("opened");
            peer.wait("released");
            assert_eq!(viewed_version(&view), 1);
            shell("ip link set eth1 down");
            wait_until(SOON, "the end of the lease", || !view.is_valid());
            peer.mark("invalid");
        },
    );
}

/// Every page of a `numa:` pool is on its node, and a device in mode system-ram is refused.
#[test]
fn pages_of_a_numa_pool_are_on_its_node() {
    Guest::new().cxl(256).dax(Dax::SystemRam).run(|| {
        assert!(can_be_pinned("numa:1,size=64MiB"));
        Dev::refuses_pool(
            "dax:/dev/dax0.0",
            &["numa:1,size=", "daxctl reconfigure-device"],
        );
        Dev::refuses_pool("numa:1,size=1GiB", &["NUMA node 1 has"]);
        let mut dev = Dev::start_with(&["--memory", "numa:1,size=64MiB"]);
        import(&dev, "hashed", 1);
        dev.ok("table create t --kind dense --rows 2100 --dtype f32 --dim 256 --optimizer adagrad");
        assert_eq!(version(&Rows::open(&dev.client(), "hashed")), 1);
        assert_eq!(dev.ok("where t 7")["tier"], "cxl");
        let maps = shell(&format!(
            "grep bind:1 /proc/{}/numa_maps",
            dev.process().pid()
        ));
        let pages = maps
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("N1=")?.parse::<u64>().ok());
        assert_eq!(
            pages.sum::<u64>() * 4096,
            metric(&mut dev, "pool_used_bytes"),
            "{maps}"
        );
        assert!(!maps.contains(" N0="), "{maps}");
    });
}

#[test]
fn memory_in_a_movable_zone_counts_as_not_pinnable() {
    let guest = Guest::new().cxl(256).dax(Dax::Movable);
    guest.run(|| assert!(!can_be_pinned("numa:1,size=64MiB")));
}

#[test]
fn bulk_rows_come_back_from_a_device() {
    const ROWS: usize = 32_768;
    const ROW_BYTES: usize = 4096;
    Guest::new().nvdimm(256).run(|| {
        let mut dev = Dev::start_with(&["--memory", "dax:/dev/dax0.0,trust=shared"]);
        let keys: Vec<u64> = (0..ROWS as u64).collect();
        let rows: Vec<_> = keys
            .iter()
            .map(|key| key.to_le_bytes().repeat(ROW_BYTES / 8))
            .collect();
        write_npy(
            &dev.path("rows.npy"),
            "|u1",
            &[ROWS, ROW_BYTES],
            &rows.concat(),
        );
        dev.ok("import t rows.npy --create --seal --deadline 60s");
        dev.restart_all();
        let table = Rows::open(&dev.client(), "t");
        for (keys, rows) in keys.chunks(512).zip(rows.chunks(512)) {
            assert!(table.stored(keys) == rows.concat());
        }
        assert_eq!(metric(&mut dev, "pool_damaged_regions"), 0);
    });
}

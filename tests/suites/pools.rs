//! Pools in files: what a cluster that was killed or stopped serves when it starts again.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mneme_tests::files::{Tensor, files_below, flip_bit, write_npy, write_safetensors};
use mneme_tests::limits::SOON;
use mneme_tests::process::{Process, binary};
use mneme_tests::rows::{Rows, bits};
use mneme_tests::{Dev, Fleet, Mneme, http, wait_until};
use tempfile::TempDir;

const ROWS: usize = 40_000;
const DIM: usize = 16;

/// A cluster with a file pool in `/dev/shm`, and its two sealed tables.
struct Kept {
    dev: Fleet,
    pool: TempDir,
    values: Vec<f32>,
}

impl Kept {
    fn start() -> Self {
        let pool = tempfile::tempdir_in("/dev/shm").expect("a folder");
        let memory = format!("file:{},size=64MiB", pool.path().display());
        let dev = Dev::start_with(&["--nodes", "2", "--memory", &memory]);
        let values: Vec<f32> = (0..ROWS * DIM).map(|i| i as f32 * 0.1).collect();
        let file = dev.path("t.safetensors");
        write_safetensors(&file, &[Tensor::f32("w", &[ROWS, DIM], values.clone())]);
        let file = file.to_str().expect("UTF-8");
        dev.mneme()
            .ok(&["import", "dense", file, "--create", "--seal"]);
        let keys = dev.path("keys.npy");
        let named: Vec<u8> = (0..ROWS as u64).flat_map(u64::to_le_bytes).collect();
        write_npy(&keys, "<u8", &[ROWS], &named);
        let keys = keys.to_str().expect("UTF-8");
        let hashed = [
            "import", "hashed", file, "--keys", keys, "--create", "--seal",
        ];
        dev.mneme().ok(&hashed);
        Self { dev, pool, values }
    }

    /// The regions' files and their inodes. A region that is loaded again gets a new inode.
    fn regions(&self) -> BTreeMap<PathBuf, u64> {
        let mut found = BTreeMap::new();
        for node in ["node-1", "node-2"] {
            for entry in fs::read_dir(self.pool.path().join(node)).expect("a folder each") {
                let path = entry.expect("an entry").path();
                // A region's file may be deleted while the folder is read.
                if path.extension().is_some_and(|e| e == "mneme-region")
                    && let Ok(about) = fs::metadata(&path)
                {
                    found.insert(path, about.ino());
                }
            }
        }
        found
    }

    fn check_rows(&self, table: &str) {
        let ids: Vec<u64> = (0..ROWS as u64).collect();
        let pulled = Rows::open(&self.dev.client(), table).pull(&ids);
        assert!(bits(&pulled) == bits(&self.values), "rows of {table}");
    }

    /// Damaged regions, as all nodes' metrics say.
    fn damaged(&self) -> f64 {
        http::total(&self.dev.metrics(), "mneme_pool_damaged_regions")
    }
}

/// The next process serves sealed rows in place, bit for bit, whether the last one was killed or
/// stopped.
#[test]
fn sealed_rows_are_served_in_place_after_a_restart() {
    let mut kept = Kept::start();
    let before = kept.regions();
    assert!(before.len() >= 2, "{before:?}");
    kept.dev.restart_all();
    assert_eq!(kept.regions(), before, "nothing was loaded again");
    kept.check_rows("dense");
    kept.check_rows("hashed");
    kept.dev.stop_all();
    kept.dev.start_all();
    assert_eq!(kept.regions(), before, "nor after a clean end");
    kept.check_rows("dense");
    kept.check_rows("hashed");
    assert_eq!(kept.damaged(), 0.0);
    // A dropped table's memory goes with it.
    kept.dev.mneme().ok("table drop dense");
    kept.dev.mneme().ok("table drop hashed");
    wait_until(SOON, "the regions are gone", || kept.regions().is_empty());
}

/// A damaged region is reported and replaced by the copy in the data directory; without a copy its
/// table is lost, and never answers with what is damaged.
#[test]
fn a_damaged_region_is_not_served() {
    let mut kept = Kept::start();
    kept.dev.kill_all();
    let regions = kept.regions();
    for path in regions.keys() {
        flip_bit(path, 4096 + 100 * 64);
    }
    kept.dev.start_all();
    let all = regions.len() as f64;
    wait_until(SOON, "all damage is found", || kept.damaged() == all);
    wait_until(SOON, "all is loaded again", || {
        let now = kept.regions();
        now.len() == regions.len() && now.iter().all(|(path, _)| !regions.contains_key(path))
    });
    let client = kept.dev.client();
    let open = |table| {
        client
            .table(table)
            .is_ok_and(|table| table.map().generation.0 != 0)
    };
    wait_until(SOON, "both tables serve", || {
        open("dense") && open("hashed")
    });
    kept.check_rows("dense");
    kept.check_rows("hashed");
    let said = || {
        let status = kept.dev.ok("status");
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        let seen = nodes.filter_map(|node| node["pools"][0]["damaged_regions"].as_u64());
        seen.sum::<u64>()
    };
    wait_until(SOON, "status says so too", || {
        said() == regions.len() as u64
    });

    // Now damage both the regions and their copies in the data directory.
    kept.dev.kill_all();
    kept.regions()
        .keys()
        .for_each(|path| flip_bit(path, 4096 + 100 * 64));
    for path in copies(&kept.dev.path("nodes")) {
        let end = fs::metadata(&path).expect("it is there").len();
        flip_bit(&path, end - 1000);
    }
    kept.dev.start_all();
    let mneme = kept.dev.mneme();
    let lost = |name: &str| mneme.table_state(name) == "lost";
    wait_until(SOON, "both are lost", || lost("dense") && lost("hashed"));
    mneme.refused(1, "pull dense --keys 1", &["lost", "import"]);
}

/// All sealed files under a folder.
fn copies(folder: &Path) -> Vec<PathBuf> {
    let mut found = files_below(folder);
    found.retain(|file| file.iter().nth_back(2) == Some("sealed".as_ref()));
    found
}

/// An unusable pool is refused at the start with a one-line error.
#[test]
fn unusable_pools_are_refused_at_the_start() {
    let data = TempDir::new().expect("a folder");
    let file = data.path().join("file");
    fs::write(&file, "").expect("a file");
    for (pool, words) in [
        (
            "file:/proc/mneme,size=64MiB".to_owned(),
            ["cannot use", "/proc/mneme"],
        ),
        (
            format!("file:{},size=64MiB", file.display()),
            ["cannot use", "file"],
        ),
        (
            format!("file:{},size=9000TiB", data.path().display()),
            ["its file system has", "requested"],
        ),
        ("file:/dev/shm/mneme,size=1KiB".into(), ["at least", "1024"]),
        (
            "file:/dev/shm/mneme".into(),
            ["size=", "file:PATH,size=SIZE"],
        ),
    ] {
        let arguments = Dev::arguments(&data.path().join("dev"), &["--memory".into(), pool]);
        let code = if words[1].contains("SIZE") || words[0] == "at least" {
            2
        } else {
            1
        };
        Mneme::new().refused(code, &arguments, &words);
    }
}

/// Pools need huge pages, and a DAX device is refused without them. Only the heap must not ask for
/// them.
#[test]
fn the_allocator_neither_turns_off_huge_pages_nor_asks_for_them() {
    let data = TempDir::new().unwrap();
    let program = binary();
    let unset = ["-u", "MIMALLOC_ALLOW_THP", program.to_str().unwrap()].map(String::from);
    let arguments = Dev::arguments(&data.path().join("dev"), &[]);
    let mut dev = Process::of(Path::new("env"), "dev", unset.iter().chain(&arguments));
    dev.line("ready");
    let lines = |path: &str, fields: &[&str]| {
        let text = fs::read_to_string(path).unwrap();
        let is_wanted = |line: &&str| fields.iter().any(|field| line.starts_with(field));
        Vec::from_iter(text.lines().filter(is_wanted).map(String::from))
    };
    let folder = format!("/proc/{}", dev.pid());
    assert_eq!(
        lines(&format!("{folder}/status"), &["THP_enabled:"]),
        lines("/proc/self/status", &["THP_enabled:"])
    );
    // The heap is reserved in parts of 1 GiB. Mappings of a few MiB may ask for huge pages (hg):
    // the allocator's page map does so before any option can be set.
    let fields = lines(&format!("{folder}/smaps"), &["Size:", "VmFlags:"]);
    let kib = |size: &str| {
        size.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let large = Vec::from_iter(fields.chunks(2).filter(|own| kib(&own[0]) >= 256 << 10));
    assert!(!large.is_empty(), "no mapping is the heap: {fields:?}");
    assert!(!large.iter().any(|own| own[1].contains(" hg")), "{large:?}");
}

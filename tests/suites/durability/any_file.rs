//! A node is stopped cleanly and started with any one file missing, truncated or from an earlier
//! time. It serves no row but the acknowledged one, and with the file put back it serves all (I-1).
//!
//! `MNEME_FILE_FAULTS=all` tries every file with every fault; a number is the seed of two of them.

use std::fs;
use std::path::{Path, PathBuf};

use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, hashed, sgd, with_shards};
use mneme_tests::wait_until;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{Contents, contents, values};

const DIM: usize = 256;
const KEYS: u64 = 256;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Missing,
    Truncated,
    Earlier,
}

/// A node with a mutable table `t` of checkpoints and log, and a sealed table `s` of two versions.
struct Rig {
    fleet: Fleet,
    keys: Vec<u64>,
    /// The directory when `t` had had half of its pushes.
    earlier: Contents,
}

impl Rig {
    const PUSHES: u32 = 14;

    fn stopped() -> Self {
        let (mut fleet, keys) = (Fleet::start(&[]), Vec::from_iter(0..KEYS));
        let options = "--checkpoint-after 1MiB";
        fleet.add_ready(NodeSetup::with_mib(64).options(options));
        let client = fleet.client();
        let create =
            |name| Rows::create(&client, with_shards(2, hashed(name, DIM as u32, sgd(1.0))));
        let push = |rows: &Rows, value| rows.assign(&keys, &vec![value as f32; keys.len() * DIM]);
        let (mutable, sealed) = (create("t"), create("s"));
        // The reset makes the earlier record of `t` differ.
        push(&mutable, 99);
        push(&sealed, 1);
        fleet.ok("table seal s");
        fleet.stop(0);
        let mut earlier = contents(&fleet.path("n0"));
        fleet.start_again(0).line("ready");
        fleet.ok("table reset t");
        fleet.ok("export s s.npz");
        fleet.ok("import s s.npz --seal");
        for value in 1..=Self::PUSHES {
            push(&mutable, value);
            if value == Self::PUSHES / 2 {
                fleet.nodes[0].pause();
                let log = contents(&fleet.path("n0/wal")).into_iter();
                earlier.extend(log.map(|(name, bytes)| (Path::new("wal").join(name), bytes)));
                fleet.nodes[0].resume();
            }
        }
        fleet.stop(0);
        Self {
            fleet,
            keys,
            earlier,
        }
    }

    /// Starts the node, and answers whether it is ready or has refused to start.
    fn start(&mut self) -> bool {
        let node = self.fleet.start_again(0);
        wait_until(SOON, "a node that is ready or has ended", || {
            node.stdout().contains("ready") || node.ended().is_some()
        });
        node.ended().is_none()
    }

    /// Checks that no row is wrong, and answers whether all are served.
    fn serves_all(&self, case: &str) -> bool {
        let served = [("t", Self::PUSHES), ("s", 1)].map(|(table, value)| {
            let rows = values(&self.fleet, table, &self.keys);
            rows.inspect(|rows| assert!(rows.iter().all(|v| *v == value as f32), "{case}: {table}"))
                .inspect_err(|error| eprintln!("{case}: {error}"))
                .is_ok()
        });
        served == [true; 2]
    }

    fn try_fault(&mut self, file: &Path, fault: Fault) {
        let (path, case) = (
            self.fleet.path("n0").join(file),
            format!("{file:?} {fault:?}"),
        );
        // An earlier case may have let the node cut this segment off.
        let Ok(whole) = fs::read(&path) else { return };
        let faulty = match fault {
            Fault::Missing => None,
            Fault::Truncated => Some(whole[..whole.len() / 2].to_vec()),
            Fault::Earlier => self.earlier.get(file).cloned(),
        };
        match &faulty {
            Some(bytes) => fs::write(&path, bytes).expect("writable"),
            None => fs::remove_file(&path).expect("it is there"),
        }
        let mut served = false;
        if self.start() {
            served = self.serves_all(&case);
            // New tables write to the log meanwhile.
            let other = Rows::create(&self.fleet.client(), hashed("other", 1, sgd(1.0)));
            other.assign(&[1], &[1.0]);
            self.fleet.ok("table drop other");
            self.fleet.stop(0);
        }
        // Put the original back, unless the node has served all rows and written to this log file,
        // which makes the original outdated.
        if !(served && file.starts_with("wal") && fs::read(&path).ok() != faulty) {
            fs::write(&path, whole).expect("writable");
        }
        assert!(
            self.start() && self.serves_all(&case),
            "{case}: with the file back"
        );
        for _ in 0..2 {
            self.fleet.ok("table rollback s");
        }
        self.fleet.stop(0);
    }
}

#[test]
fn any_one_file_may_be_missing_truncated_or_old_for_one_start() {
    let mut rig = Rig::stopped();
    let mut cases: Vec<(PathBuf, Fault)> = Vec::new();
    for (file, bytes) in contents(&rig.fleet.path("n0")) {
        let differs = rig.earlier.get(&file).is_some_and(|old| *old != bytes);
        let faults = [Fault::Missing, Fault::Truncated].into_iter();
        let faults = faults.chain(differs.then_some(Fault::Earlier));
        cases.extend(faults.map(|fault| (file.clone(), fault)));
    }
    let wanted = std::env::var("MNEME_FILE_FAULTS").unwrap_or("0".into());
    if let Ok(seed) = wanted.parse() {
        cases.retain(|(file, _)| file.starts_with("tables") || file.starts_with("wal"));
        cases.shuffle(&mut StdRng::seed_from_u64(seed));
        cases.truncate(2);
    }
    for (file, fault) in cases {
        rig.try_fault(&file, fault);
    }
}

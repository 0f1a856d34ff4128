//! What many tables, many nodes and restarts cost a cluster of real processes.
//!
//! It drives the `mneme` binary in its own directory through the command line, so a copy placed
//! next to another release measures that release.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use mneme_benches::cores::start_server;
use mneme_tests::files::write_npy;
use mneme_tests::fleet::Fleet;
use mneme_tests::{Process, http, wait_until};

/// Tables that are created at once.
const CREATORS: usize = 4;

/// The command that creates a table.
const CREATE: &str = "table create --kind hashed --dtype f32 --dim 1 --deadline 120s";

/// The longest wait for a node.
const PATIENCE: Duration = Duration::from_mins(10);

/// How long to keep probing after an event: long enough for all nodes' leases to expire.
const AFTERMATH: Duration = Duration::from_secs(8);

/// Pause between two pushes of the probe.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Measures a cluster of one catalogue member and many nodes.
#[derive(Debug, Parser)]
enum Options {
    /// Makes empty tables, then kills and restarts a node while another one is pushed to.
    Tables {
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        #[arg(long, default_value_t = 2000)]
        tables: usize,
        /// More options of `table create`, such as "--shards 4096".
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        create: String,
    },
    /// Makes tables with two copies, loses a node for good, and waits for the repair.
    Repair {
        #[arg(long, default_value_t = 64)]
        nodes: usize,
        #[arg(long, default_value_t = 3000)]
        tables: usize,
    },
    /// Pulls 1024 rows of a small table by `quic`.
    Pulls {
        #[arg(long, default_value_t = 64)]
        nodes: usize,
    },
    /// Restarts a node that has sealed rows in a `dram:` pool.
    Reload {
        #[arg(long, default_value_t = 2048)]
        mib: usize,
    },
}

fn main() {
    println!("| what | measured |\n|---|---:|");
    match Options::parse() {
        Options::Tables {
            nodes,
            tables,
            create,
        } => many_tables(nodes, tables, &create),
        Options::Repair { nodes, tables } => repair(nodes, tables),
        Options::Pulls { nodes } => pulls(nodes),
        Options::Reload { mib } => reload(mib),
    }
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) {
    let start = Instant::now();
    work();
    println!("| {what} | {:.2} s |", start.elapsed().as_secs_f64());
}

fn create_tables(fleet: &Fleet, tables: usize, options: &str) {
    let creator = |first| {
        for table in (first..tables).step_by(CREATORS) {
            fleet.ok(&format!("{CREATE} t{table} {options}"));
        }
    };
    timed("create the tables", || {
        thread::scope(|scope| {
            for first in 0..CREATORS {
                scope.spawn(move || creator(first));
            }
        });
    });
}

fn many_tables(nodes: usize, tables: usize, options: &str) {
    let mut fleet = start_server(|| Fleet::start(&vec![256; nodes]));
    fleet.ok(&format!("{CREATE} probe --shards 1"));
    let victim = (0..nodes).find(|node| fleet.node(*node)["shards"] == 0);
    let victim = victim.expect("two nodes or more");
    let resident = || fleet.nodes.iter().map(Process::resident_bytes).sum::<u64>();
    let before = resident();
    create_tables(&fleet, tables, options);
    let each = resident().saturating_sub(before) / tables.max(1) as u64;
    println!("| an empty table, on all nodes | {} kB |", each / 1000);
    timed("`status`", || fleet.ok("status"));
    beside_pushes(&mut fleet, "death", |fleet| fleet.lose(victim));
    beside_pushes(&mut fleet, "restart", |fleet| {
        let node = start_server(|| fleet.restart(victim));
        timed("restart: until the node is ready", || {
            wait_until(PATIENCE, "a ready node", || node.stdout().contains("ready"));
        });
    });
}

fn repair(nodes: usize, tables: usize) {
    let mut fleet = start_server(|| Fleet::start(&vec![1024; nodes]));
    create_tables(&fleet, tables, "--expected-rows 1000 --replicas 2");
    fleet.ok("cluster set --repair-after 0s");
    let (copies, before) = (fleet.node(0)["shards"].clone(), work_of(&fleet.meta));
    timed(
        &format!("from the kill until all {copies} copies are back"),
        || {
            fleet.lose(0);
            fleet.ok("cluster wait");
            assert_eq!(fleet.node(0)["shards"], 0);
        },
    );
    let (maps, entries) = work_of(&fleet.meta);
    println!(
        "| maps fetched, log entries | {}, {} |",
        maps - before.0,
        entries - before.1
    );
}

/// The catalogue's number of `get_map` requests so far, and its Raft log index.
fn work_of(member: &Process) -> (f64, f64) {
    let metrics = member.metrics();
    let maps: Vec<_> = metrics
        .lines()
        .filter(|line| line.contains("get_map"))
        .collect();
    let maps = http::total(&maps.join("\n"), "mneme_catalogue_requests_total");
    (
        maps,
        http::total(&metrics, "mneme_catalogue_raft_log_index"),
    )
}

/// Runs `event` while pushing to a node that it should not affect, and prints the failures. Pulls
/// of mutable rows need the same lease as pushes, so they are not probed separately.
fn beside_pushes(fleet: &mut Fleet, name: &str, event: impl FnOnce(&mut Fleet)) {
    let (mneme, over, before) = (fleet.mneme(), AtomicBool::new(false), work_of(&fleet.meta));
    let push = [
        "push", "probe", "--mode", "add", "--keys", "1", "--values", "[[1]]",
    ];
    let probe = || {
        let (mut pushes, mut failed, mut without) = (0, 0, Duration::ZERO);
        let (began, mut busy) = (Instant::now(), Instant::now());
        while busy.elapsed() < AFTERMATH && began.elapsed() < PATIENCE {
            let start = Instant::now();
            let refused = mneme.run(&push).code != 0;
            thread::sleep(PROBE_PAUSE);
            pushes += 1;
            if refused {
                (failed, without) = (failed + 1, without + start.elapsed());
            }
            if refused || !over.load(Ordering::Relaxed) {
                busy = Instant::now();
            }
        }
        (pushes, failed, without.as_secs_f64())
    };
    let (pushes, failed, without) = thread::scope(|scope| {
        let probe = scope.spawn(probe);
        event(fleet);
        over.store(true, Ordering::Relaxed);
        probe.join().expect("the probe does not panic")
    });
    let (maps, entries) = work_of(&fleet.meta);
    println!("| {name}: failed pushes to another node | {failed} of {pushes}, {without:.1} s |");
    // Subtract the map that each push of the probe fetches.
    let maps = maps - before.0 - f64::from(pushes);
    println!(
        "| {name}: maps fetched, log entries | {maps}, {} |",
        entries - before.1
    );
}

/// Writes `rows.npy`, of 256 B a row.
fn write_rows(fleet: &Fleet, rows: usize) {
    write_npy(
        &fleet.path("rows.npy"),
        "|u1",
        &[rows, 256],
        &vec![1; rows * 256],
    );
}

fn pulls(nodes: usize) {
    const ROWS: usize = 100_000;
    let fleet = start_server(|| Fleet::start(&vec![1024; nodes]));
    write_rows(&fleet, ROWS);
    let keys: Vec<u8> = (0..ROWS as u64).flat_map(u64::to_le_bytes).collect();
    write_npy(&fleet.path("keys.npy"), "<u8", &[ROWS], &keys);
    fleet.ok("import t rows.npy --keys keys.npy --create --seal --deadline 60s");
    let measured = fleet.ok("bench pull t --path quic --seconds 3");
    println!("| p50 of a pull | {} us |", measured["p50_us"]);
}

fn reload(mib: usize) {
    let mut fleet = start_server(|| Fleet::start(&[2 * mib as u64 + 64]));
    write_rows(&fleet, mib << 12);
    fleet.ok("import t rows.npy --create --seal");
    for catalogue in ["with", "with", "with", "without"] {
        if catalogue == "without" {
            fleet.meta.kill();
        }
        let node = start_server(|| fleet.restart(0));
        timed(
            &format!("until sealed rows are served, {catalogue} a catalogue"),
            || {
                wait_until(PATIENCE, "rows", || {
                    http::total(&node.metrics(), "mneme_table_rows") > 0.0
                });
            },
        );
    }
}

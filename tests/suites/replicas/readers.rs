//! Many threads of one client, whose pulls share frames, beside faults and changes of their tables.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};

use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientError, CreateOptions, Level, LoadAt, LoadRows, PathChoice, PullOptions, TablePull,
};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Optimizer;
use mneme_tests::files::f32_bytes;
use mneme_tests::limits::{SOON, pace};
use mneme_tests::rows::{dense, with_shards};
use mneme_tests::{connect_with, wait_until};

use super::{heal, revive, rounds, three_nodes};

const THREADS: usize = 64;
/// The calls of a thread between two pauses.
const BURST: usize = 4;
const KEYS: u64 = 256;
const NAMES: [&str; 4] = ["published", "constant", "revoked", "dropped"];

/// A row holds the number of its table, its key and its version.
type Row = [f32; 3];

/// What the readers of a table may see.
#[derive(Default)]
struct Allowed {
    /// The latest version whose publish has begun.
    version: AtomicU32,
    /// Whether its revocation or drop has begun, and whether that has returned.
    may_refuse: AtomicBool,
    must_refuse: AtomicBool,
    refusals: AtomicU32,
}

#[derive(Default)]
struct Shared {
    tables: [Allowed; NAMES.len()],
    /// The number of bursts that each thread has ended.
    bursts: Vec<AtomicU32>,
    is_over: AtomicBool,
}

/// Ends the readers, even after a panic.
struct End<'a>(&'a Shared);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

impl Shared {
    fn publish(&self, at: usize, table: &Table) {
        let version = self.tables[at].version.fetch_add(1, SeqCst) + 1;
        let rows = (0..KEYS).flat_map(|key| [at as f32, key as f32, version as f32]);
        let mut loader = table.load(LoadRows::Dense, None).unwrap();
        (loader.put(LoadAt::Row(0), &f32_bytes(&Vec::from_iter(rows)))).unwrap();
        loader.publish().unwrap();
    }

    /// Pulls random keys from one table, or from several in a random order, and checks the results.
    fn call(&self, client: &Client, tables: &[Table]) {
        let first = rand::random_range(0..tables.len());
        let asked = (first..first + rand::random_range(1..=tables.len())).map(|at| {
            let count = [1, rand::random_range(2..12)][rand::random_range(0..2)];
            let keys = Vec::from_iter((0..count).map(|_| rand::random_range(0..KEYS)));
            let at = at % tables.len();
            let must_refuse = self.tables[at].must_refuse.load(SeqCst);
            (at, keys, vec![[f32::NAN; 3]; count], must_refuse)
        });
        let mut asked: Vec<(_, _, Vec<Row>, _)> = asked.collect();
        let results = if let [(at, keys, rows, _)] = &mut asked[..] {
            vec![tables[*at].pull_f32(keys, rows.as_flattened_mut(), &PullOptions::default())]
        } else {
            let pulls = (asked.iter_mut()).map(|(at, keys, rows, _)| {
                TablePull::f32(&tables[*at], &*keys, rows.as_flattened_mut())
            });
            client.pull_many(pulls.collect())
        };
        for ((at, keys, rows, must_refuse), result) in asked.into_iter().zip(results) {
            let (allowed, name) = (&self.tables[at], NAMES[at]);
            match result {
                Ok(_) => {
                    let version = rows[0][2];
                    let right = keys.iter().map(|key| [at as f32, *key as f32, version]);
                    assert_eq!(rows, Vec::from_iter(right), "{name}");
                    assert!((1..=allowed.version.load(SeqCst)).contains(&(version as u32)));
                    assert!(!must_refuse, "{name} is still served");
                }
                Err(ClientError::Refused(
                    Refusal::NotPermitted { .. } | Refusal::UnknownTable { .. },
                )) if allowed.may_refuse.load(SeqCst) => _ = allowed.refusals.fetch_add(1, SeqCst),
                Err(error) => panic!("{name}: {error:?}"),
            }
        }
    }

    /// Waits until each thread has begun and ended a burst.
    fn let_all_read(&self) {
        let wanted = Vec::from_iter(self.bursts.iter().map(|own| own.load(SeqCst) + 2));
        for (bursts, wanted) in self.bursts.iter().zip(wanted) {
            wait_until(SOON, "a burst of each thread", || {
                assert!(!self.is_over.load(SeqCst), "a reader has failed");
                bursts.load(SeqCst) >= wanted
            });
        }
    }
}

/// I-5, I-8, I-13: each table of a call has right rows of one version. A table with two copies
/// fails only after its revocation or drop.
#[test]
fn sixty_four_threads_read_right_rows_through_faults_and_changes() {
    let mut fleet = three_nodes();
    let (admin, mut shared) = (fleet.client(), Shared::default());
    shared.bursts.resize_with(THREADS, AtomicU32::default);
    let owned = NAMES.map(|name| {
        let spec = with_shards(8, dense(name, KEYS, 3, Optimizer::None));
        let options = CreateOptions::default().replicas(2).to_load(true);
        let table = admin.create_table_with(spec, options).unwrap();
        admin.grant(name, "ann", Some(Level::Read)).unwrap();
        table
    });
    (0..NAMES.len()).for_each(|at| shared.publish(at, &owned[at]));
    let client = connect_with(&fleet.principal("ann"), |config| {
        (config.path, config.deadline) = (PathChoice::Tcp, SOON);
    });
    let tables = NAMES.map(|name| client.table(name).unwrap());
    let [.., revoked, dropped] = &shared.tables;
    std::thread::scope(|scope| {
        let _end = End(&shared);
        for bursts in &shared.bursts {
            scope.spawn(|| {
                let _end = End(&shared);
                while !shared.is_over.load(SeqCst) {
                    (0..BURST).for_each(|_| shared.call(&client, &tables));
                    bursts.fetch_add(1, SeqCst);
                    pace();
                }
            });
        }
        for round in 0..rounds(1) {
            let [frozen, killed] = [round % 3, (round + 1) % 3];
            heal(&fleet);
            shared.let_all_read();
            shared.publish(0, &owned[0]);
            fleet.nodes[frozen].pause();
            shared.let_all_read();
            fleet.nodes[frozen].resume();
            shared.publish(0, &owned[0]);
            fleet.nodes[killed].kill();
            shared.let_all_read();
            revive(&mut fleet, killed);
        }
        revoked.may_refuse.store(true, SeqCst);
        admin.grant("revoked", "ann", None).unwrap();
        revoked.must_refuse.store(true, SeqCst);
        dropped.may_refuse.store(true, SeqCst);
        admin.drop_table("dropped").unwrap();
        shared.let_all_read();
        wait_until(SOON, "refusals of both tables", || {
            revoked
                .refusals
                .load(SeqCst)
                .min(dropped.refusals.load(SeqCst))
                > 0
        });
    });
}

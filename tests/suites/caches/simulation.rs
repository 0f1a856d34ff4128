//! Clients put, get and delete a few names in a small cache, under eviction, restarts, and lost and
//! late messages. `MNEME_CACHE_SEEDS` is the number of histories, and `MNEME_CACHE_SEED` runs one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use mneme_client::cache_protocol::{Fault, Find, Forget, Get, Operation, Put, Task, Touch, run};
use mneme_proto::cache::CacheUsage;
use mneme_tests::limits::{env_number, short_or_soak};

use super::world::{GEOMETRY, INLINE, Map, Mistake, World};

const NAMES: usize = 48;
const CLIENTS: usize = 5;
const CALLS: usize = 30;
const SEEDS: u64 = 200;

type Outcome = Result<Option<u64>, Fault>;

/// What the clients have done and seen.
#[derive(Default)]
struct History {
    /// The name and the bytes of every put that was begun. Puts of one name differ.
    puts: RefCell<Vec<(u8, Vec<u8>)>>,
    /// The indexes of the puts that have returned, and of those that were deleted afterwards.
    returned: RefCell<BTreeSet<usize>>,
    deleted: RefCell<BTreeSet<usize>>,
    hits: Cell<u64>,
    wrong: RefCell<Option<String>>,
}

struct Client {
    world: Rc<World>,
    history: Rc<History>,
    map: Map,
}

impl Client {
    fn new(world: &Rc<World>, history: &Rc<History>) -> Self {
        Self {
            world: Rc::clone(world),
            history: Rc::clone(history),
            map: Map::fetch(world),
        }
    }

    async fn call<T: Operation>(
        &mut self,
        names: &[u8],
        works: impl Iterator<Item = T>,
    ) -> Vec<Outcome> {
        let task = |(name, work): (&u8, T)| Task {
            digest: [*name; 32],
            at: self.map.place(&[*name; 32]),
            work,
            outcome: Ok(None),
        };
        let mut tasks = Vec::from_iter(names.iter().zip(works).map(task));
        run(&self.map, tasks.iter_mut().collect()).await;
        if tasks.iter().any(|task| task.outcome == Err(Fault::Stale)) {
            self.map = Map::fetch(&self.world);
        }
        tasks.into_iter().map(|task| task.outcome).collect()
    }

    async fn put(&mut self, names: &[u8]) -> Vec<Outcome> {
        let (world, first) = (&self.world, self.history.puts.borrow().len() as u64);
        let value = |name: &u8| {
            let length = world.below(GEOMETRY.value_bytes_max() as usize + 1);
            let bytes = Vec::from_iter((0..length).map(|_| world.below(256) as u8));
            self.history.puts.borrow_mut().push((*name, bytes.clone()));
            bytes
        };
        let values = Vec::from_iter(names.iter().map(value));
        let halves = values.iter().map(|v| v.split_at(world.below(v.len() + 1)));
        let buffers = Vec::from_iter(halves.map(<[&[u8]; 2]>::from));
        let puts = (first..)
            .zip(&buffers)
            .map(|(id, value)| Put::new(id, value));
        let outcomes = self.call(names, puts).await;
        (self.history.returned.borrow_mut()).extend((first as usize..).take(names.len()));
        outcomes
    }

    async fn delete(&mut self, names: &[u8]) -> Vec<Outcome> {
        let before = self.history.returned.borrow().clone();
        let outcomes = self.call(names, names.iter().map(|_| Forget)).await;
        let puts = self.history.puts.borrow();
        for (name, _) in names.iter().zip(&outcomes).filter(|own| own.1.is_ok()) {
            let own = before.iter().filter(|put| puts[**put].0 == *name);
            self.history.deleted.borrow_mut().extend(own);
        }
        outcomes
    }

    async fn put_zeros(&mut self, names: &[u8], length: usize) {
        let value = vec![0; length];
        let buffers = [&value[..]];
        let puts = names.iter().map(|name| Put::new((*name).into(), &buffers));
        assert!(self.call(names, puts).await.iter().all(Result::is_ok));
    }

    async fn get(&mut self, names: &[u8]) -> Vec<Outcome> {
        let room = GEOMETRY.value_bytes_max() as usize;
        let mut values = vec![vec![0; room]; names.len()];
        let cuts = values.iter_mut();
        let halves = cuts.map(|value| value.split_at_mut(self.world.below(room + 1)));
        let mut buffers = Vec::from_iter(halves.map(<[&mut [u8]; 2]>::from));
        let deleted = self.history.deleted.borrow().clone();
        let outcomes = self.call(names, buffers.iter_mut().map(|b| Get(b))).await;
        for ((name, value), outcome) in names.iter().zip(&values).zip(&outcomes) {
            let Ok(Some(length)) = outcome else { continue };
            let got = (*name, value[..*length as usize].to_vec());
            self.history.hits.set(self.history.hits.get() + 1);
            let puts = self.history.puts.borrow();
            if !(0..puts.len()).any(|put| puts[put] == got && !deleted.contains(&put)) {
                let line =
                    format!("a get returned {got:?}, which no put has stored since a delete");
                self.history.wrong.replace(Some(line));
            }
        }
        outcomes
    }

    async fn work(mut self) {
        for _ in 0..CALLS {
            let names = (0..=self.world.below(3)).map(|_| self.world.below(NAMES) as u8);
            let names = Vec::from_iter(names);
            let outcomes = match self.world.below(11) {
                0..4 => self.put(&names).await,
                4..8 => self.get(&names).await,
                8 => self.call(&names, names.iter().map(|_| Find(None))).await,
                9 => self.call(&names, names.iter().map(|_| Touch)).await,
                _ => self.delete(&names).await,
            };
            if let Some(Err(Fault::Refused(why))) = outcomes.into_iter().find(Result::is_err) {
                self.history.wrong.replace(Some(why.to_string()));
            }
        }
    }

    /// Once the faults have ended, no name is stuck and no piece is lost.
    async fn recover(mut self) {
        for name in 0..NAMES as u8 {
            // This finds a damaged copy, which would keep the put from storing anything.
            self.get(&[name]).await;
            let (put, got) = (self.put(&[name]).await, self.get(&[name]).await);
            if !matches!((&put[0], &got[0]), (Ok(Some(_)), Ok(Some(_)))) {
                let line = format!("without faults, name {name} ends in {put:?} and {got:?}");
                self.history.wrong.replace(Some(line));
            }
        }
    }
}

/// The hits of a history with faults, or the rule that it has broken.
fn simulate(seed: u64, mistake: Option<Mistake>, usage: &mut CacheUsage) -> Result<u64, String> {
    let world = World::new(seed, seed % 4 > 1, mistake);
    let history = Rc::<History>::default();
    for _ in 0..CLIENTS {
        world.spawn(Client::new(&world, &history).work());
    }
    world.run();
    let hits = history.hits.get();
    world.count(usage);
    world.heal();
    world.spawn(Client::new(&world, &history).recover());
    world.run();
    history.wrong.take().map_or(Ok(hits), Err)
}

/// I-14: a get returns all bytes of one put of its name, or a miss.
#[test]
fn a_get_never_returns_the_bytes_of_another_name() {
    let all = 0..env_number::<u64>("MNEME_CACHE_SEEDS").unwrap_or(short_or_soak(SEEDS / 2, SEEDS));
    let seeds = env_number::<u64>("MNEME_CACHE_SEED").map_or(all, |seed| seed..seed + 1);
    let (count, mut hits, mut usage) = (seeds.end - seeds.start, 0, CacheUsage::default());
    for seed in seeds {
        let own = simulate(seed, None, &mut usage);
        hits += own.unwrap_or_else(|why| panic!("MNEME_CACHE_SEED={seed}: {why}"));
    }
    println!("{count} seeds: {hits} hits, {usage:?}");
    assert!(count == 1 || (hits > 10 * count && usage.evictions > count));
    assert!(count == 1 || (usage.disk_hits > count / 4 && usage.disk_errors > 0));
}

#[test]
fn each_planted_mistake_is_found() {
    use Mistake::{AnyRegion, LateFillWrites, NoChecksum, NoConfirm, SameGeneration};
    for mistake in [
        NoConfirm,
        AnyRegion,
        LateFillWrites,
        SameGeneration,
        NoChecksum,
    ] {
        let is_wrong = |why: String| why.contains("no put has stored");
        let run = |seed| simulate(seed, Some(mistake), &mut CacheUsage::default());
        let found = (0..2 * SEEDS).find(|seed| run(*seed).is_err_and(is_wrong));
        assert!(found.is_some(), "{mistake:?} is not found");
    }
}

/// Runs one client without faults.
fn alone<F: Future<Output = ()> + 'static>(seed: u64, work: impl FnOnce(Client) -> F) {
    let world = World::new(seed, false, None);
    world.has_faults.set(false);
    world.spawn(work(Client::new(&world, &Rc::default())));
    world.run();
}

#[test]
fn a_small_value_takes_one_round_trip() {
    for (length, round_trips) in [(INLINE, 1), (INLINE + 1, 3)] {
        alone(0, move |mut client| async move {
            client.put_zeros(&[0], length).await;
            client.world.round_trips.set(0);
            let mut value = [1; 2 * INLINE];
            let mut buffers = <[&mut [u8]; 2]>::from(value.split_at_mut(1));
            let got = client.call(&[0], [Get(&mut buffers)].into_iter()).await;
            assert_eq!(got, [Ok(Some(length as u64))]);
            assert_eq!(value.iter().position(|byte| *byte == 1), Some(length));
            assert_eq!(client.world.round_trips.get(), round_trips);
        });
    }
}

/// The put takes several batches, whose frames overtake each other. All names are of one shard.
#[test]
fn the_last_names_of_a_call_are_evicted_first() {
    for seed in 0..16 {
        alone(seed, move |mut client| async move {
            let names = Vec::from_iter((0..80).step_by(2));
            let (prompt, others) = names.split_at(32);
            client.put_zeros(&prompt[..29], 1).await;
            if seed < 8 {
                client.put_zeros(prompt, 1).await;
            } else {
                client.put_zeros(&prompt[29..], 1).await;
                client.call(prompt, prompt.iter().map(|_| Touch)).await;
            }
            let evicted = 1 + seed as usize % 8;
            client.put_zeros(&others[..evicted], 1).await;
            let found = client.call(prompt, prompt.iter().map(|_| Find(None))).await;
            let usable = found.iter().position(|outcome| *outcome == Ok(None));
            assert_eq!(usable, Some(32 - evicted), "seed {seed}");
        });
    }
}

#[test]
fn a_put_that_ends_early_has_stored_its_first_names() {
    alone(0, |mut client| async move {
        let names = Vec::from_iter((0..32).step_by(2));
        let puts = names.iter().map(|name| Put::new((*name).into(), &[&[0]]));
        client.world.silent_after.set(1);
        let stored = client.call(&names, puts).await;
        assert_eq!(stored[0], Ok(Some(1)));
        assert_eq!(stored[15], Err(Fault::Silent));
    });
}

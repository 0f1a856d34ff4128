//! Unpublished loads and seals: which are in progress, which block pushes to their table, and which
//! have been idle for too long.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_memory::{SealError, SealedBuilder};
use mneme_net::{FairPermit, FairSemaphore, Party, Principal, Role};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::{TENANT_DEFAULT, TENANT_PREFIX};

use crate::clock::now_ms;
use crate::limits::{LOAD_IDLE, LOADS_MAX, SEAL_IDLE};
use crate::shard::rows::Capacity;

/// A load that takes rows. Its shards are filled in parallel.
#[derive(Debug)]
pub(crate) struct OpenLoad {
    row_bytes: u32,
    used_ms: AtomicU64,
    shards: BTreeMap<ShardIndex, Mutex<Option<SealedBuilder>>>,
    permit: Arc<FairPermit>,
    /// The tenant quota reserved for this load. Quota for string ids is reserved as they arrive.
    pub(crate) claimed: tokio::sync::Mutex<Capacity>,
    /// Each shard's part of the claimed id bytes. A frame holds the lock until its ids are stored,
    /// so that a concurrent repeat of the frame finds them.
    pub(crate) claimed_id_bytes: BTreeMap<ShardIndex, tokio::sync::Mutex<u64>>,
    /// The refusal with which the node aborted this load, if any. The load then has no shards.
    refusal: Option<Refusal>,
}

/// The table and the generation that is loaded or sealed.
pub(crate) type LoadKey = (TableId, TableGeneration);

/// The loads of a node, and the seals that wait to be published.
#[derive(Debug)]
pub(crate) struct OpenLoads {
    /// Limits the concurrent loads and shares them fairly among tenants and principals (I-13).
    permits: FairSemaphore,
    open: Mutex<BTreeMap<LoadKey, Arc<OpenLoad>>>,
    /// The seals that block pushes until they are published or aborted, each with the time since
    /// which it has been idle, or `None` while its rows are copied. A finished load blocks nothing
    /// and so has no timeout.
    seals: Mutex<BTreeMap<LoadKey, Option<u64>>>,
    /// Loads that are being finished, and whether their loader aborted them meanwhile.
    finishing: Mutex<BTreeMap<LoadKey, bool>>,
}

impl OpenLoad {
    pub(crate) fn new(
        row_bytes: u32,
        shards: BTreeMap<ShardIndex, Mutex<Option<SealedBuilder>>>,
        permit: Arc<FairPermit>,
    ) -> Self {
        Self {
            row_bytes,
            used_ms: now_ms().into(),
            claimed_id_bytes: shards.keys().map(|at| (*at, 0.into())).collect(),
            shards,
            permit,
            claimed: Capacity::default().into(),
            refusal: None,
        }
    }

    pub(crate) const fn row_bytes(&self) -> u32 {
        self.row_bytes
    }

    /// Calls `fill` with the locked builder of one shard.
    ///
    /// # Errors
    /// [`Refusal::NotServed`] if the shard was not named when the load began, or has been taken.
    pub(crate) fn fill<T>(
        &self,
        shard: ShardIndex,
        fill: impl FnOnce(&mut SealedBuilder) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let builder = self.shards.get(&shard);
        let filled = builder.and_then(|builder| lock(builder).as_mut().map(fill));
        filled.unwrap_or(Err(Refusal::NotServed { shard }))
    }

    /// Checks that every row has arrived.
    pub(crate) fn check_complete(&self) -> Result<(), SealError> {
        let mut shards = self.shards.values().map(lock);
        shards.try_for_each(|builder| builder.iter().try_for_each(SealedBuilder::check_complete))
    }

    /// Moves the builders out of the load, which a duplicate (hedged) frame may still reference.
    pub(crate) fn take_shards(self: Arc<Self>) -> Vec<(ShardIndex, SealedBuilder)> {
        let shards = self.shards.iter();
        shards
            .filter_map(|(shard, builder)| Some((*shard, lock(builder).take()?)))
            .collect()
    }
}

impl Default for OpenLoads {
    fn default() -> Self {
        Self {
            permits: FairSemaphore::new(LOADS_MAX, 0),
            open: Mutex::default(),
            seals: Mutex::default(),
            finishing: Mutex::default(),
        }
    }
}

impl OpenLoads {
    /// A permit for a load of `loader` into a table of `tenant`. A load that begins anew keeps it.
    ///
    /// # Errors
    /// [`Refusal::Limit`] if the node is at its limit of concurrent loads.
    pub(crate) fn permit(
        &self,
        key: LoadKey,
        loader: &Principal,
        tenant: &str,
    ) -> Result<Arc<FairPermit>, Refusal> {
        if let Some(load) = lock(&self.open).get(&key) {
            return Ok(Arc::clone(&load.permit));
        }
        let mut parties = vec![Party::Principal(loader.clone())];
        // Principals of the tenant `default` are unrelated, so each gets its own share.
        if tenant != TENANT_DEFAULT {
            let role = Role::Client;
            let name = format!("{TENANT_PREFIX}{tenant}");
            parties.push(Party::Principal(Principal { role, name }));
        }
        let permit = self.permits.try_take(parties);
        permit.map(Arc::new).ok_or_else(|| Refusal::Limit {
            what: "loads under way on the node".into(),
            asked: 1,
            used: self.permits.taken() as u64,
            limit: LOADS_MAX as u64,
        })
    }

    pub(crate) fn insert(&self, key: LoadKey, load: OpenLoad) {
        lock(&self.open).insert(key, Arc::new(load));
    }

    /// Looks up an open load and resets its idle time.
    ///
    /// # Errors
    /// [`Refusal::Conflict`] if the load is unknown; the refusal that has ended it.
    pub(crate) fn get(&self, key: LoadKey) -> Result<Arc<OpenLoad>, Refusal> {
        let load = lock(&self.open).get(&key).cloned();
        let load = load.ok_or_else(|| unknown(key))?;
        load.used_ms.store(now_ms(), Ordering::Relaxed);
        load.refusal.clone().map_or(Ok(load), Err)
    }

    /// Aborts a load and frees its memory. Frames still in flight get the same `refusal`, because
    /// the client reports whichever answer arrives first.
    pub(crate) fn refuse(&self, key: LoadKey, refusal: Refusal) {
        if let Some(load) = lock(&self.open).get_mut(&key) {
            let mut ended =
                OpenLoad::new(load.row_bytes, BTreeMap::new(), Arc::clone(&load.permit));
            ended.refusal = Some(refusal);
            *load = Arc::new(ended);
        }
    }

    /// Removes an open load. It counts as being finished until the returned guard is dropped.
    ///
    /// # Errors
    /// [`Refusal::Conflict`] if the load is unknown.
    pub(crate) fn finish(&self, key: LoadKey) -> Result<(Arc<OpenLoad>, Finishing<'_>), Refusal> {
        // Held until the load is in the other list, so that `give_up` finds it in one of them.
        let mut open = lock(&self.open);
        let load = open.remove(&key).filter(|load| load.refusal.is_none());
        let load = load.ok_or_else(|| unknown(key))?;
        lock(&self.finishing).insert(key, false);
        Ok((load, Finishing { loads: self, key }))
    }

    /// Whether a load was aborted while it was being finished.
    pub(crate) fn was_given_up(&self, key: LoadKey) -> bool {
        lock(&self.finishing).get(&key) == Some(&true)
    }

    /// Forgets a load, also one that is being finished.
    pub(crate) fn give_up(&self, key: LoadKey) {
        lock(&self.open).remove(&key);
        if let Some(given_up) = lock(&self.finishing).get_mut(&key) {
            *given_up = true;
        }
    }

    /// Begins a seal. Its rows count as being copied until the returned guard is dropped.
    pub(crate) fn copying(&self, key: LoadKey) -> Copying<'_> {
        lock(&self.seals).insert(key, None);
        Copying { loads: self, key }
    }

    /// Starts the idle time of a seal, unless the seal is known already.
    pub(crate) fn time_seal(&self, key: LoadKey, now_ms: u64) {
        lock(&self.seals).entry(key).or_insert(Some(now_ms));
    }

    /// Resets the idle time of a copied seal whose client is still waiting for other nodes. Returns
    /// whether there is such a seal.
    pub(crate) fn renew_seal(&self, key: LoadKey, now_ms: u64) -> bool {
        let mut seals = lock(&self.seals);
        if let Some(Some(since)) = seals.get_mut(&key) {
            *since = now_ms;
        }
        seals.contains_key(&key)
    }

    /// Forgets a seal. Returns whether it was blocking pushes.
    pub(crate) fn end_seal(&self, key: LoadKey) -> bool {
        lock(&self.seals).remove(&key).is_some()
    }

    /// Forgets all loads and seals of a table.
    pub(crate) fn forget_table(&self, table: TableId) {
        self.keep(table, |_| false);
    }

    /// Forgets a table's loads and seals whose generations are not `wanted`.
    pub(crate) fn keep(&self, table: TableId, wanted: impl Fn(TableGeneration) -> bool) {
        let unwanted = |(of, generation): &LoadKey| *of == table && !wanted(*generation);
        lock(&self.open).retain(|key, _| !unwanted(key));
        lock(&self.seals).retain(|key, _| !unwanted(key));
    }

    /// The tables of which a version is being loaded or sealed.
    pub(crate) fn tables(&self) -> Vec<TableId> {
        let mut tables = Vec::from_iter(lock(&self.open).keys().map(|key| key.0));
        tables.extend(lock(&self.seals).keys().map(|key| key.0));
        tables.extend(lock(&self.finishing).keys().map(|key| key.0));
        tables
    }

    /// The loads and the unpublished seals that have exceeded their idle timeouts.
    pub(crate) fn idle(&self, now_ms: u64) -> Vec<LoadKey> {
        let old =
            |since: u64, idle: Duration| now_ms.saturating_sub(since) > idle.as_millis() as u64;
        let open = lock(&self.open);
        let open = open
            .iter()
            .filter(|(_, load)| old(load.used_ms.load(Ordering::Relaxed), LOAD_IDLE));
        let open: Vec<LoadKey> = open.map(|(key, _)| *key).collect();
        let seals = lock(&self.seals);
        let seals = seals
            .iter()
            .filter(|(_, waits)| waits.is_some_and(|since| old(since, SEAL_IDLE)))
            .map(|(key, _)| *key);
        open.into_iter().chain(seals).collect()
    }
}

/// A load that is being finished.
pub(crate) struct Finishing<'a> {
    loads: &'a OpenLoads,
    key: LoadKey,
}

impl Drop for Finishing<'_> {
    fn drop(&mut self) {
        lock(&self.loads.finishing).remove(&self.key);
    }
}

/// Marks a seal's rows as being copied. Dropping it starts the seal's idle time, even if the
/// request was cancelled in the middle of the copy.
pub(crate) struct Copying<'a> {
    loads: &'a OpenLoads,
    key: LoadKey,
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        if let Some(waits) = lock(&self.loads.seals).get_mut(&self.key) {
            *waits = Some(now_ms());
        }
    }
}

/// The refusal of a request for the load of `generation`.
pub(super) fn conflict(generation: TableGeneration, why: &str) -> Refusal {
    Refusal::conflict(format!("the load of generation {generation}"), why)
}

fn unknown((_, generation): LoadKey) -> Refusal {
    let why = "this node does not know it (it restarted, or the load was idle): load again";
    conflict(generation, why)
}

#[cfg(test)]
mod tests {
    use mneme_memory::{Pool, PoolSpec, SealedSpec};
    use mneme_proto::ids::ShardId;

    use super::*;
    use crate::testing::principal;

    #[test]
    fn a_repeated_frame_does_not_keep_a_load_from_finishing() {
        let table = TableId(1);
        let shard = ShardIndex(0);
        let spec = SealedSpec {
            cluster: 1.into(),
            shard: ShardId { table, shard },
            region: 3.into(),
            generation: 3.into(),
            row_bytes: 4,
            rows: 1,
            keyed: true,
            seed: 5,
            planes: Vec::new(),
        };
        let pool = Pool::open(PoolSpec::dram(8 << 20)).unwrap();
        let builder = Mutex::new(SealedBuilder::new(&pool, &spec).ok());
        let permit = OpenLoads::default().permits.try_take(Vec::new()).unwrap();
        let load = Arc::new(OpenLoad::new(4, [(shard, builder)].into(), permit.into()));
        let put = |builder: &mut SealedBuilder| {
            builder.put(0, &[7_u64][..], &[1; 4]).unwrap();
            Ok(())
        };
        let repeated = Arc::clone(&load);
        assert!(load.check_complete().is_err());
        load.fill(shard, put).unwrap();
        load.check_complete().unwrap();
        assert_eq!(load.take_shards().len(), 1);
        assert_eq!(repeated.fill(shard, put), Err(Refusal::NotServed { shard }));
    }

    /// An abort that found the load in neither list would be lost, and the rows would stay.
    #[test]
    fn a_load_is_open_until_it_counts_as_finishing() {
        let loads = OpenLoads::default();
        let key = (TableId(1), TableGeneration(2));
        let permit = loads.permits.try_take(Vec::new()).unwrap();
        loads.insert(key, OpenLoad::new(4, BTreeMap::new(), permit.into()));
        std::thread::scope(|scope| {
            let _not_yet_finishing = lock(&loads.finishing);
            scope.spawn(|| drop(loads.finish(key)));
            while let Ok(is_open) = loads.open.try_lock().map(|open| open.contains_key(&key)) {
                assert!(is_open);
                std::thread::yield_now();
            }
            assert!(loads.open.try_lock().is_err());
        });
    }

    /// A seal blocks pushes, so a seal that nobody publishes is aborted soon. It is never aborted
    /// while its rows are being copied, however long that takes.
    #[test]
    fn a_seal_is_idle_only_from_the_end_of_its_copy() {
        let loads = OpenLoads::default();
        let key = (TableId(1), TableGeneration(2));
        let copying = loads.copying(key);
        let later = now_ms() + 10 * LOAD_IDLE.as_millis() as u64;
        assert_eq!(loads.idle(later), []);
        drop(copying);
        assert_eq!(loads.idle(now_ms()), []);
        assert_eq!(loads.idle(later), [key]);
        loads.renew_seal(key, later);
        assert_eq!(loads.idle(later), []);
    }

    /// I-13: one loader that begins load after load leaves room for others.
    #[test]
    fn a_loader_cannot_keep_others_out() {
        let loads = OpenLoads::default();
        let [ann, bob] = ["ann", "bob"].map(principal);
        let key = |table| (TableId(table), TableGeneration(1));
        let begin = |table, loader| {
            let permit = loads.permit(key(table), loader, TENANT_DEFAULT)?;
            loads.insert(key(table), OpenLoad::new(4, BTreeMap::new(), permit));
            Ok::<_, Refusal>(())
        };
        let begun = (0..)
            .take_while(|table| begin(*table, &ann).is_ok())
            .count() as u64;
        assert!(begun > LOADS_MAX as u64 / 2, "one alone has most: {begun}");
        begin(begun, &bob).expect("another loader has room");
        begin(0, &ann).expect("a load may begin anew");
        (0..begun / 2).for_each(|table| loads.forget_table(TableId(table)));
        begin(begun + 1, &ann).expect("places that were given back");
    }
}

//! A mutable shard on this node: its *core* (the replica state machine) behind a lock, and readers.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use mneme_memory::{MutableReader, MutableWriter};
use mneme_proto::ids::{Epoch, Generation, ShardIndex};
use tokio::sync::Notify;

use crate::caches::Directory;
use crate::caches::files::ShardFile;
use crate::contention::lock;
use crate::limits::ROWS_PER_COPY;
use crate::log::{LogError, Primary};
use crate::shard::Shard;
use crate::shard::rules::TableRules;
use crate::shard::walk::{StoredRow, visit_batch};
use crate::shard::work::Work;

/// One mutable shard: lock-free reads, and pushes one at a time.
#[derive(Debug)]
pub struct MutableShard {
    /// The epoch in which the shard's rows were created. The core may have moved on to a later one.
    pub began: Epoch,
    /// Reads rows without taking the core's lock.
    pub reader: MutableReader,
    /// The generation of the shard's region.
    pub generation: Generation,
    /// Held shortly, never across an await.
    core: Arc<Mutex<Primary>>,
    /// Whether the data directory records that the shard accepts pushes.
    touched: AtomicBool,
    signals: Arc<Signals>,
    /// The values in this region, if the table is a cache and the shard has had a request.
    directory: Mutex<Option<Box<Directory>>>,
    /// Likewise the file for its cold values, if the cache has a disk.
    pub(crate) cache_file: OnceLock<Arc<ShardFile>>,
}

/// Connects the requests that wait for a core with the tasks that send its entries to backups.
#[derive(Debug, Default)]
struct Signals {
    /// The core's `is_serving`, for reads that do not lock it.
    is_serving: AtomicBool,
    /// The core's `current_until_ms`, likewise.
    current_until_ms: AtomicU64,
    /// Notified when the core has committed entries, heard from a backup or changed its role.
    changed: Notify,
    /// The number of requests that wait for the core.
    waiting: AtomicUsize,
    /// Wakes the task that sends to each backup.
    senders: Mutex<Vec<Arc<Notify>>>,
    /// Wakes the tasks that have dead backups removed.
    removers: Mutex<Vec<Arc<Notify>>>,
}

/// Counts a request as waiting for a shard, until it is dropped. A primary has a silent backup
/// removed sooner while a request waits.
#[derive(Debug)]
pub(crate) struct Awaited<'a>(&'a Signals);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MutableShard {
    /// Wraps a shard's core.
    #[must_use]
    pub fn new(core: Shard<MutableWriter>, began: Epoch, generation: Generation) -> Self {
        Self {
            began,
            reader: core.rows().reader(),
            generation,
            core: Arc::new(Mutex::new(Primary::new(core))),
            touched: AtomicBool::new(false),
            directory: Mutex::default(),
            cache_file: OnceLock::new(),
            signals: Arc::new(Signals {
                is_serving: true.into(),
                ..Signals::default()
            }),
        }
    }

    /// The same rows as the copy that was created in the epoch `began`.
    pub fn renamed(self: Arc<Self>, began: Epoch) -> Arc<Self> {
        if began == self.began {
            return self;
        }
        let reader = self.core().rows().reader();
        Arc::new(self.with_same_core(began, reader, self.generation))
    }

    /// A shard that shares this one's core, and so its log and its sessions.
    fn with_same_core(&self, began: Epoch, reader: MutableReader, generation: Generation) -> Self {
        Self {
            began,
            reader,
            generation,
            core: Arc::clone(&self.core),
            touched: self.is_touched().into(),
            directory: Mutex::default(),
            cache_file: OnceLock::new(),
            signals: Arc::clone(&self.signals),
        }
    }

    /// Locks the core, to order and apply entries. Large entries hold the lock for long, so
    /// periodic tasks call this within `block_in_place`: their runtime also sends the heartbeats.
    pub fn core(&self) -> MutexGuard<'_, Primary> {
        // Poisoning is ignored: a panic under the lock leaves an entry unapplied and its caller
        // unanswered.
        lock(&self.core)
    }

    /// Visits all rows, and releases the lock between batches so that pushes do not wait long.
    /// Stops and returns false if `is_valid` rejects the core before a batch.
    pub(crate) fn visit_rows(
        &self,
        is_valid: impl Fn(&Primary) -> bool,
        mut visit: impl FnMut(StoredRow<'_>),
    ) -> bool {
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            mneme_host::progress::note();
            let core = self.core();
            if !is_valid(&core) {
                return false;
            }
            cursor = visit_batch(core.rows(), from, ROWS_PER_COPY, &mut visit);
        }
        true
    }

    /// Locks the directory of a cache. The caller must have locked the core.
    pub(crate) fn directory(&self) -> MutexGuard<'_, Option<Box<Directory>>> {
        lock(&self.directory)
    }

    /// The core's mutex, which the log locks itself when it writes a checkpoint.
    #[must_use]
    pub const fn primary(&self) -> &Arc<Mutex<Primary>> {
        &self.core
    }

    /// Whether the data directory durably records that this shard accepts pushes. No push may be
    /// ordered before that.
    #[must_use]
    pub fn is_touched(&self) -> bool {
        self.touched.load(Ordering::Acquire)
    }

    /// Whether the shard's log has had any entry, so that the shard may differ from a new one.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.core().held().index.0 > 0
    }

    /// Notes that the data directory has recorded that this shard accepts pushes.
    pub fn set_touched(&self) {
        self.touched.store(true, Ordering::Release);
    }

    /// Whether the copy is a primary that serves. Check the node's lease first: a renewal takes
    /// effect only after the copies that it demotes have stopped serving (I-3).
    #[inline]
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.signals.is_serving.load(Ordering::Acquire)
    }

    /// See [`crate::replica::Replica::current_until_ms`]. Read the node's lease first: a renewal
    /// takes effect only after the copies that were removed are closed (I-15).
    pub(crate) fn current_until_ms(&self) -> u64 {
        self.signals.current_until_ms.load(Ordering::Acquire)
    }

    /// Calls `change` with the locked core, and wakes the requests that wait for it.
    pub fn change<T>(&self, change: impl FnOnce(&mut Primary) -> T) -> T {
        let mut core = self.core();
        let result = change(&mut core);
        self.publish_role(&core);
        drop(core);
        self.signals.changed.notify_waiters();
        result
    }

    fn publish_role(&self, core: &Primary) {
        // Every pull reads this cache line, so it is written only after a change.
        let until_ms = core.current_until_ms();
        if self.current_until_ms() != until_ms {
            self.signals
                .current_until_ms
                .store(until_ms, Ordering::Release);
        }
        if self.is_serving() != core.is_serving() {
            let flag = &self.signals.is_serving;
            flag.store(core.is_serving(), Ordering::Release);
        }
    }

    /// Applies what is committed, for entries that no request waits for.
    pub fn commit(&self) {
        let has_committed = self.change(|core| {
            let before = core.last();
            core.commit(&mut Work::default());
            core.last() > before
        });
        if has_committed {
            self.wake_senders();
        }
    }

    /// Sets how the tasks that send to the shard's backups are woken, and those that remove them.
    pub fn set_senders(&self, senders: Vec<Arc<Notify>>, removers: Vec<Arc<Notify>>) {
        *lock(&self.signals.removers) = removers;
        *lock(&self.signals.senders) = senders;
    }

    /// Tells the tasks that send to the shard's backups that there may be something to send.
    pub fn wake_senders(&self) {
        let senders = lock(&self.signals.senders);
        senders.iter().for_each(|sender| sender.notify_one());
    }

    /// Counts a request as waiting for the shard's backups, and wakes their senders.
    pub(crate) fn awaited(&self) -> Awaited<'_> {
        self.signals.waiting.fetch_add(1, Ordering::Relaxed);
        self.wake_senders();
        let removers = lock(&self.signals.removers);
        removers.iter().for_each(|remover| remover.notify_one());
        Awaited(&self.signals)
    }

    /// Whether a request waits for the shard's backups.
    pub fn is_awaited(&self) -> bool {
        self.signals.waiting.load(Ordering::Relaxed) > 0
    }

    /// Calls `check` with the locked core until it returns `Some`: now, after a pending fsync, and
    /// after every change of the core. This function commits no entries, so `check` must do that.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn until<T>(
        &self,
        mut check: impl FnMut(&mut Primary) -> Option<T>,
    ) -> Result<T, LogError> {
        loop {
            let changed = self.signals.changed.notified();
            let flush = {
                let mut core = self.core();
                // Taken before `check`, which would miss an fsync that ends in between.
                let flush = core.flush().filter(|flush| !flush.is_done());
                let found = check(&mut core);
                self.publish_role(&core);
                if let Some(found) = found {
                    return Ok(found);
                }
                flush
            };
            match flush {
                Some(flush) => tokio::select! {
                    flushed = flush.wait() => flushed?,
                    () = changed => {}
                },
                None => changed.await,
            }
        }
    }

    /// Switches an empty shard that holds unused memory to the empty store `rows`. Returns the
    /// shard to serve from now on, with the same log and sessions, and a second shard that owns the
    /// old memory. Returns `None` if no switch is due.
    pub fn move_if_empty(
        &self,
        rows: MutableWriter,
        rules: &Arc<TableRules>,
        index: ShardIndex,
    ) -> Option<(Self, Self)> {
        let mut core = self.core();
        let is_due = core.holds_unused_memory()
            && !core.is_replaced()
            && !core.is_moving()
            && core.check_state_of(rules).is_ok();
        is_due.then(|| self.exchange_rows(&mut core, rows, rules, index))
    }

    /// Switches the shard's locked `core` to the store `rows`, which has the same rows. Returns
    /// what [`MutableShard::move_if_empty`] returns.
    pub fn exchange_rows(
        &self,
        core: &mut Primary,
        rows: MutableWriter,
        rules: &Arc<TableRules>,
        index: ShardIndex,
    ) -> (Self, Self) {
        let moved = self.with_same_core(self.began, rows.reader(), rows.header().generation);
        let old = core.unlogged().exchange_rows(rows);
        let old = Shard::new(Arc::clone(rules), index.0, core.epoch(), old);
        (moved, Self::new(old, self.began, self.generation))
    }

    /// Refuses all later pushes, because the shard has moved to epoch `current`. It also marks the
    /// region's header, so that clients which read the region directly notice before a successor
    /// serves (I-3).
    pub fn replace(&self, current: Epoch) {
        self.change(|core| core.close(current));
    }
}

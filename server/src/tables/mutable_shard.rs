//! A mutable shard on this node: its core behind a lock, and readers beside it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use mneme_memory::{MutableReader, MutableWriter};
use mneme_proto::ids::{Epoch, Generation, ShardIndex};

use crate::log::Primary;
use crate::shard::Shard;
use crate::shard::rules::TableRules;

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
    /// Whether the data directory says that pushes were let in.
    touched: AtomicBool,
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
        }
    }

    /// Locks the core, to order and apply entries.
    pub fn core(&self) -> MutexGuard<'_, Primary> {
        // Poisoning is ignored: a panic under the lock leaves an entry unapplied and its caller
        // unanswered.
        crate::contention::lock(&self.core)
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

    /// Returns whether any entry was applied, so that the shard may differ from a new one.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.core().last().0 > 0
    }

    /// Notes that the data directory has recorded that this shard accepts pushes.
    pub fn set_touched(&self) {
        self.touched.store(true, Ordering::Release);
    }

    /// Continues with the same rows in a later epoch. No other node may have served them in
    /// between.
    pub fn enter(&self, epoch: Epoch) {
        let mut core = self.core();
        if core.epoch() < epoch {
            core.unlogged().enter(epoch);
        }
    }

    /// Moves the shard into the empty store `rows` if it holds unused memory. Returns the shard to
    /// serve from then on, which has the same log and sessions, and one that owns the old memory.
    pub fn move_if_empty(
        &self,
        rows: MutableWriter,
        rules: &Arc<TableRules>,
        index: ShardIndex,
    ) -> Option<(Self, Self)> {
        let mut core = self.core();
        if !core.holds_unused_memory() || core.is_replaced() {
            return None;
        }
        let moved = Self {
            began: self.began,
            reader: rows.reader(),
            generation: rows.header().generation,
            core: Arc::clone(&self.core),
            touched: self.is_touched().into(),
        };
        let old = core.unlogged().exchange_empty(rows);
        let old = Shard::new(Arc::clone(rules), index.0, core.epoch(), old);
        Some((moved, Self::new(old, self.began, self.generation)))
    }

    /// Refuses all later pushes, because the shard has moved to epoch `current`. It also marks the
    /// region's header, so that clients which read the region directly notice before a successor
    /// serves (I-3).
    pub fn replace(&self, current: Epoch) {
        let mut core = self.core();
        core.unlogged().replace(current);
        core.unlogged().close_region();
    }
}

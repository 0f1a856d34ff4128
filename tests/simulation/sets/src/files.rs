//! A copy's log and checkpoint. A crash keeps the synced records and any number of later ones.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use mneme_proto::ids::{Epoch, LogIndex};
use mneme_server::replica::LogStore;
use mneme_server::shard::entry::Entry;
use mneme_server::shard::rules::TableRules;
use mneme_server::shard::work::Work;
use mneme_server::shard::{PlainRows, Shard};

/// Clones share the files.
#[derive(Debug, Clone, Default)]
pub(super) struct Files(Rc<RefCell<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    /// The head and the rows of a copy of the shard.
    checkpoint: Option<[Vec<u8>; 2]>,
    /// A record replaces the earlier ones from its index on.
    records: Vec<(LogIndex, Vec<u8>)>,
    synced: usize,
}

impl Files {
    pub(super) fn records(&self) -> usize {
        self.0.borrow().records.len()
    }

    pub(super) fn synced(&self) -> usize {
        self.0.borrow().synced
    }

    pub(super) fn is_synced(&self) -> bool {
        self.synced() == self.records()
    }

    pub(super) fn sync(&self, records: usize) {
        let mut contents = self.0.borrow_mut();
        contents.synced = records.clamp(contents.synced, contents.records.len());
    }

    /// Loses the records behind the first `kept`.
    pub(super) fn crash(&self, kept: usize) {
        self.0.borrow_mut().records.truncate(kept);
        self.sync(kept);
    }

    pub(super) fn write_checkpoint(&self, shard: &Shard<PlainRows>) {
        let ([mut head, mut rows], work) = (<[Vec<u8>; 2]>::default(), &mut Work::default());
        shard.copy_head(&mut head);
        shard.copy_rows(0, usize::MAX, work);
        work.entry.encode(&mut rows);
        self.0.borrow_mut().checkpoint = Some([head, rows]);
    }

    /// Reads the shard back, and takes entries up to `committed` as committed.
    pub(super) fn read(&self, rules: &Arc<TableRules>, committed: LogIndex) -> Shard<PlainRows> {
        let mut shard = Shard::new(Arc::clone(rules), 0, Epoch(1), PlainRows::default());
        let (contents, work) = (self.0.borrow(), &mut Work::default());
        if let Some([head, rows]) = &contents.checkpoint {
            shard.take_head(head).expect("a head");
            work.entry.decode(rows).expect("rows");
            shard.take_rows(work).expect("room");
        }
        let mut log: Vec<&(LogIndex, Vec<u8>)> = Vec::new();
        for record in &contents.records {
            log.truncate(log.partition_point(|earlier| earlier.0 < record.0));
            log.push(record);
        }
        let checkpointed = shard.last();
        for (_, bytes) in log.into_iter().filter(|record| record.0 > checkpointed) {
            work.entry.decode(bytes).expect("an entry");
            shard.replay(work, committed).expect("the next entry");
        }
        shard
    }
}

impl LogStore<PlainRows> for Files {
    fn append(&mut self, entry: &Entry, _: &Shard<PlainRows>) {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        self.0.borrow_mut().records.push((entry.index, bytes));
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        let contents = self.0.borrow();
        let (synced, unsynced) = contents.records.split_at(contents.synced);
        let replaced = unsynced.iter().map(|(index, _)| LogIndex(index.0 - 1));
        Some(replaced.fold(synced.last()?.0, LogIndex::min))
    }
}

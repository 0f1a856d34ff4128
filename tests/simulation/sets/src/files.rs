//! A copy's log and checkpoint. A crash keeps the synced records and any number of later ones.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use mneme_proto::ids::{Epoch, LogIndex};
use mneme_server::replica::{CatchUp, LogStore};
use mneme_server::shard::entry::{Body, Entry};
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
    records: Vec<(LogIndex, Record)>,
    synced: usize,
    is_catching_up: bool,
}

#[derive(Debug)]
enum Record {
    /// It replaces the earlier ones from its index on.
    Entry(Vec<u8>),
    /// The steps of a catch-up, which count only with the last.
    Begin(LogIndex, Vec<u8>),
    Change(Vec<u8>),
    Rows(Vec<u8>),
    End,
}

fn encode(entry: &Entry) -> Vec<u8> {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    bytes
}

impl Contents {
    /// The records that a recovery takes.
    fn log(&self) -> Vec<&(LogIndex, Record)> {
        let (mut log, mut unfinished) = (Vec::<&(LogIndex, Record)>::new(), Vec::new());
        let mut kept = LogIndex(0);
        for stored @ (index, record) in &self.records {
            match record {
                Record::Entry(_) => {
                    log.retain(|earlier| earlier.0 < *index);
                    log.push(stored);
                }
                Record::Begin(base, _) => (kept, unfinished) = (*base, vec![stored]),
                Record::Change(_) | Record::Rows(_) => unfinished.push(stored),
                Record::End => {
                    log.retain(|earlier| earlier.0 <= kept);
                    log.append(&mut unfinished);
                }
            }
        }
        log
    }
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
        self.0.borrow_mut().is_catching_up = false;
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
        let checkpointed = shard.last();
        for (_, record) in contents
            .log()
            .into_iter()
            .filter(|record| record.0 > checkpointed)
        {
            let taken = match record {
                Record::Begin(base, head) => shard.skip_ahead(*base, head),
                Record::Entry(bytes) | Record::Change(bytes) | Record::Rows(bytes) => {
                    work.entry.decode(bytes).expect("an entry");
                    match work.entry.body {
                        Body::Rows => shard.take_changes(work),
                        _ => shard.replay(work, committed),
                    }
                }
                Record::End => Ok(()),
            };
            taken.expect("the next record");
        }
        shard
    }
}

impl LogStore<PlainRows> for Files {
    fn append(&mut self, entry: &Entry, _: &Shard<PlainRows>) {
        let mut contents = self.0.borrow_mut();
        let record = if contents.is_catching_up {
            Record::Change
        } else {
            Record::Entry
        };
        contents.records.push((entry.index, record(encode(entry))));
    }

    fn catch_up(&mut self, step: CatchUp<'_>, shard: &Shard<PlainRows>) {
        let record = match step {
            CatchUp::Begin { base, head } => Record::Begin(base, head.into()),
            CatchUp::Rows(piece) => Record::Rows(encode(piece)),
            CatchUp::End => Record::End,
        };
        let mut contents = self.0.borrow_mut();
        contents.is_catching_up = !matches!(record, Record::End);
        contents.records.push((shard.last(), record));
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        let contents = self.0.borrow();
        let (synced, unsynced) = contents.records.split_at(contents.synced);
        let index = |(index, record): &(LogIndex, Record)| match record {
            Record::Rows(_) | Record::End => None,
            _ => Some(*index),
        };
        let replaced = unsynced
            .iter()
            .filter_map(index)
            .map(|index| LogIndex(index.0.saturating_sub(1)));
        Some(replaced.fold(synced.iter().rev().find_map(index)?, LogIndex::min))
    }
}

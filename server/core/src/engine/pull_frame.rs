//! Answers a frame of pulls that only read rows from memory, without waiting or allocating.
//!
//! [`FrameReader::plan`] checks every pull against the node's current tables, and prefetches.
//! [`Plan::read`] then copies all rows. Nothing here refuses a request: it declines the frame, and
//! the general code waits or finds the reason. The pulls of a batch may be those of different
//! callers, so one that cannot be answered gets no answer. Its client then sends it alone.

use std::mem::take;

use mneme_memory::{BatchOutcome, StagedKey, StagedReads, StagedShard};
use mneme_net::Certificate;
use mneme_proto::batch;
use mneme_proto::frame::{
    FrameKind, GroupOutcome, Missing, PULL_WITH_SLOTS, PULL_WITH_STATE, PullView, PulledHeader,
    Status,
};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::limits::BATCH_PULLED_BYTES_MAX;
use mneme_proto::views::pad_to_8;
use zerocopy::little_endian::U64;

use super::Engine;
use super::pull::{self, GroupReply, Layout};
use crate::Moment;
use crate::limits::{
    GATHER_PIECE_BYTES, PLANNED_READS_MAX, STAGED_GROUP_BYTES_MAX, STAGED_GROUP_KEYS_MAX,
};
use crate::shard::rules::TableRules;
use crate::tables::access::{ClientLevels, LevelCache};
use crate::tables::{Source, Table, TablesById};

/// What a serving thread keeps between frames. It holds no table and no shard, so an idle thread
/// keeps no dropped memory.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    levels: LevelCache,
    /// The empty vectors of the last plan.
    pulls: Vec<Option<PlannedPull<'static>>>,
    staged: StagedReads<'static>,
    large: Vec<LargeGroup<'static>>,
    local_keys: Vec<u64>,
}

/// The resources that the answer to a frame needs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Demand {
    pub(crate) rows: usize,
    /// The size of all rows.
    pub(crate) row_bytes: usize,
    /// The size of the answer's body.
    pub(crate) answer_bytes: usize,
    /// Whether some pull creates its missing rows, which [`Plan::read`] cannot do.
    pub(crate) may_insert: bool,
}

/// The checked pulls of one frame. They must be read before anything is awaited, because a shard
/// may stop serving.
pub(crate) struct Plan<'a> {
    pub(crate) demand: Demand,
    is_batch: bool,
    moment: Moment,
    /// `None` for a pull that gets no answer.
    pulls: Vec<Option<PlannedPull<'a>>>,
    /// The keys of the small groups.
    staged: StagedReads<'a>,
    large: Vec<LargeGroup<'a>>,
}

#[derive(Debug)]
struct PlannedPull<'a> {
    table: &'a Table,
    view: PullView<'a>,
}

/// A group whose shard prefetches for itself, with the offsets of its parts of the answer.
#[derive(Debug)]
struct LargeGroup<'a> {
    rules: &'a TableRules,
    source: Source<'a>,
    keys: &'a [U64],
    shard: u32,
    statuses_at: u32,
    rows_at: u32,
}

/// Why a pull was not planned.
enum Unplanned {
    /// It would wait or be refused.
    Pull,
    /// It needs the general code, and so does its frame.
    Frame,
}

/// A frame of pulls, and its sender.
#[derive(Clone, Copy)]
pub(crate) struct PullFrame<'a> {
    pub(crate) client: &'a Certificate,
    pub(crate) kind: FrameKind,
    pub(crate) body: &'a [u8],
    /// Whether the client sends a pull again that a batch has left unanswered.
    pub(crate) may_skip: bool,
}

impl FrameReader {
    /// Checks a frame's pulls, and prefetches for them. Returns `None` if the frame needs the
    /// general code. A plan goes back to [`FrameReader::recycle`].
    pub(crate) fn plan<'a>(
        &mut self,
        engine: &Engine,
        tables: &'a TablesById,
        frame: PullFrame<'a>,
    ) -> Option<Plan<'a>> {
        let mut plan = Plan {
            demand: Demand::default(),
            is_batch: frame.kind == FrameKind::Batch,
            moment: engine.moment(),
            pulls: take(&mut self.pulls),
            staged: take(&mut self.staged),
            large: take(&mut self.large),
        };
        let mut levels = self.levels.of(frame.client);
        let is_planned = if plan.is_batch {
            batch::pulls(frame.body).is_some_and(|bodies| {
                plan.demand.answer_bytes = batch::head_bytes(bodies.len());
                plan.add_all(engine, tables, &mut levels, bodies, frame.may_skip)
            })
        } else {
            plan.add_all(engine, tables, &mut levels, [frame.body], false)
        };
        if is_planned && plan.pulls.iter().any(Option::is_some) {
            return Some(plan);
        }
        self.recycle(plan);
        None
    }

    /// Takes back the vectors of a plan.
    pub(crate) fn recycle(&mut self, plan: Plan<'_>) {
        self.pulls = emptied(plan.pulls);
        self.staged = plan.staged.emptied();
        self.large = emptied(plan.large);
    }
}

/// Changes the lifetime in a vector's type. Collecting in place keeps its allocation.
fn emptied<T, U>(mut all: Vec<T>) -> Vec<U> {
    all.clear();
    all.into_iter().map(|_| unreachable!()).collect()
}

impl<'a> Plan<'a> {
    /// Returns false if the frame needs the general code.
    fn add_all(
        &mut self,
        engine: &Engine,
        tables: &'a TablesById,
        levels: &mut ClientLevels<'_>,
        bodies: impl IntoIterator<Item = &'a [u8]>,
        may_skip: bool,
    ) -> bool {
        for body in bodies {
            let staged = self.staged.keys();
            let large = self.large.len();
            let Some(view) = PullView::parse_quietly(body) else {
                return false;
            };
            let added = match (view.groups, view.keys) {
                ([_], [_]) => self.add::<true>(engine, tables, levels, view),
                _ => self.add::<false>(engine, tables, levels, view),
            };
            match added {
                Ok(()) if self.staged.keys() + self.large.len() <= PLANNED_READS_MAX => {}
                Err(Unplanned::Pull) if may_skip && !self.demand.may_insert => {
                    self.staged.truncate(staged);
                    self.large.truncate(large);
                    self.pulls.push(None);
                }
                _ => return false,
            }
        }
        true
    }

    /// Checks a pull as the general code does: grant (I-13), generation (I-8), and for mutable rows
    /// the epoch, role and lease (I-3) or the bound of staleness (I-15).
    ///
    /// `ONE_KEY` says that the pull has one group with one key, so the compiler drops the loops.
    #[inline(always)]
    fn add<const ONE_KEY: bool>(
        &mut self,
        engine: &Engine,
        tables: &'a TablesById,
        levels: &mut ClientLevels<'_>,
        mut view: PullView<'a>,
    ) -> Result<(), Unplanned> {
        if ONE_KEY {
            view.groups = &view.groups[..1];
            view.keys = &view.keys[..1];
        }
        if view.header.flags & (PULL_WITH_SLOTS | PULL_WITH_STATE) != 0 {
            return Err(Unplanned::Frame);
        }
        self.demand.may_insert |= view.missing == Missing::Init;
        let table = tables.get(&TableId(view.header.table.get()));
        let table: &Table = table.ok_or(Unplanned::Pull)?;
        let is_granted = levels.may(table, Level::of_pull(view.missing));
        let is_known = is_granted && pull::is_known(table, &view, &engine.lease);
        if !is_known || pull::check_state(table, &view).is_err() {
            return Err(Unplanned::Pull);
        }
        let rules = &*table.rules;
        let row_bytes = rules.row_bytes;
        let layout = Layout::of(&view, row_bytes);
        let at = self.demand.answer_bytes;
        if layout.bytes > GATHER_PIECE_BYTES || at + layout.bytes > BATCH_PULLED_BYTES_MAX {
            return Err(Unplanned::Frame);
        }
        let mut first = 0;
        for group in view.groups {
            let count = if ONE_KEY { 1 } else { group.keys.get() };
            let keys = &view.keys[first..][..count as usize];
            let offsets = move |key: usize| {
                let row_at = at + layout.rows_at + (first + key) * row_bytes;
                (
                    row_at as u32,
                    (at + layout.statuses_at + first + key) as u32,
                )
            };
            first += keys.len();
            let Ok(source) = pull::source_of(table, &view, group, self.moment) else {
                return Err(Unplanned::Pull);
            };
            let staged_shard = match source {
                Source::Sealed(shard) if shard.disk().is_some() => return Err(Unplanned::Frame),
                Source::Sealed(shard) => StagedShard::Sealed(shard),
                Source::Mutable(shard) => StagedShard::Mutable(&shard.reader),
            };
            let shard = group.shard.get();
            if keys.len() > STAGED_GROUP_KEYS_MAX || keys.len() * row_bytes > STAGED_GROUP_BYTES_MAX
            {
                let (rows_at, statuses_at) = offsets(0);
                self.large.push(LargeGroup {
                    rules,
                    source,
                    keys,
                    shard,
                    statuses_at,
                    rows_at,
                });
                continue;
            }
            let staged = keys.iter().enumerate().map(|(number, key)| {
                let (row_at, status_at) = offsets(number);
                Some(StagedKey {
                    key: rules.local_key(key.get(), shard)?,
                    row_at,
                    status_at,
                })
            });
            if !self.staged.add(staged_shard, staged) {
                return Err(Unplanned::Pull);
            }
        }
        self.demand.rows += view.keys.len();
        self.demand.row_bytes += view.keys.len() * row_bytes;
        self.demand.answer_bytes += layout.bytes;
        self.pulls.push(Some(PlannedPull { table, view }));
        Ok(())
    }

    /// The pulls that get an answer.
    pub(crate) fn answered(&self) -> impl Iterator<Item = (&Table, &PullView<'_>)> {
        (self.pulls.iter().flatten()).map(|pull| (pull.table, &pull.view))
    }

    /// Writes every byte of `answer`, which has the size of the demand. Returns `None` if the frame
    /// needs the general code after all. The bytes must then not be sent.
    pub(crate) fn read(
        &mut self,
        engine: &Engine,
        reader: &mut FrameReader,
        mut answer: &mut [u8],
    ) -> Option<()> {
        let mut lacks_rows = self.staged.copy(answer).ok()? > 0;
        for group in &self.large {
            lacks_rows |= group.read(answer, &mut reader.local_keys)?.missing > 0;
        }
        mneme_host::reached("a frame's rows were copied in one pass");
        // If the process was paused meanwhile, it may have a successor by now (I-3).
        if self.moment.lease_live && !engine.moment().lease_live {
            return None;
        }
        if self.is_batch {
            let item = |pull: &PlannedPull<'_>| (FrameKind::Pulled, pull.layout().bytes);
            let items = self.pulls.iter().map(|pull| pull.as_ref().map(item));
            answer = batch::write_head(items, answer);
        }
        let bytes = answer.len();
        let mut pulls = 0;
        let mut missing = 0;
        for pull in self.pulls.iter().flatten() {
            let layout = pull.layout();
            let reply = answer.split_off_mut(..layout.bytes)?;
            pull.write_head(layout, reply);
            if lacks_rows || pull.table.rules.padding_key.is_some() {
                missing += pull.complete(layout, reply)?;
            }
            pulls += 1;
        }
        let metrics = &engine.metrics;
        metrics.pulls.inc_by(pulls);
        metrics.pulled_bytes.inc_by(bytes as u64);
        (metrics.pulled_rows).inc_by((self.demand.rows - missing) as u64);
        if missing > 0 {
            metrics.pulled_missing.inc_by(missing as u64);
        }
        Some(())
    }
}

impl LargeGroup<'_> {
    fn read(&self, answer: &mut [u8], local_keys: &mut Vec<u64>) -> Option<BatchOutcome> {
        let row_bytes = self.rules.row_bytes;
        let (head, rows) = answer.split_at_mut(self.rows_at as usize);
        let mut part = GroupReply {
            keys: self.keys,
            rows: &mut rows[..self.keys.len() * row_bytes],
            statuses: &mut head[self.statuses_at as usize..][..self.keys.len()],
            row_bytes,
        };
        let locals = pull::local_keys(self.rules, self.shard, self.keys, local_keys).ok()?;
        part.read(self.source, locals).ok()
    }
}

impl PlannedPull<'_> {
    #[inline(always)]
    fn layout(&self) -> Layout {
        Layout::of(&self.view, self.table.rules.row_bytes)
    }

    /// Writes the header, the groups' outcomes and the padding.
    #[inline(always)]
    fn write_head(&self, layout: Layout, reply: &mut [u8]) {
        pull::finish(&self.view, layout, 0, reply);
        let (head, statuses) = reply[..layout.rows_at].split_at_mut(layout.statuses_at);
        let outcomes = &mut head[size_of::<PulledHeader>()..];
        let (outcomes, _) = outcomes.as_chunks_mut::<{ size_of::<GroupOutcome>() }>();
        for (group, out) in self.view.groups.iter().zip(outcomes) {
            *out = zerocopy::transmute!(GroupOutcome {
                shard: group.shard,
                refusal: 0.into(),
            });
        }
        // Clears the padding after the statuses, without a call of `memset`.
        if let Some(last) = statuses.last_chunk_mut() {
            let padding_bits = 8 * pad_to_8(self.view.keys.len());
            *last = (u64::from_le_bytes(*last) & u64::MAX >> padding_bits).to_le_bytes();
        }
    }

    /// Writes the rows of missing keys and of the padding key. Returns the number of missing keys,
    /// or `None` if their rows must be created.
    fn complete(&self, layout: Layout, reply: &mut [u8]) -> Option<usize> {
        let Self { table, view } = self;
        let (head, rows) = reply.split_at_mut(layout.rows_at);
        let statuses = &mut head[layout.statuses_at..][..view.keys.len()];
        let is_missing = |status: &&u8| **status == Status::Missing as u8;
        let missing = statuses.iter().filter(is_missing).count();
        let found = view.keys.len() - missing;
        let mut all = GroupReply {
            keys: view.keys,
            rows,
            statuses,
            row_bytes: layout.row_bytes,
        };
        let read = all.complete(&table.rules, view, BatchOutcome { found, missing });
        let inserts = read.missing > 0 && pull::missing(&table.rules, view) == Missing::Init;
        (!inserts).then_some(read.missing)
    }
}

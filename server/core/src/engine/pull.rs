//! Answers pulls: parses the frame, reads each group's rows straight into one reused buffer, and
//! reports a status for every key.
//!
//! The hot path allocates nothing per row and clears nothing beforehand; every byte of the answer
//! is written, those of keys without a row and of refused groups as zeros or defaults (I-5, I-13).

use std::ops::Range;
use std::sync::Arc;

use mneme_memory::sealed::disk::{DiskRows, RowReads};
use mneme_memory::{BatchOutcome, ReadError};
use mneme_proto::frame::{
    GroupOutcome, Missing, PULL_WITH_STATE, PullGroup, PullView, PulledHeader, Status,
};
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration};
use mneme_proto::limits::FRAME_BODY_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::views::pad_to_8;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use crate::clock::Lease;
use crate::shard::rows::Rows;
use crate::shard::rules::TableRules;
use crate::tables::row_limit::Admission;
use crate::tables::{Commit, MutableShard, Source, Table};
use crate::{Moment, Scratch};

/// Sizes of one answer's sections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Bytes of a row as sent.
    pub row_bytes: usize,
    pub(super) statuses_at: usize,
    pub(super) rows_at: usize,
    /// Bytes of the answer without its refusals.
    pub bytes: usize,
}

/// The outcome of a pull.
#[derive(Debug, Default)]
pub struct Pulled {
    /// Rows found.
    pub found: usize,
    /// Keys without a row.
    pub missing: usize,
    /// Why groups were refused.
    pub refusals: Vec<Refusal>,
    /// Pending disk reads for rows that are already counted in `found`. Each read is tagged with
    /// the index of its group.
    pub(super) on_disk: Option<Box<RowReads>>,
}

/// The layout of the answer to `view`.
///
/// # Errors
/// [`Refusal::Limit`] if the answer would not fit a frame, so that the client must split its batch;
/// [`Refusal::TableState`] if the table is half restored, or the pull asks to create missing rows
/// in a sealed one; [`Refusal::GenerationGone`] if its version was withdrawn.
pub fn layout(table: &Table, view: &PullView<'_>) -> Result<Layout, Refusal> {
    check_state(table, view)?;
    let with_state = view.header.flags & PULL_WITH_STATE != 0 && !table.is_sealed();
    let state = if with_state {
        table.rules.state_bytes
    } else {
        0
    };
    let layout = Layout::of(view, table.rules.row_bytes + state);
    if layout.bytes > FRAME_BODY_BYTES_MAX as usize {
        let limit = FRAME_BODY_BYTES_MAX.into();
        let what = "bytes of a pull's answer";
        return Err(Refusal::too_large(what, layout.bytes as u64, limit));
    }
    Ok(layout)
}

impl Layout {
    #[inline(always)]
    pub(super) const fn of(view: &PullView<'_>, row_bytes: usize) -> Self {
        let keys = view.keys.len();
        let statuses_at = size_of::<PulledHeader>() + view.groups.len() * size_of::<GroupOutcome>();
        let rows_at = statuses_at + keys + pad_to_8(keys);
        Self {
            row_bytes,
            statuses_at,
            rows_at,
            bytes: rows_at + keys * row_bytes,
        }
    }
}

/// Refuses a pull that the table's state does not allow, as [`layout`] describes.
#[inline(always)]
pub(super) fn check_state(table: &Table, view: &PullView<'_>) -> Result<(), Refusal> {
    table.check_restored()?;
    let asked = TableGeneration(view.header.generation.get());
    if asked != table.generation && view.header.predates(table.revision) {
        table.check_not_withdrawn(asked)?;
    }
    if view.missing == Missing::Init {
        table.check_mutable()?;
    }
    Ok(())
}

/// Whether the node knows the version or the epochs that a pull names.
#[inline(always)]
pub(super) fn is_known(table: &Table, view: &PullView<'_>, lease: &Lease) -> bool {
    let generation = TableGeneration(view.header.generation.get());
    if generation.0 != 0 || table.is_sealed() {
        // No map lists a joiner, so the client knows that its move has ended.
        let mut places =
            (view.groups.iter()).filter_map(|g| table.places.get(g.shard.get() as usize));
        return table.knows_generation(generation)
            && !(table.is_moving && places.any(|p| p.joins()));
    }
    let needs_map = view.header.max_staleness_ms().is_some() && table.has_lapsed();
    view.groups.iter().all(|group| {
        table.knows_epoch(group.shard.get(), group.epoch.get()) && !needs_map
            || table.recent_copy(view, group, || lease.moment()).is_some()
    })
}

/// Returns the pull's policy for missing keys. `Init` becomes `Default` if the table admits a key
/// only after several pushes, so that pulls create no rows there.
pub(super) fn missing(rules: &TableRules, view: &PullView<'_>) -> Missing {
    match view.missing {
        Missing::Init if rules.retention.filters_keys() => Missing::Default,
        missing => missing,
    }
}

/// The context that all groups of one pull share.
#[derive(Debug, Clone, Copy)]
pub struct PullContext<'a> {
    /// The table.
    pub table: &'a Table,
    /// The frame.
    pub view: &'a PullView<'a>,
    /// The layout of the answer.
    pub layout: Layout,
    /// The time at which the pull is processed.
    pub moment: Moment,
}

/// Reads the rows into `reply`, which is `layout.bytes` long. It changes no row: keys whose rows
/// are to be created count as missing until [`insert`] has run. `made` holds the result of that
/// call for each group, and is empty before it. The header's `refusals_bytes` is left to
/// [`finish`].
pub fn answer(
    ask: PullContext<'_>,
    made: &[Result<(), Refusal>],
    reply: &mut [u8],
    scratch: &mut Scratch,
) -> Pulled {
    let mut pulled = Pulled::default();
    let all = 0..ask.view.keys.len();
    answer_piece(ask, made, all, reply, scratch, &mut pulled);
    pulled
}

/// Like [`answer`], but only for the key range `piece`; adds the outcome to `pulled`. Ranges must
/// come in order. If any range refuses a group, the whole group is refused.
pub(super) fn answer_piece(
    ask: PullContext<'_>,
    made: &[Result<(), Refusal>],
    piece: Range<usize>,
    reply: &mut [u8],
    scratch: &mut Scratch,
    pulled: &mut Pulled,
) {
    let PullContext { view, layout, .. } = ask;
    let (head, rows) = reply.split_at_mut(layout.rows_at);
    let (head, statuses) = head.split_at_mut(layout.statuses_at);
    let keys = view.keys.len();
    statuses[keys..].fill(0);
    let outcomes = &mut head[size_of::<PulledHeader>()..];
    let mut end = 0;
    let groups = view.groups.iter().zip(outcomes.as_chunks_mut::<8>().0);
    for (number, (group, slot)) in groups.enumerate() {
        let first = end;
        end += group.keys.get() as usize;
        let at = first.max(piece.start);
        let to = end.min(piece.end);
        let mut outcome = GroupOutcome {
            shard: group.shard,
            refusal: 0.into(),
        };
        // Groups without keys at the end belong to the last piece.
        let begins = piece.contains(&first) || first == keys && piece.end == keys;
        if !begins && (at >= to || slot != outcome.as_bytes()) {
            continue;
        }
        let part = GroupReply {
            keys: &view.keys[at..to],
            rows: &mut rows[at * layout.row_bytes..to * layout.row_bytes],
            statuses: &mut statuses[at..to],
            row_bytes: layout.row_bytes,
        };
        let on_disk = OnDisk {
            number,
            offset: layout.rows_at + at * layout.row_bytes,
            reads: &mut pulled.on_disk,
        };
        let source = match made.get(number) {
            Some(Err(refusal)) => Err(refusal.clone()),
            _ => source_of(ask.table, view, group, ask.moment),
        };
        match source.and_then(|source| read_group(ask, group, source, part, on_disk, scratch)) {
            Ok(read) => {
                pulled.found += read.found;
                pulled.missing += read.missing;
            }
            Err(refusal) => {
                statuses[first..end].fill(0);
                rows[first * layout.row_bytes..end * layout.row_bytes].fill(0);
                pulled.refusals.push(refusal);
                outcome.refusal = (pulled.refusals.len() as u32).into();
            }
        }
        slot.copy_from_slice(outcome.as_bytes());
    }
}

/// Refuses a group that [`answer`] has accepted, and clears its rows, which may still hold bytes of
/// the buffer's last answer (I-13). A group that is refused already keeps its reason.
pub(super) fn refuse_group(
    PullContext { view, layout, .. }: PullContext<'_>,
    number: usize,
    refusal: Refusal,
    reply: &mut [u8],
    pulled: &mut Pulled,
) {
    let outcomes = &mut reply[size_of::<PulledHeader>()..layout.statuses_at];
    let outcomes = <[GroupOutcome]>::mut_from_bytes(outcomes).expect("one for each group");
    if outcomes[number].refusal != 0 {
        return;
    }
    pulled.refusals.push(refusal);
    outcomes[number].refusal = (pulled.refusals.len() as u32).into();
    let keys_of = |group: &PullGroup| group.keys.get() as usize;
    let first: usize = view.groups[..number].iter().map(keys_of).sum();
    let end = first + keys_of(&view.groups[number]);
    let statuses = &mut reply[layout.statuses_at..][first..end];
    let is_found = |status: &&u8| **status == Status::Found as u8;
    pulled.found -= statuses.iter().filter(is_found).count();
    statuses.fill(0);
    reply[layout.rows_at..][first * layout.row_bytes..end * layout.row_bytes].fill(0);
}

/// Creates rows for the keys that `reply` marks as missing, if the table's limits allow it
/// (`may_insert`). Returns one result per group. A push may delete a new row before it is read; its
/// key is then answered as missing.
pub fn insert<'t>(
    ask: PullContext<'t>,
    may_insert: &Result<Admission<'_>, Refusal>,
    reply: &[u8],
    commit: &mut Commit<'t>,
    scratch: &mut Scratch,
) -> Vec<Result<(), Refusal>> {
    let PullContext { view, moment, .. } = ask;
    let mut at = 0;
    let make = |group: &PullGroup| {
        let to = at + group.keys.get() as usize;
        let statuses = &reply[ask.layout.statuses_at..][at..to];
        let missing = view.keys[at..to].iter().zip(statuses);
        let missing = missing.filter(|(_, status)| **status == Status::Missing as u8);
        let keys: Vec<U64> = missing.map(|(key, _)| *key).collect();
        at = to;
        if keys.is_empty() {
            return Ok(());
        }
        moment.check_lease()?;
        may_insert.as_ref().map_err(Refusal::clone)?;
        let shard = group.shard.get();
        let epoch = Epoch(group.epoch.get());
        commit.order(ask.table.mutable(shard, epoch)?, |core| {
            core.init(epoch, &keys, moment.now_ms, &mut scratch.work)
        })
    };
    view.groups.iter().map(make).collect()
}

/// Writes the answer's header, now that the refusals are known.
#[inline(always)]
pub fn finish(view: &PullView<'_>, layout: Layout, refusals_bytes: usize, reply: &mut [u8]) {
    let header = PulledHeader {
        groups: view.header.groups,
        keys: view.header.keys,
        row_bytes: (layout.row_bytes as u32).into(),
        refusals_bytes: (refusals_bytes as u32).into(),
    };
    reply[..size_of::<PulledHeader>()].copy_from_slice(header.as_bytes());
}

/// One group's keys and its slices of the answer.
pub(super) struct GroupReply<'a> {
    pub(super) keys: &'a [U64],
    pub(super) rows: &'a mut [u8],
    pub(super) statuses: &'a mut [u8],
    pub(super) row_bytes: usize,
}

/// Where a group notes the rows that must be read from disk.
struct OnDisk<'a> {
    /// The group's number in the pull.
    number: usize,
    /// Where its rows begin in the answer.
    offset: usize,
    reads: &'a mut Option<Box<RowReads>>,
}

impl GroupReply<'_> {
    /// Copies the rows from a shard in memory. `locals` replaces the keys of a dense table.
    pub(super) fn read(
        &mut self,
        source: Source<'_>,
        locals: Option<&Vec<u64>>,
    ) -> Result<BatchOutcome, ReadError> {
        let (rows, statuses) = (&mut *self.rows, &mut *self.statuses);
        match (source, locals) {
            (Source::Sealed(shard), Some(locals)) => shard.read_batch(locals, rows, statuses),
            (Source::Sealed(shard), None) => shard.read_batch(self.keys, rows, statuses),
            (Source::Mutable(own), Some(locals)) => own.reader.read_batch(locals, rows, statuses),
            (Source::Mutable(own), None) => own.reader.read_batch(self.keys, rows, statuses),
        }
    }

    /// Writes the rows of missing keys and of the padding key, after the others were `read`.
    #[inline]
    pub(super) fn complete(
        &mut self,
        rules: &TableRules,
        view: &PullView<'_>,
        read: BatchOutcome,
    ) -> BatchOutcome {
        if read.missing > 0 {
            fill_missing(rules, missing(rules, view), self);
        }
        (rules.padding_key).map_or(read, |padding| pad(padding, self, read))
    }
}

/// The rows that a group reads. Mutable ones need the primary's lease (I-3), or a bound (I-15).
#[inline(always)]
pub(super) fn source_of<'t>(
    table: &'t Table,
    view: &PullView<'_>,
    group: &PullGroup,
    moment: Moment,
) -> Result<Source<'t>, Refusal> {
    if view.header.max_staleness_ms().is_some() {
        if let Some(copy) = table.recent_copy(view, group, || moment) {
            return Ok(Source::Mutable(copy));
        }
        table.check_not_stale(group, moment)?;
    }
    let generation = TableGeneration(view.header.generation.get());
    let source = table.source(generation, group.shard.get(), Epoch(group.epoch.get()))?;
    if matches!(source, Source::Mutable(_)) {
        moment.check_lease()?;
    }
    Ok(source)
}

fn read_group(
    ask: PullContext<'_>,
    group: &PullGroup,
    source: Source<'_>,
    mut part: GroupReply<'_>,
    on_disk: OnDisk<'_>,
    scratch: &mut Scratch,
) -> Result<BatchOutcome, Refusal> {
    let PullContext { table, view, .. } = ask;
    let shard = group.shard.get();
    let generation = TableGeneration(view.header.generation.get());
    let rules = &*table.rules;
    let local_keys = match (&source, rules.dense) {
        (Source::Sealed(sealed), Some(layout)) if generation != table.generation => {
            // The previous version may have a different row count, so take it from that version's
            // shard.
            let mut rules = rules.clone();
            rules.dense = Some(layout.with_rows(layout.row_of(shard, sealed.rows())));
            local_keys(&rules, shard, part.keys, &mut scratch.local_keys)?
        }
        _ => local_keys(rules, shard, part.keys, &mut scratch.local_keys)?,
    };
    let disk = match source {
        Source::Sealed(sealed) => sealed.disk(),
        Source::Mutable(_) => None,
    };
    let read = match (source, disk) {
        (_, Some(disk)) => locate_on_disk(rules, disk, &mut part, local_keys, on_disk),
        (Source::Mutable(mutable), _) if part.row_bytes > rules.row_bytes => {
            read_with_state(rules, mutable, &mut part, &mut scratch.slots, local_keys)
        }
        _ => (part.read(source, local_keys)).map_err(|error| read_refused(&error, shard))?,
    };
    Ok(part.complete(rules, view, read))
}

/// Sets the status of each key of a shard on disk, copies the hot rows, and notes the others.
fn locate_on_disk(
    rules: &TableRules,
    disk: &Arc<DiskRows>,
    part: &mut GroupReply<'_>,
    locals: Option<&Vec<u64>>,
    on_disk: OnDisk<'_>,
) -> BatchOutcome {
    let mut found = 0;
    part.statuses.fill(Status::Missing as u8);
    // A stored row of the padding key must not replace its zeros later.
    let keys = part.keys.iter().enumerate();
    let keys = keys.filter(|(_, key)| Some(key.get()) != rules.padding_key);
    let rows = keys.filter_map(|(at, key)| {
        let slot = disk.locate(locals.map_or(key.get(), |locals| locals[at]))?;
        part.statuses[at] = Status::Found as u8;
        found += 1;
        Some((slot, at))
    });
    let cold = disk.read_hot(&Vec::from_iter(rows), part.rows);
    if !cold.is_empty() {
        let with_offset = |(slot, at)| (slot, on_disk.offset + at * part.row_bytes);
        let reads = on_disk.reads.get_or_insert_default();
        reads.add(disk, on_disk.number, cold.into_iter().map(with_offset));
    }
    let missing = part.keys.len() - found;
    BatchOutcome { found, missing }
}

/// Checks that the keys belong to the shard. For a dense table, returns their local row numbers.
pub(super) fn local_keys<'a>(
    rules: &TableRules,
    shard: u32,
    keys: &[U64],
    locals: &'a mut Vec<u64>,
) -> Result<Option<&'a Vec<u64>>, Refusal> {
    if rules.dense.is_none() {
        return keys
            .iter()
            .try_for_each(|key| rules.place(key.get(), shard).map(|_| ()))
            .map(|()| None);
    }
    locals.resize(keys.len(), 0);
    for (key, local) in keys.iter().zip(locals.iter_mut()) {
        *local = rules.place(key.get(), shard)?;
    }
    Ok(Some(locals))
}

/// Reads the row and optimizer state of each key. Only the writer can read state, so this locks the
/// shard.
fn read_with_state(
    rules: &TableRules,
    shard: &MutableShard,
    part: &mut GroupReply<'_>,
    slots: &mut Vec<Option<mneme_memory::Slot>>,
    locals: Option<&Vec<u64>>,
) -> BatchOutcome {
    let keys;
    let local_keys = match locals {
        Some(locals) => locals,
        None => {
            keys = part.keys.iter().map(|key| key.get()).collect();
            &keys
        }
    };
    let core = shard.core();
    core.rows().locate_each(local_keys, slots);
    let mut read = BatchOutcome::default();
    let rows = part.rows.chunks_exact_mut(part.row_bytes);
    for ((slot, out), status) in slots.iter().zip(rows).zip(part.statuses.iter_mut()) {
        match slot {
            Some(slot) => {
                let (row, state) = out.split_at_mut(rules.row_bytes);
                core.rows().read(*slot, row, state);
                *status = Status::Found as u8;
                read.found += 1;
            }
            None => {
                *status = Status::Missing as u8;
                read.missing += 1;
            }
        }
    }
    read
}

/// Answers keys without a row: the default row, or zeros.
fn fill_missing(rules: &TableRules, missing: Missing, part: &mut GroupReply<'_>) {
    let rows = part.rows.chunks_exact_mut(part.row_bytes);
    for (row, status) in rows.zip(part.statuses.iter_mut()) {
        if *status != Status::Missing as u8 {
            continue;
        }
        row.fill(0);
        if missing == Missing::Default {
            row[..rules.row_bytes].copy_from_slice(&rules.default_row);
            *status = Status::Default as u8;
        }
    }
}

/// The padding key always reads as zeros and counts as found.
fn pad(padding: u64, part: &mut GroupReply<'_>, mut read: BatchOutcome) -> BatchOutcome {
    let rows = part.rows.chunks_exact_mut(part.row_bytes);
    for ((key, row), status) in part.keys.iter().zip(rows).zip(part.statuses.iter_mut()) {
        if key.get() == padding {
            row.fill(0);
            if *status != Status::Found as u8 {
                *status = Status::Found as u8;
                read.found += 1;
                read.missing -= 1;
            }
        }
    }
    read
}

fn read_refused(error: &ReadError, shard: u32) -> Refusal {
    match error {
        // The table has changed, and the shard's region was dropped meanwhile.
        ReadError::Gone(_) => Refusal::NotServed {
            shard: ShardIndex(shard),
        },
        other => Refusal::internal(other.to_string()),
    }
}

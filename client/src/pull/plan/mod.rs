//! The plan of a call: each table's keys without duplicates, grouped by shard and node, and cut
//! into frames.
//!
//! Planning does no I/O. The vectors of a [`Plan`] are reused from call to call, so that grouping
//! allocates nothing per row or table. A position is an index into the caller's keys of one table.

use std::num::NonZeroU16;
use std::ops::Range;

use mneme_net::rdma::Read;
use mneme_proto::frame::{Missing, PULL_WITH_SLOTS, PULL_WITH_STATE, PullGroup, PullHeader};
use mneme_proto::map::TableState;
use mneme_proto::mix64::mix64;
use zerocopy::little_endian::U64;
use zerocopy::{Immutable, IntoBytes};

use super::reused::{Kept, Reused};
use crate::limits::pull_frame_keys;
use crate::options::PathChoice;
use crate::router::{OutOfRange, Router};

/// The options that all frames of a pull share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FrameOptions {
    pub(crate) missing: Missing,
    pub(crate) with_state: bool,
    pub(crate) max_staleness_ms: Option<NonZeroU16>,
    /// The path that the frames take.
    pub(crate) path: PathChoice,
}

impl FrameOptions {
    /// The routes that frames with these options take by the map of `router`.
    #[inline]
    pub(crate) fn routes(self, router: &Router) -> &Router {
        let any_copy = self.max_staleness_ms.and(router.any_copy.as_deref());
        any_copy.unwrap_or(router)
    }

    /// Whether the path allows a read in place. Optimizer state is private to the node.
    #[inline]
    pub(crate) const fn may_be_in_place(self) -> bool {
        matches!(self.path, PathChoice::Auto | PathChoice::Local) && !self.with_state
    }

    /// Bytes of a row as answered: a sealed table has no optimizer state.
    pub(crate) fn row_bytes(self, router: &Router) -> usize {
        let state = if self.with_state && router.state != TableState::Sealed {
            router.spec.state_bytes()
        } else {
            0
        };
        router.default_row.len() + state as usize
    }
}

/// The keys of one shard: `plan.keys[keys]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) shard: u32,
    /// The node's index in the router.
    pub(crate) node: u32,
    pub(crate) keys: Range<usize>,
}

/// One frame: some keys of some groups of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FramePlan {
    pub(crate) node: u32,
    /// The range of groups. `keys` may cover only a part of the first and the last one.
    pub(crate) groups: Range<usize>,
    pub(crate) keys: Range<usize>,
    /// Whether its keys were served, or have failed.
    pub(crate) is_settled: bool,
    /// For a hedge, the index of the frame of which it repeats a group at another copy.
    pub(crate) hedge_of: Option<usize>,
    /// The number of its own hedges that are not served yet.
    pub(crate) hedges: usize,
    /// Whether one of its hedges has failed for good.
    pub(crate) has_failed_hedge: bool,
    /// How many other copies were asked for its keys before.
    pub(crate) copy: usize,
}

/// The ranges of a [`Plan`] that one table's keys have filled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) duplicates: Range<usize>,
    pub(crate) groups: Range<usize>,
    pub(crate) cuts: Range<usize>,
}

/// The keys of some tables in frame order, one table after the other.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Keys without duplicates, by node, then shard, then request order.
    pub(crate) keys: Vec<U64>,
    /// The position of each of `keys` in the request.
    pub(crate) positions: Vec<u32>,
    /// Positions that repeat an earlier one: `(position, the first position of its key)`.
    pub(crate) duplicates: Vec<(u32, u32)>,
    pub(crate) groups: Vec<Group>,
    pub(crate) cuts: Vec<FramePlan>,
    /// A reusable buffer for the pull's RDMA READs.
    pub(crate) reads: Vec<Read>,
    /// Open addressing over keys: position + 1 of a key's first occurrence, 0 is free.
    firsts: Vec<u32>,
    /// For each requested key, the rank of its shard in frame order, or [`DUPLICATE`].
    ranks: Vec<u32>,
    /// For each rank, its number of keys. `lay_groups` turns that into the index for its next key,
    /// counted from the table's first.
    counts: Vec<u32>,
}

const DUPLICATE: u32 = u32::MAX;

impl Plan {
    /// Adds a table's `keys`, or those at `pending` only.
    ///
    /// # Errors
    /// The first row id that a dense table does not have; nothing is to be sent then.
    #[inline]
    pub(crate) fn group(
        &mut self,
        router: &Router,
        keys: &[u64],
        pending: Option<&[u32]>,
        row_bytes: usize,
    ) -> Result<Part, OutOfRange> {
        let (&[key], None) = (keys, pending) else {
            return self.group_many(router, keys, pending, row_bytes);
        };
        let shard = router.shard(key)?;
        let node = router.node_of(shard);
        let next = |at: usize| at..at + 1;
        let (keys, groups) = (next(self.keys.len()), next(self.groups.len()));
        let cuts = next(self.cuts.len());
        self.keys.push(key.into());
        self.positions.push(0);
        self.cuts.push(FramePlan {
            node,
            groups: groups.clone(),
            keys: keys.clone(),
            ..FramePlan::default()
        });
        self.groups.push(Group { shard, node, keys });
        Ok(Part {
            duplicates: 0..0,
            groups,
            cuts,
        })
    }

    fn group_many(
        &mut self,
        router: &Router,
        keys: &[u64],
        pending: Option<&[u32]>,
        row_bytes: usize,
    ) -> Result<Part, OutOfRange> {
        let wanted = pending.map_or(keys.len(), <[u32]>::len);
        let (first_key, first_group) = (self.keys.len(), self.groups.len());
        let first_duplicate = self.duplicates.len();
        let slots = (wanted * 2).next_power_of_two();
        self.ranks.clear();
        self.ranks.reserve(wanted);
        self.firsts.clear();
        self.firsts.resize(slots, 0);
        self.counts.clear();
        self.counts.resize(router.shards() as usize, 0);
        match pending {
            None => self.rank_all(router, keys, 0..keys.len() as u32)?,
            Some(positions) => self.rank_all(router, keys, positions.iter().copied())?,
        }
        self.lay_groups(router);
        match pending {
            None => self.arrange(first_key, keys, 0..keys.len() as u32),
            Some(positions) => self.arrange(first_key, keys, positions.iter().copied()),
        }
        let groups = first_group..self.groups.len();
        Ok(Part {
            duplicates: first_duplicate..self.duplicates.len(),
            cuts: self.cut(groups.clone(), pull_frame_keys(row_bytes)),
            groups,
        })
    }

    /// First pass: finds each key's shard, and the repeats.
    fn rank_all(
        &mut self,
        router: &Router,
        keys: &[u64],
        positions: impl Iterator<Item = u32>,
    ) -> Result<(), OutOfRange> {
        let mask = self.firsts.len() - 1;
        for position in positions {
            let key = keys[position as usize];
            let mixed = mix64(key);
            let mut slot = mixed as usize & mask;
            let rank = loop {
                match self.firsts[slot] {
                    0 => {
                        self.firsts[slot] = position + 1;
                        break router.rank(router.shard_of(key, mixed)?);
                    }
                    first if keys[first as usize - 1] == key => {
                        self.duplicates.push((position, first - 1));
                        break DUPLICATE;
                    }
                    _ => slot = (slot + 1) & mask,
                }
            };
            if rank != DUPLICATE {
                self.counts[rank as usize] += 1;
            }
            self.ranks.push(rank);
        }
        Ok(())
    }

    /// Builds the groups from `counts`, and turns each count into the index for its next key.
    fn lay_groups(&mut self, router: &Router) {
        let first = self.keys.len();
        let mut next = first;
        for (rank, count) in self.counts.iter_mut().enumerate() {
            let keys = next..next + *count as usize;
            *count = (next - first) as u32;
            next = keys.end;
            if !keys.is_empty() {
                let shard = router.shard_at(rank as u32);
                self.groups.push(Group {
                    shard,
                    node: router.node_of(shard),
                    keys,
                });
            }
        }
        self.keys.resize(next, U64::ZERO);
        self.positions.resize(next, 0);
    }

    /// Second pass: puts keys and positions into frame order.
    fn arrange(&mut self, first: usize, keys: &[u64], positions: impl Iterator<Item = u32>) {
        let (to_keys, to_positions) = (&mut self.keys[first..], &mut self.positions[first..]);
        for (position, &rank) in positions.zip(&self.ranks) {
            if rank == DUPLICATE {
                continue;
            }
            let next = &mut self.counts[rank as usize];
            to_keys[*next as usize] = keys[position as usize].into();
            to_positions[*next as usize] = position;
            *next += 1;
        }
    }

    /// Adds the frames of a table's groups, of at most `keys_max` keys and one node each. Frames of
    /// different nodes are interleaved, so that all nodes work from the start.
    pub(super) fn cut(&mut self, groups: Range<usize>, keys_max: usize) -> Range<usize> {
        let first_cut = self.cuts.len();
        let (mut at, mut nodes) = (groups.start, 0);
        while at < groups.end {
            let node = self.groups[at].node;
            let more = self.groups[at..groups.end]
                .iter()
                .take_while(|g| g.node == node)
                .count();
            let first = at;
            let last = at + more;
            let mut start = self.groups[first].keys.start;
            let end = self.groups[last - 1].keys.end;
            let mut group = first;
            while start < end {
                let stop = end.min(start + keys_max);
                let from = group;
                while self.groups[group].keys.end < stop {
                    group += 1;
                }
                self.cuts.push(FramePlan {
                    node,
                    groups: from..group + 1,
                    keys: start..stop,
                    ..FramePlan::default()
                });
                if self.groups[group].keys.end == stop {
                    group += 1;
                }
                start = stop;
            }
            at = last;
            nodes += 1;
        }
        if self.cuts.len() - first_cut > nodes {
            interleave(&mut self.cuts, first_cut);
        }
        first_cut..self.cuts.len()
    }

    /// Whether a frame is not settled, and neither is the one that it is a hedge of.
    #[inline]
    pub(super) fn is_wanted(&self, mut frame: usize) -> bool {
        while !self.cuts[frame].is_settled {
            match self.cuts[frame].hedge_of {
                Some(first) => frame = first,
                None => return true,
            }
        }
        false
    }

    /// The groups of a frame, trimmed to the frame's keys.
    pub(crate) fn groups_of<'a>(&'a self, cut: &'a FramePlan) -> impl Iterator<Item = Group> + 'a {
        self.groups[cut.groups.clone()].iter().map(|group| Group {
            keys: group.keys.start.max(cut.keys.start)..group.keys.end.min(cut.keys.end),
            ..group.clone()
        })
    }

    /// Appends the body of a frame to `body`, and returns its size.
    #[inline]
    pub(crate) fn encode(
        &self,
        router: &Router,
        cut: &FramePlan,
        options: FrameOptions,
        with_slots: bool,
        body: &mut Vec<u8>,
    ) -> usize {
        let groups = cut.groups.len();
        let keys = cut.keys.len();
        let bytes = size_of::<PullHeader>() + groups * size_of::<PullGroup>() + keys * 8;
        body.reserve(bytes);
        let header = header(router, [groups, keys], options, with_slots);
        body.extend_from_slice(header.as_bytes());
        for group in self.groups_of(cut) {
            let group = PullGroup {
                shard: group.shard.into(),
                keys: (group.keys.len() as u32).into(),
                epoch: router.epoch(group.shard).into(),
            };
            body.extend_from_slice(group.as_bytes());
        }
        body.extend_from_slice(self.keys[cut.keys.clone()].as_bytes());
        bytes
    }

    /// Whether all shards of a frame have a further copy to ask.
    #[inline]
    pub(super) fn has_others(&self, routes: &Router, cut: &FramePlan) -> bool {
        routes.reads_any_copy()
            && (self.groups_of(cut)).all(|group| routes.others(group.shard).len() > cut.copy)
    }
}

#[inline]
fn header(router: &Router, sizes: [usize; 2], options: FrameOptions, slots: bool) -> PullHeader {
    let mut header = PullHeader {
        table: router.table.0.into(),
        generation: router.generation.0.into(),
        groups: (sizes[0] as u32).into(),
        keys: (sizes[1] as u32).into(),
        missing: options.missing as u8,
        flags: u8::from(options.with_state) * PULL_WITH_STATE + u8::from(slots) * PULL_WITH_SLOTS,
        reserved: PullHeader::revision_bytes(router.named_revision()),
    };
    if let Some(bound_ms) = (options.max_staleness_ms).filter(|_| router.generation.0 == 0) {
        header.set_max_staleness(bound_ms.get());
    }
    header
}

/// [`Plan::encode`] for one key, which needs no plan.
#[inline]
pub(super) fn encode_lone_key(
    router: &Router,
    (shard, key): (u32, u64),
    options: FrameOptions,
    body: &mut Vec<u8>,
) -> usize {
    #[derive(IntoBytes, Immutable)]
    #[repr(C)]
    struct LoneKey(PullHeader, PullGroup, U64);

    let group = PullGroup {
        shard: shard.into(),
        keys: 1.into(),
        epoch: router.epoch(shard).into(),
    };
    let pull = LoneKey(header(router, [1, 1], options, false), group, key.into());
    body.extend_from_slice(pull.as_bytes());
    size_of::<LoneKey>()
}

impl Reused for Plan {
    fn kept() -> &'static std::thread::LocalKey<Kept<Self>> {
        thread_local!(static KEPT: Kept<Plan> = const { Kept::new() });
        &KEPT
    }

    #[inline]
    fn room(&self) -> usize {
        (self.keys.capacity() + self.duplicates.capacity()).max(self.firsts.capacity() / 4)
    }

    #[inline]
    fn clear(&mut self) {
        self.keys.clear();
        self.positions.clear();
        self.duplicates.clear();
        self.groups.clear();
        self.cuts.clear();
    }
}

/// The plans of a call. The first attempts of all its tables share one. A table that is tried again
/// gets its own, so that retries do not pile up.
#[derive(Default)]
pub(super) struct Plans {
    shared: Plan,
    of_retries: Vec<Plan>,
}

/// Which of a call's [`Plans`] a table uses. By default that is the shared one.
#[derive(Clone, Copy, Default)]
pub(super) struct PlanId(Option<u32>);

impl Plans {
    #[inline]
    pub(super) const fn shared(&mut self) -> &mut Plan {
        &mut self.shared
    }

    #[inline]
    pub(super) fn room(&self) -> usize {
        self.shared.room()
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.shared.clear();
        if !self.of_retries.is_empty() {
            self.of_retries = Vec::new();
        }
    }

    #[inline]
    pub(super) fn get(&mut self, id: PlanId) -> &mut Plan {
        match id.0 {
            None => &mut self.shared,
            Some(at) => &mut self.of_retries[at as usize],
        }
    }

    /// Gives a table an empty plan for its next attempt.
    #[cold]
    pub(super) fn renew(&mut self, id: &mut PlanId) {
        id.0.get_or_insert_with(|| {
            self.of_retries.push(Plan::default());
            self.of_retries.len() as u32 - 1
        });
        self.get(*id).clear();
    }
}

/// Orders the frames from `first` on by turns: the first of each node, then the second, and so on.
fn interleave(cuts: &mut Vec<FramePlan>, first: usize) {
    let mut turns: Vec<(usize, FramePlan)> = Vec::with_capacity(cuts.len() - first);
    for cut in cuts.drain(first..) {
        let turn = match turns.last() {
            Some((turn, before)) if before.node == cut.node => turn + 1,
            _ => 0,
        };
        turns.push((turn, cut));
    }
    turns.sort_by_key(|(turn, _)| *turn); // stable: nodes keep their order within a turn
    cuts.extend(turns.into_iter().map(|(_, cut)| cut));
}

#[cfg(test)]
mod tests;

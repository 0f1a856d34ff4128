//! The plan of a pull: its keys without duplicates, grouped by shard and node, cut into frames.
//!
//! Planning does no I/O. The vectors of a [`Plan`] are reused from call to call, so that grouping
//! allocates nothing per row. A position is an index into the caller's keys.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_net::rdma::Read;
use mneme_proto::frame::{Missing, PULL_WITH_SLOTS, PULL_WITH_STATE, PullGroup, PullHeader};
use mneme_proto::map::TableState;
use mneme_proto::mix64::mix64;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use crate::limits::{PLAN_KEYS_KEPT, PLANS_KEPT, pull_frame_keys};
use crate::options::PathChoice;
use crate::router::{OutOfRange, Router};

/// The options that all frames of a pull share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FrameOptions {
    pub(crate) missing: Missing,
    pub(crate) with_state: bool,
    /// The path that the frames take.
    pub(crate) path: PathChoice,
}

impl FrameOptions {
    /// Bytes of a row as answered: a sealed table has no optimizer state.
    pub(crate) fn row_bytes(self, router: &Router) -> usize {
        let state = if self.with_state && router.state != TableState::Sealed {
            router.spec.state_bytes()
        } else {
            0
        };
        router.spec.row_bytes() as usize + state as usize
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FramePlan {
    pub(crate) node: u32,
    /// The range of groups. `keys` may cover only a part of the first and the last one.
    pub(crate) groups: Range<usize>,
    pub(crate) keys: Range<usize>,
}

/// A pull's keys in frame order.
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
    /// For each rank, its number of keys. `lay_groups` turns that into the index for its next key.
    counts: Vec<u32>,
}

const DUPLICATE: u32 = u32::MAX;

impl Plan {
    /// Plans a pull of `keys`, or of those at `pending` only.
    ///
    /// # Errors
    /// The first row id that a dense table does not have; nothing is to be sent then.
    pub(crate) fn group(
        &mut self,
        router: &Router,
        keys: &[u64],
        pending: Option<&[u32]>,
        row_bytes: usize,
    ) -> Result<(), OutOfRange> {
        let wanted = pending.map_or(keys.len(), <[u32]>::len);
        let slots = (wanted * 2).next_power_of_two();
        self.duplicates.clear();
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
            None => self.arrange(keys, 0..keys.len() as u32),
            Some(positions) => self.arrange(keys, positions.iter().copied()),
        }
        self.cut(pull_frame_keys(row_bytes));
        Ok(())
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
        self.groups.clear();
        let mut next = 0;
        for (rank, count) in self.counts.iter_mut().enumerate() {
            let keys = next..next + *count as usize;
            *count = next as u32;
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
        self.keys.clear();
        self.keys.resize(next, U64::ZERO);
        self.positions.clear();
        self.positions.resize(next, 0);
    }

    /// Second pass: puts keys and positions into frame order.
    fn arrange(&mut self, keys: &[u64], positions: impl Iterator<Item = u32>) {
        for (position, &rank) in positions.zip(&self.ranks) {
            if rank == DUPLICATE {
                continue;
            }
            let next = &mut self.counts[rank as usize];
            self.keys[*next as usize] = keys[position as usize].into();
            self.positions[*next as usize] = position;
            *next += 1;
        }
    }

    /// Cuts the groups into frames of at most `keys_max` keys, one node each. Frames of different
    /// nodes are interleaved, so that all nodes work from the start.
    pub(super) fn cut(&mut self, keys_max: usize) {
        self.cuts.clear();
        let mut at = 0;
        while at < self.groups.len() {
            let node = self.groups[at].node;
            let more = self.groups[at..]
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
                });
                if self.groups[group].keys.end == stop {
                    group += 1;
                }
                start = stop;
            }
            at = last;
        }
        if self.cuts.len() > 2 {
            interleave(&mut self.cuts);
        }
    }

    /// The groups of a frame, trimmed to the frame's keys.
    pub(crate) fn groups_of<'a>(&'a self, cut: &'a FramePlan) -> impl Iterator<Item = Group> + 'a {
        self.groups[cut.groups.clone()].iter().map(|group| Group {
            keys: group.keys.start.max(cut.keys.start)..group.keys.end.min(cut.keys.end),
            ..group.clone()
        })
    }

    /// The body of a frame.
    pub(crate) fn body(
        &self,
        router: &Router,
        cut: &FramePlan,
        options: FrameOptions,
        with_slots: bool,
    ) -> Bytes {
        let groups = cut.groups.len();
        let keys = cut.keys.len();
        let bytes = size_of::<PullHeader>() + groups * size_of::<PullGroup>() + keys * 8;
        let mut body = Vec::with_capacity(bytes);
        let header = PullHeader {
            table: router.table.0.into(),
            generation: router.generation.0.into(),
            groups: (groups as u32).into(),
            keys: (keys as u32).into(),
            missing: options.missing as u8,
            flags: u8::from(options.with_state) * PULL_WITH_STATE
                + u8::from(with_slots) * PULL_WITH_SLOTS,
            reserved: PullHeader::revision_bytes(router.named_revision()),
        };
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
        body.into()
    }

    /// Whether the plan's buffers have grown too large to keep for reuse.
    fn is_oversized(&self) -> bool {
        self.keys.capacity() > PLAN_KEYS_KEPT || self.firsts.capacity() > 4 * PLAN_KEYS_KEPT
    }
}

/// The plans of a client's earlier calls, kept so that later calls reuse their allocations.
#[derive(Debug, Default)]
pub(crate) struct PlanPool(Mutex<Vec<Plan>>);

impl PlanPool {
    /// Takes a plan from the pool, or creates one if the pool is empty.
    pub(crate) fn take(self: &Arc<Self>) -> PooledPlan {
        let plan = self.plans().pop().unwrap_or_default();
        PooledPlan {
            plan,
            home: self.clone(),
        }
    }

    fn plans(&self) -> MutexGuard<'_, Vec<Plan>> {
        lock(&self.0)
    }
}

/// A plan that goes back to its pool when the call ends.
pub(crate) struct PooledPlan {
    plan: Plan,
    home: Arc<PlanPool>,
}

impl Deref for PooledPlan {
    type Target = Plan;

    fn deref(&self) -> &Plan {
        &self.plan
    }
}

impl DerefMut for PooledPlan {
    fn deref_mut(&mut self) -> &mut Plan {
        &mut self.plan
    }
}

impl Drop for PooledPlan {
    fn drop(&mut self) {
        let mut kept = self.home.plans();
        if kept.len() < PLANS_KEPT && !self.plan.is_oversized() {
            kept.push(std::mem::take(&mut self.plan));
        }
    }
}

/// Orders frames round-robin: the first frame of each node, then the second of each, and so on.
fn interleave(cuts: &mut Vec<FramePlan>) {
    let mut turns: Vec<(usize, FramePlan)> = Vec::with_capacity(cuts.len());
    for cut in cuts.drain(..) {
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

//! The shards of a table that are mapped into this process, and reading rows from them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mneme_host::pieces::{is_large, share, step};
use mneme_memory::attached::{Attached, BatchKeys, UNSETTLED, gather, gather_one, lend};
use mneme_proto::dense::DenseLayout;
use mneme_proto::frame::{Missing, Status};
use mneme_proto::ids::RegionId;
use mneme_proto::map::TableState;

use super::session::ReadSession;
use crate::limits::{KEY_READ_BYTES, READ_KEYS};
use crate::options::Out;
use crate::paths::frames::links::NodeLink;
use crate::paths::lease::Rows;
use crate::router::Router;

/// The mapped shards of one table under one map. The set is replaced, never modified, so a sealed
/// table's shards are of one generation (I-8).
#[derive(Debug)]
pub(crate) struct MappedShards {
    pub(crate) router: Arc<Router>,
    pub(crate) rows: Rows,
    /// Each shard's mapping; `None` if the shard is on another host or has no memory.
    pub(super) shards: Vec<Option<Attached>>,
    /// For each mapped shard, the index of its node in `nodes`, and its region.
    pub(super) regions: Vec<Option<(u32, RegionId)>>,
    /// The nodes that own the mapped memory, with their sessions.
    pub(super) nodes: Vec<(Arc<NodeLink>, ReadSession)>,
    /// Whether some shards are not mapped but might become mappable later.
    pub(crate) is_partial: bool,
    /// Set once a node asks for any of these regions back. A later lease does not cover them.
    pub(super) is_wanted_back: AtomicBool,
}

impl MappedShards {
    /// Reads the mapped rows of `keys` into `out`, in request order, and adds the positions of the
    /// keys that it could not resolve to `rest`. The result may be used only if
    /// [`MappedShards::is_valid`] is true afterwards. Returns false if a row is out of range.
    ///
    /// A duplicate key is read again, so in a mutable table its later position may show a newer
    /// row.
    #[inline(always)]
    pub(crate) fn read(
        &self,
        keys: &[u64],
        missing: Missing,
        out: &mut Out<'_>,
        rest: &mut Vec<u32>,
    ) -> bool {
        let router = &*self.router;
        if let [key] = *keys
            && Some(key) != router.spec.padding_key
            && let Some((shard, place)) = router.place(key)
            && let Some(shard) = &self.shards[shard as usize]
            && let byte = gather_one(shard, place, out.rows)
            && is_settled(byte, missing)
        {
            out.statuses[0] = status_of(byte, out.rows, router, missing);
            return true;
        }
        if is_large(out.rows.len() + keys.len() * KEY_READ_BYTES) {
            return self.read_side_by_side(keys, missing, out, rest);
        }
        self.read_batches(keys, missing, out, rest)
    }

    #[inline(never)]
    fn read_side_by_side(
        &self,
        keys: &[u64],
        missing: Missing,
        out: &mut Out<'_>,
        rest: &mut Vec<u32>,
    ) -> bool {
        let (bytes, row_bytes) = (out.rows.len() + keys.len() * KEY_READ_BYTES, out.row_bytes);
        let step = step(bytes, keys.len());
        let mut rests = vec![None; keys.len().div_ceil(step)];
        let outs = (out.rows.chunks_mut(step * row_bytes)).zip(out.statuses.chunks_mut(step));
        let pieces = keys.chunks(step).zip(outs).zip(&mut rests);
        share(bytes, pieces, |((keys, (rows, statuses)), rest)| {
            let mut out = Out {
                rows,
                statuses,
                row_bytes,
            };
            let mut own = Vec::new();
            *rest = (self.read_batches(keys, missing, &mut out, &mut own)).then_some(own);
        });
        for (own, first) in rests.iter().zip((0..).step_by(step)) {
            rest.extend(own.iter().flatten().map(|at| first + at));
        }
        rests.iter().all(Option::is_some)
    }

    fn read_batches(
        &self,
        keys: &[u64],
        missing: Missing,
        out: &mut Out<'_>,
        rest: &mut Vec<u32>,
    ) -> bool {
        let router = &*self.router;
        let dense = router.dense();
        if dense.is_some_and(|layout| keys.iter().any(|row| *row >= layout.rows())) {
            return false;
        }
        let mut bytes = [UNSETTLED; READ_KEYS];
        let rows = out.rows.chunks_mut(READ_KEYS * out.row_bytes);
        let batches = rows.zip(out.statuses.chunks_mut(READ_KEYS));
        for (at, (keys, (rows, statuses))) in keys.chunks(READ_KEYS).zip(batches).enumerate() {
            let bytes = &mut bytes[..keys.len()];
            let gathered = match dense {
                Some(layout) => {
                    let places = DenseKeys { layout, keys };
                    gather(&self.shards, &places, out.row_bytes, rows, bytes)
                }
                None => {
                    let places = HashedKeys { router, keys };
                    gather(&self.shards, &places, out.row_bytes, rows, bytes)
                }
            };
            let mut batch = MappedRead {
                keys,
                rows,
                statuses,
                row_bytes: out.row_bytes,
            };
            let padding = router.spec.padding_key;
            if gathered.found == keys.len() {
                batch.statuses.fill(Status::Found);
            } else {
                let first = at * READ_KEYS;
                let unsettled = batch.resolve(bytes, router, missing);
                let asked = unsettled.filter(|&index| Some(keys[index]) != padding);
                rest.extend(asked.map(|index| (first + index) as u32));
            }
            if let Some(padding) = padding {
                batch.pad(padding);
            }
        }
        true
    }

    /// Whether [`MappedShards::lend`] applies: every key has a stored row, and none changes.
    pub(crate) fn lends(&self) -> bool {
        let router = &*self.router;
        self.rows == Rows::Sealed && router.dense().is_some() && router.spec.padding_key.is_none()
    }

    /// Gives `take` the rows of `keys` without a copy. They count only if it returns true, and
    /// [`MappedShards::is_valid`] does afterwards.
    // Within its caller, the loop over the keys runs out of registers.
    #[inline(never)]
    pub(crate) fn lend(&self, keys: &[u64], take: impl FnOnce(&mut [&[u8]])) -> bool {
        self.router.dense().copied().is_some_and(|layout| {
            let place = move |key: &u64| layout.locate(*key).unwrap_or((u32::MAX, 0));
            lend(
                &self.shards,
                keys.iter().map(place),
                self.row_bytes() as u32,
                take,
            )
        })
    }

    /// Whether rows read before `now_ns` may be returned: all leases are valid and cover these
    /// regions (I-7).
    #[inline]
    pub(crate) fn is_valid(&self, now_ns: u64) -> bool {
        let valid =
            |(_, session): &(_, ReadSession)| session.holder().lease.is_valid(self.rows, now_ns);
        let leased = !self.nodes.is_empty() && self.nodes.iter().all(valid);
        // Check this after the leases: a renewal sets the flag before it extends the lease.
        leased && !self.is_wanted_back.load(Ordering::Relaxed)
    }

    /// Whether any lease is due for renewal. Also true if this set has no lease at all.
    #[inline]
    pub(crate) fn is_due(&self, now_ns: u64) -> bool {
        let due =
            |(_, session): &(_, ReadSession)| session.holder().lease.is_due(self.rows, now_ns);
        self.nodes.is_empty() || self.nodes.iter().any(due)
    }

    /// Whether a lease has expired, and may be renewed now.
    pub(crate) fn awaits_lease(&self, now_ns: u64) -> bool {
        !self.nodes.is_empty() && self.is_open() && self.is_due(now_ns) && !self.is_valid(now_ns)
    }

    /// Whether a shard is mapped.
    pub(crate) fn has(&self, shard: u32) -> bool {
        self.shards[shard as usize].is_some()
    }

    /// Bytes of a row.
    #[inline]
    pub(crate) fn row_bytes(&self) -> usize {
        self.router.default_row.len()
    }

    /// Records that a pull of `keys` keys took `took_ns`. All threads share the result.
    #[inline]
    pub(crate) fn observe(&self, keys: usize, row_bytes: usize, took_ns: u64) {
        let rows = keys as u64;
        let bytes = (keys * row_bytes) as u64;
        for (node, _) in &self.nodes {
            if let Some(cost) = node.local.load_cost() {
                node.local.rows.record(cost, rows, bytes, took_ns);
            }
        }
    }
}

impl MappedShards {
    pub(super) fn empty(router: Arc<Router>, nodes: Vec<(Arc<NodeLink>, ReadSession)>) -> Self {
        let shards = router.shards() as usize;
        Self {
            rows: match router.state {
                TableState::Sealed => Rows::Sealed,
                _ => Rows::Mutable,
            },
            shards: vec![None; shards],
            regions: vec![None; shards],
            is_partial: false,
            is_wanted_back: AtomicBool::new(false),
            nodes,
            router,
        }
    }

    /// Whether all sessions are open.
    pub(crate) fn is_open(&self) -> bool {
        self.nodes.iter().all(|(_, session)| session.is_open())
    }

    /// Whether this set's mapping of `shard` is still valid under `router` and `session`.
    pub(super) fn keeps(&self, shard: u32, session: &ReadSession, router: &Router) -> bool {
        let at = shard as usize;
        let before = &*self.router;
        let same = (before.state, before.generation, before.epoch(shard))
            == (router.state, router.generation, router.epoch(shard));
        let held =
            self.regions[at].is_some_and(|(node, _)| self.nodes[node as usize].1 == *session);
        same && held && self.shards[at].as_ref().is_some_and(Attached::is_live)
    }

    /// Copies the mappings that are still valid from an earlier set.
    pub(super) fn keep(&mut self, before: &Self) {
        for (at, (_, session)) in self.nodes.iter().enumerate() {
            for shard in 0..self.router.shards() {
                if before.keeps(shard, session, &self.router) {
                    let (_, region) = before.regions[shard as usize].expect("it keeps the shard");
                    self.regions[shard as usize] = Some((at as u32, region));
                    self.shards[shard as usize] = before.shards[shard as usize].clone();
                }
            }
        }
    }

    /// Whether `held` is a region of `session` for which `wanted` is true.
    fn is_one(
        &self,
        held: Option<(u32, RegionId)>,
        session: &ReadSession,
        wanted: impl Fn(RegionId) -> bool,
    ) -> bool {
        held.is_some_and(|(node, region)| self.nodes[node as usize].1 == *session && wanted(region))
    }

    /// Whether this set maps any region of `session` for which `wanted` is true.
    pub(super) fn lists(&self, session: &ReadSession, wanted: impl Fn(RegionId) -> bool) -> bool {
        let mut regions = self.regions.iter();
        regions.any(|held| self.is_one(*held, session, &wanted))
    }

    /// A copy of this set without the `wanted` regions of `session`; `None` if it maps none of
    /// them.
    pub(super) fn without(
        &self,
        session: &ReadSession,
        wanted: impl Fn(RegionId) -> bool,
    ) -> Option<Self> {
        if !self.lists(session, &wanted) {
            return None;
        }
        let mut made = Self::empty(self.router.clone(), self.nodes.clone());
        made.is_partial = true;
        for (shard, held) in self.regions.iter().enumerate() {
            if !self.is_one(*held, session, &wanted) {
                made.regions[shard] = *held;
                made.shards[shard] = self.shards[shard].clone();
            }
        }
        Some(made)
    }
}

/// Whether [`gather`] has answered for a key. Only a node creates a row.
#[inline(always)]
fn is_settled(byte: u8, missing: Missing) -> bool {
    byte != UNSETTLED && (missing != Missing::Init || byte == Status::Found as u8)
}

/// The status of a key that [`gather`] has read. An absent key gets its row as from a node.
#[inline(always)]
fn status_of(byte: u8, row: &mut [u8], router: &Router, missing: Missing) -> Status {
    const MISSING: u8 = Status::Missing as u8;
    match (byte, missing) {
        (MISSING, Missing::Default) => {
            row.copy_from_slice(&router.default_row);
            Status::Default
        }
        (MISSING, _) => {
            row.fill(0);
            Status::Missing
        }
        _ => Status::Found,
    }
}

/// Keys that are read at once.
struct MappedRead<'a, 'b> {
    keys: &'a [u64],
    rows: &'b mut [u8],
    statuses: &'b mut [Status],
    row_bytes: usize,
}

impl MappedRead<'_, '_> {
    /// Sets the statuses. Returns the indices of the keys that could not be resolved in place.
    fn resolve<'s>(
        &mut self,
        bytes: &'s [u8],
        router: &Router,
        missing: Missing,
    ) -> impl Iterator<Item = usize> + use<'s> {
        let rows = self.rows.chunks_exact_mut(self.row_bytes);
        for ((&byte, row), status) in bytes.iter().zip(rows).zip(self.statuses.iter_mut()) {
            *status = status_of(byte, row, router, missing);
        }
        (0..bytes.len()).filter(move |&index| !is_settled(bytes[index], missing))
    }

    /// The padding key always reads as zeros, with the status `Found`.
    fn pad(&mut self, padding: u64) {
        let rows = self.rows.chunks_exact_mut(self.row_bytes);
        for ((&key, row), status) in self.keys.iter().zip(rows).zip(self.statuses.iter_mut()) {
            if key == padding {
                row.fill(0);
                *status = Status::Found;
            }
        }
    }
}

struct DenseKeys<'a> {
    layout: &'a DenseLayout,
    keys: &'a [u64],
}

impl BatchKeys for DenseKeys<'_> {
    #[inline]
    fn count(&self) -> usize {
        self.keys.len()
    }

    #[inline]
    fn place(&self, index: usize) -> (u32, u64) {
        // Row ids were checked before. An invalid shard index would only leave the key unresolved.
        self.layout
            .locate(self.keys[index])
            .unwrap_or((u32::MAX, 0))
    }
}

struct HashedKeys<'a> {
    router: &'a Router,
    keys: &'a [u64],
}

impl BatchKeys for HashedKeys<'_> {
    #[inline]
    fn count(&self) -> usize {
        self.keys.len()
    }

    #[inline]
    fn place(&self, index: usize) -> (u32, u64) {
        let key = self.keys[index];
        (self.router.shard(key).unwrap_or(u32::MAX), key)
    }
}

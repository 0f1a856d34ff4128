//! Reads rows in place from the mapped memory of nodes on this host, without a request to the node.
//!
//! A table's shards are mapped once its pulls justify the cost. They are read under a lease, which
//! the pulls have renewed in the background.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::sync::lock;
use mneme_proto::frame::{Missing, Status};
use mneme_proto::map::TableState;
use mneme_proto::pooling::{Format, Piece, Sums};

use super::{PullArgs, check_missing};
use crate::clock::now_ns;
use crate::counts::are_all_found;
use crate::error::ClientError;
use crate::large;
use crate::limits::{IN_PLACE_PIECE_BYTES, READ_KEYS};
use crate::options::Out;
use crate::paths::rows::attach_policy::AttachDecision;
use crate::paths::rows::mapped::MappedShards;
use crate::router::Router;

/// Reads the rows of a pull without a buffer for all of them. Several threads may do so at once.
/// It is for bindings.
#[doc(hidden)]
#[derive(Debug)]
pub struct InPlace<'a> {
    mapped: &'a MappedShards,
    keys: &'a [u64],
    policy: Missing,
    absent: Mutex<Vec<usize>>,
    has_failed: AtomicBool,
}

impl InPlace<'_> {
    /// Gives `take` the rows at these `positions` in one or more pieces, each with its first
    /// position. Rows that may change are copied first.
    pub fn read(&self, positions: Range<usize>, take: &mut dyn FnMut(usize, &mut [&[u8]])) {
        if positions.is_empty() {
            take(positions.start, &mut []);
        } else if self.has_failed.load(Ordering::Relaxed) || !self.try_read(positions, take) {
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    fn try_read(&self, positions: Range<usize>, take: &mut dyn FnMut(usize, &mut [&[u8]])) -> bool {
        thread_local!(static PIECE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let (mapped, keys) = (self.mapped, &self.keys[positions.clone()]);
        if mapped.lends() {
            let mut pieces = keys.chunks(READ_KEYS).zip(positions.step_by(READ_KEYS));
            return pieces.all(|(keys, first)| mapped.lend(keys, |rows| take(first, rows)));
        }
        let row_bytes = mapped.row_bytes();
        let step = (IN_PLACE_PIECE_BYTES / row_bytes).clamp(1, keys.len());
        let (mut rows, mut statuses) = (PIECE.take(), vec![Status::Found; step]);
        rows.resize(rows.len().max(step * row_bytes), 0);
        let is_read = (keys.chunks(step).zip(positions.step_by(step))).all(|(keys, first)| {
            let mut piece = Out {
                rows: &mut rows[..keys.len() * row_bytes],
                statuses: &mut statuses[..keys.len()],
                row_bytes,
            };
            let rest = &mut Vec::new();
            let is_read = mapped.read(keys, self.policy, &mut piece, rest) && rest.is_empty();
            if is_read {
                if !are_all_found(piece.statuses) {
                    let all = (first..).zip(&*piece.statuses);
                    let absent = all.filter(|(_, status)| **status != Status::Found);
                    lock(&self.absent).extend(absent.map(|(at, _)| at));
                }
                take(
                    first,
                    &mut Vec::from_iter(piece.rows.chunks_exact(row_bytes)),
                );
            }
            is_read
        });
        PIECE.set(rows);
        is_read
    }
}

impl PullArgs<'_> {
    /// Whether mapped memory can answer the pull. It cannot if the pull may create rows in a sealed
    /// table, which the node refuses.
    #[inline]
    pub(super) fn may_read_in_place(&self) -> bool {
        self.options.may_be_in_place()
            && (self.options.missing != Missing::Init || self.is_mutable())
    }

    #[inline(never)]
    fn is_mutable(&self) -> bool {
        self.puller.map.router().state == TableState::Mutable
    }

    /// The first stage of every pull: reads the rows that are mapped under a valid lease. Returns
    /// the result if that was all. Unless a lease is due, it takes no lock and allocates nothing.
    /// The tables of a call pass on `clock_ns`, so that each reads the clock only once.
    #[inline(always)]
    pub(crate) fn read_in_place(
        &mut self,
        clock_ns: &mut Option<u64>,
    ) -> Option<Result<(), ClientError>> {
        let keys = self.keys;
        let missing = self.options.missing;
        self.checked_read(
            clock_ns,
            #[inline(always)]
            |mapped, out, rest| {
                // A later stage reports a wrong size, or a row that is out of range.
                out.rows.len() == keys.len() * out.row_bytes
                    && out.statuses.len() == keys.len()
                    && mapped.read(keys, missing, out, rest)
            },
        )?;
        if self.out.statuses == [Status::Found] {
            return Some(Ok(()));
        }
        let outcome = check_missing(keys, self.out.statuses, missing);
        if !self.has_call {
            self.puller.counts.count_missing(keys, self.out.statuses);
            if let Err(error) = &outcome {
                self.count_failure_in_place(error);
            }
        }
        Some(outcome)
    }

    /// Lets `work` read all rows in place. Returns the positions of the keys without a row, in any
    /// order. After `None`, what `work` has read is incomplete or invalid.
    pub(crate) fn read_pieces(&mut self, work: &mut dyn FnMut(&InPlace<'_>)) -> Option<Vec<usize>> {
        let (keys, policy, mut absent) = (self.keys, self.options.missing, Vec::new());
        self.checked_read(&mut None, |mapped, _, _| {
            let reader = InPlace {
                mapped,
                keys,
                policy,
                absent: Mutex::default(),
                has_failed: false.into(),
            };
            work(&reader);
            absent = std::mem::take(&mut lock(&reader.absent));
            !reader.has_failed.into_inner()
        })?;
        self.puller.counts.add_missing(absent.len());
        Some(absent)
    }

    /// Adds up bags of rows as they are read in place, and sets the statuses. `None` if a row needs
    /// a request.
    pub(crate) fn sum_in_place(
        &mut self,
        bounds: &[usize],
        values: &mut [f32],
    ) -> Option<Result<(), ClientError>> {
        let absent = self.read_pieces(&mut |reader| {
            let spec = &reader.mapped.router.spec;
            let (format, dim) = (Format::of(spec), spec.schema.dim() as usize);
            let stride = dim;
            large::for_bags(
                bounds,
                Sums {
                    values,
                    dim,
                    stride,
                },
                |bags, out| {
                    let bounds = &bounds[bags.start..=bags.end];
                    reader.read(bounds[0]..bounds[bags.len()], &mut |first, rows| {
                        let piece = Piece {
                            rows,
                            first,
                            bounds,
                            weights: None,
                        };
                        large::sum(
                            format,
                            piece,
                            Sums {
                                values: out.values,
                                ..out
                            },
                        );
                    });
                },
            );
        })?;
        let is_default = self.options.missing == Missing::Default;
        self.out.statuses.fill(Status::Found);
        for at in absent {
            self.out.statuses[at] = [Status::Missing, Status::Default][usize::from(is_default)];
        }
        let outcome = check_missing(self.keys, self.out.statuses, self.options.missing);
        Some(outcome.inspect_err(|error| self.count_failure_in_place(error)))
    }

    /// Runs `read` under a valid lease and map. `read` lists the positions that it could not read,
    /// and the result is `Some` only if there are none.
    #[inline(always)]
    fn checked_read(
        &mut self,
        clock_ns: &mut Option<u64>,
        read: impl FnOnce(&MappedShards, &mut Out<'_>, &mut Vec<u32>) -> bool,
    ) -> Option<()> {
        let Self { puller, keys, .. } = *self;
        let may_read = puller.mapped.was_mapped() && self.may_read_in_place();
        let mapped = may_read.then(|| puller.mapped.mapped())?;
        let mapped = mapped.as_ref()?;
        let router = &mapped.router;
        let out = &mut self.out;
        out.row_bytes = mapped.row_bytes();
        let begun_ns = clock_ns.take().unwrap_or_else(now_ns);
        if router.is_restoring {
            return None;
        }
        if mapped.is_due(begun_ns) {
            drop(puller.mapped.renew_leases(mapped));
        }
        mapped.is_valid(begun_ns).then_some(())?;
        let mut rest = Vec::new();
        read(mapped, out, &mut rest).then_some(())?;
        mneme_host::reached("rows were read in place");
        // I-7: the rows are valid only if the lease and the map are still valid after the read.
        let ended_ns = *clock_ns.insert(now_ns());
        if !mapped.is_valid(ended_ns) || !puller.map.is_current(router) {
            return None;
        }
        if rest.len() == keys.len() {
            self.is_elsewhere = !mapped.is_partial;
            return None;
        }
        let took_ns = ended_ns - begun_ns;
        let key_at = |at: usize| rest.binary_search(&(at as u32)).is_err().then(|| keys[at]);
        let counts = if rest.is_empty() && !self.has_call {
            &puller.counts.in_place
        } else {
            &puller.read_in_place
        };
        if counts.count(router, keys.len(), key_at, took_ns) {
            mapped.observe(keys.len(), out.row_bytes, took_ns);
        }
        if rest.is_empty() {
            return Some(());
        }
        self.read = Some((router.clone(), rest).into());
        None
    }

    /// Begins to map more of the table if that pays off. Returns until when to wait for that.
    pub(super) fn begin_attach(&self, router: &Arc<Router>, deadline: Instant) -> Option<Instant> {
        let Self { puller, keys, .. } = self;
        let mapped = puller.mapped.follow(router);
        if mapped.is_some_and(|m| !m.is_partial && m.is_open()) {
            return None;
        }
        let links = &puller.cluster.nodes;
        match (puller.mapped).decide_attach(links, router, keys.len(), self.options.path, deadline)
        {
            AttachDecision::Skip => {}
            AttachDecision::InBackground => drop(self.attach(router)),
            AttachDecision::Wait(until) => return Some(until),
        }
        None
    }

    /// [`PullArgs::attach`], if this host may have any of the table's memory.
    pub(crate) fn attach_if_near(
        &self,
        router: &Arc<Router>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let is_wanted = router.is_near && !router.is_on_disk && self.may_read_in_place();
        is_wanted.then(|| self.attach(router))
    }

    /// Maps the table's shards in the background. The future waits for that, and may be dropped.
    pub(super) fn attach(&self, router: &Arc<Router>) -> impl Future<Output = ()> + use<> {
        let table = self.puller.mapped.clone();
        let cluster = self.puller.cluster.clone();
        let router = router.clone();
        let path = self.options.path;
        let attach = || async move { table.attach(&cluster.nodes, &router, path).await };
        let background = self.puller.cluster.endpoint.background();
        let mut attached = self.puller.mapped.attaching.begin(background, attach);
        async move { drop(attached.wait_for(Option::is_some).await) }
    }
}

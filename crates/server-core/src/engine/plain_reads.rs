//! Answers a batch of pulls that only read rows from memory, in one pass and one buffer.
//!
//! The pulls may be those of different callers, so none may wait. One that cannot be answered in
//! full at once gets no answer. Its client sends it alone, where it waits or learns the reason.

use std::cell::RefCell;

use bytes::Bytes;
use mneme_net::Certificate;
use mneme_proto::batch::Item;
use mneme_proto::frame::{FrameKind, Missing, PULL_WITH_SLOTS, PullView};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::limits::BATCH_PULLED_BYTES_MAX;

use super::prefetch::prefetch;
use super::pull::{self, Layout, PullContext, Pulled};
use super::replies::ReplyPermit;
use super::{Engine, Scratch};
use crate::Moment;
use crate::clock::Lease;
use crate::gate::RequestScheduler;
use crate::limits::{GATHER_COST_PART, GATHER_PIECE_BYTES, PREFETCHED_PULL_BYTES_MAX};
use crate::tables::{Table, TablesById, access};

/// A pull of a batch, checked against its table.
pub(crate) struct PlainRead<'a> {
    pub(crate) table: &'a Table,
    pub(crate) view: PullView<'a>,
    pub(crate) layout: Layout,
}

impl PlainRead<'_> {
    const fn at(&self, moment: Moment) -> PullContext<'_> {
        PullContext {
            table: self.table,
            view: &self.view,
            layout: self.layout,
            moment,
        }
    }
}

/// Takes off the first pulls that are prefetched together, at least one, with their answers' size.
fn split_off_run<'r, 'a>(
    reads: &mut &'r [Option<PlainRead<'a>>],
) -> (&'r [Option<PlainRead<'a>>], usize) {
    let (mut count, mut bytes) = (0, 0);
    for read in *reads {
        let more = read.as_ref().map_or(0, |read| read.layout.bytes);
        if count > 0 && bytes + more > PREFETCHED_PULL_BYTES_MAX {
            break;
        }
        count += 1;
        bytes += more;
    }
    (reads.split_off(..count).unwrap_or_default(), bytes)
}

/// Checks the requests of a batch. Returns `None` unless all are plain reads, and some can be
/// answered. An entry is `None` if its pull must be sent alone.
pub(crate) fn plain_reads<'a>(
    tables: &'a TablesById,
    lease: &Lease,
    client: &Certificate,
    requests: &[Item<&'a [u8]>],
) -> Option<Vec<Option<PlainRead<'a>>>> {
    let mut reads = Vec::with_capacity(requests.len());
    let mut bytes = 0;
    for request in requests {
        let (_, body) = request.filter(|(kind, _)| *kind == FrameKind::Pull)?;
        let view = PullView::parse(body).ok()?;
        if view.missing == Missing::Init || view.header.flags & PULL_WITH_SLOTS != 0 {
            return None;
        }
        let table = tables.get(&TableId(view.header.table.get()));
        let table = table.filter(|table| {
            pull::is_known(table, &view, lease) && access::may(client, table, Level::Read)
        });
        let read = table.and_then(|table| {
            Some(PlainRead {
                table,
                view,
                layout: pull::layout(table, &view).ok()?,
            })
        });
        if let Some(PlainRead { table, layout, .. }) = &read {
            bytes += layout.bytes;
            if layout.bytes > GATHER_PIECE_BYTES
                || bytes > BATCH_PULLED_BYTES_MAX
                || pull::begins_on_disk(table, &view)
            {
                return None;
            }
        }
        reads.push(read);
    }
    reads.iter().any(Option::is_some).then_some(reads)
}

impl Engine {
    /// Returns the size of each pull's answer, and these answers one after the other.
    pub(crate) async fn read_all(
        &self,
        reads: &[Option<PlainRead<'_>>],
        permit: ReplyPermit,
        scratch: &RefCell<Scratch>,
        scheduler: Option<&RequestScheduler>,
    ) -> (Vec<Item<usize>>, Bytes) {
        let mut reply = scratch.borrow().replies.take(permit);
        let mut items = vec![None; reads.len()];
        let [mut filled, mut in_turn, mut found, mut missing] = [0; 4];
        let moment = self.moment();
        let mut rest = reads;
        let mut items_left = items.iter_mut();
        while !rest.is_empty() {
            let (run, bytes) = split_off_run(&mut rest);
            in_turn += bytes;
            if let Some(scheduler) = scheduler
                && in_turn > GATHER_PIECE_BYTES
            {
                scheduler
                    .resume(GATHER_PIECE_BYTES / GATHER_COST_PART)
                    .await;
                in_turn -= GATHER_PIECE_BYTES;
            }
            let scratch = &mut *scratch.borrow_mut();
            let groups = prefetch(run.iter().flatten().map(|read| read.at(moment)));
            let mut groups = &groups[..];
            for (read, item) in run.iter().zip(&mut items_left) {
                let Some(read @ PlainRead { view, layout, .. }) = read else {
                    continue;
                };
                let own = &mut reply.bytes_mut()[filled..][..layout.bytes];
                let (all, mut pulled) = (0..view.keys.len(), Pulled::default());
                pull::answer_piece(read.at(moment), groups, &[], all, own, scratch, &mut pulled);
                groups = groups.get(view.groups.len()..).unwrap_or_default();
                if pulled.refusals.is_empty() && pulled.on_disk.is_none() {
                    pull::finish(view, *layout, 0, own);
                    *item = Some((FrameKind::Pulled, layout.bytes));
                    filled += layout.bytes;
                    found += pulled.found;
                    missing += pulled.missing;
                }
            }
        }
        // If the process was paused meanwhile, it may have a successor by now (I-3).
        if moment.lease_live && !self.moment().lease_live {
            return (vec![None; reads.len()], Bytes::new());
        }
        self.metrics
            .pulls
            .inc_by(items.iter().flatten().count() as u64);
        self.metrics.pulled_rows.inc_by(found as u64);
        self.metrics.pulled_missing.inc_by(missing as u64);
        self.metrics.pulled_bytes.inc_by(filled as u64);
        (items, Bytes::from_owner(reply).slice(..filled))
    }
}

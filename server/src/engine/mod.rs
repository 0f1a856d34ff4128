//! The node's engine: requests in, answers out, without a network. It waits where pushes must be
//! counted at a table's limit, and holds no lock and no memory of its thread meanwhile. The service
//! around it reads frames, waits for maps and buffers, and sends what this returns.

pub mod pull;
pub mod push;
pub mod replies;

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use mneme_memory::Slot;
use mneme_proto::frame::{LoadHeader, Missing, PullView, PushView};
use mneme_proto::ids::{Epoch, SessionId, ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use zerocopy::FromBytes;

use crate::clock::{Lease, Moment, now_ms};
use crate::metrics::Metrics;
use crate::shard::work::Work;
use crate::tables::row_limit::keys_by_shard;
use crate::tables::{Table, Tables};
use pull::{Ask, Layout, Pulled};
use push::{Pushed, refusals_archive};
use replies::{Replies, ReplyBuffers, ReplyPlace};

/// Memory that a serving thread uses again for each request.
#[derive(Debug, Default)]
pub struct Scratch {
    replies: Arc<ReplyBuffers>,
    pub(crate) places: Vec<u64>,
    pub(crate) slots: Vec<Option<Slot>>,
    pub(crate) work: Work,
}

/// What requests work on.
#[derive(Debug, Default)]
pub struct Engine {
    /// The tables.
    pub tables: Tables,
    /// The bound on answers under way.
    pub replies: Arc<Replies>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// The node's lease.
    pub lease: Arc<Lease>,
}

impl Engine {
    /// Without tables, under a lease.
    #[must_use]
    pub fn under(lease: Lease) -> Self {
        Self {
            lease: Arc::new(lease),
            ..Self::default()
        }
    }

    /// Now, and whether the lease is live.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.lease.moment()
    }

    /// What is left of the node's lease: for so long clients may read mutable rows in place.
    #[must_use]
    pub fn lease_left_ms(&self) -> u64 {
        self.lease.left_ms(now_ms())
    }

    /// The table of a pull; none if the node must look at a newer map first.
    #[must_use]
    pub fn table_of_pull(&self, view: &PullView<'_>) -> Option<Arc<Table>> {
        let generation = TableGeneration(view.header.generation.get());
        let table = self.tables.get(TableId(view.header.table.get()))?;
        let known = if generation.0 == 0 && !table.is_sealed() {
            view.groups
                .iter()
                .all(|g| table.knows_epoch(g.shard.get(), g.epoch.get()))
        } else {
            table.knows_generation(generation)
        };
        known.then_some(table)
    }

    /// The table of a push; none if the node must look at a newer map first.
    #[must_use]
    pub fn table_of_push(&self, view: &PushView<'_>) -> Option<Arc<Table>> {
        let table = self.tables.get(TableId(view.header.table.get()))?;
        let known = view
            .parts
            .iter()
            .all(|p| table.knows_epoch(p.shard.get(), p.epoch.get()));
        known.then_some(table)
    }

    /// Answers a pull into a buffer of `layout.bytes`. Rows that it asks to be made are written
    /// between two readings; `scratch` is not borrowed while that waits.
    pub async fn pull(
        &self,
        table: &Table,
        view: &PullView<'_>,
        layout: Layout,
        place: ReplyPlace,
        scratch: &RefCell<Scratch>,
    ) -> Vec<Bytes> {
        let mut reply = scratch.borrow().replies.take(place);
        let bytes = reply.bytes_mut();
        let ask = || Ask {
            table,
            view,
            layout,
            moment: self.moment(),
        };
        let mut pulled = self.read(ask(), &[], bytes, &mut scratch.borrow_mut());
        if view.missing == Missing::Init && pulled.missing > 0 {
            let groups = view.groups.iter().map(|g| (g.shard.get(), g.keys.get()));
            let keys = keys_by_shard(groups, view.keys);
            let may_insert = table.allowance.admit(table, keys).await;
            let scratch = &mut scratch.borrow_mut();
            let made = pull::insert(ask(), &may_insert, bytes, scratch);
            pulled = self.read(ask(), &made, bytes, scratch);
        }
        let refusals = refusals_archive(&pulled.refusals);
        pull::finish(view, layout, refusals.len(), bytes);
        self.metrics.pulls.inc();
        self.metrics.pulled_rows.inc_by(pulled.found as u64);
        self.metrics.pulled_missing.inc_by(pulled.missing as u64);
        self.metrics.pulled_bytes.inc_by(layout.bytes as u64);
        pulled.refusals.iter().for_each(|r| self.metrics.refused(r));
        let mut body = vec![Bytes::from_owner(reply)];
        if !refusals.is_empty() {
            body.push(refusals);
        }
        body
    }

    fn read(
        &self,
        ask: Ask<'_>,
        made: &[Result<(), Refusal>],
        reply: &mut [u8],
        scratch: &mut Scratch,
    ) -> Pulled {
        let pulled = pull::answer(ask, made, reply, scratch);
        let after = self.moment();
        if !ask.moment.lease_live || after.lease_live {
            return pulled;
        }
        // A process that was stopped in between may have a successor (I-3).
        let moment = after;
        pull::answer(Ask { moment, ..ask }, made, reply, scratch)
    }

    /// Answers a push. `scratch` is not borrowed while it waits.
    pub async fn push(
        &self,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Vec<Bytes> {
        let admission = push::admit(table, view).await;
        let check = admission.as_ref().map(drop).map_err(Refusal::clone);
        let scratch = &mut scratch.borrow_mut();
        let settled = push::settle(table, view, &check, self.moment(), scratch);
        drop(admission);
        let pushed = Pushed::of(view, settled);
        self.metrics.pushes.inc();
        self.metrics.pushed_rows.inc_by(pushed.rows);
        self.metrics
            .pushed_bytes
            .inc_by(view.payload.len() as u64 + view.keys.len() as u64 * 8);
        pushed.refusals.iter().for_each(|r| self.metrics.refused(r));
        vec![pushed.body().into()]
    }

    /// Opens sessions on shards of a table, all or none (I-2).
    ///
    /// # Errors
    /// The first shard's refusal; no session is open then that anybody knows of.
    pub fn open_sessions(
        &self,
        table: &Table,
        shards: &[(ShardIndex, Epoch)],
    ) -> Result<Vec<SessionId>, Refusal> {
        let moment = self.moment();
        moment.check_lease()?;
        table.check_mutable()?;
        for (shard, epoch) in shards {
            let mut core = table.mutable(shard.0, *epoch)?.core();
            core.check_open(*epoch)?;
            core.order_room(moment.now_ms, &mut Work::default())?;
        }
        let open = |(shard, epoch): &(ShardIndex, Epoch)| {
            let mutable = table.mutable(shard.0, *epoch)?;
            let mut core = mutable.core();
            core.open_session(*epoch, moment.now_ms, rand::random)
        };
        shards.iter().map(open).collect()
    }

    /// Gives a sequence up (I-2).
    ///
    /// # Errors
    /// As of a push.
    pub fn void_sequence(
        &self,
        table: &Table,
        shard: ShardIndex,
        session: SessionId,
        sequence: u64,
    ) -> Result<(), Refusal> {
        let moment = self.moment();
        moment.check_lease()?;
        table.check_mutable()?;
        let epoch = table
            .places
            .get(shard.0 as usize)
            .map_or(Epoch(0), |place| place.epoch);
        table
            .mutable(shard.0, epoch)?
            .core()
            .void(session, sequence, moment.now_ms)
    }
}

/// The table and generation that a load frame is of, whatever follows its header.
///
/// # Errors
/// [`Refusal::Malformed`] for less than a header.
pub fn load_of(body: &[u8]) -> Result<(TableId, TableGeneration), Refusal> {
    let (header, _) = LoadHeader::ref_from_prefix(body).map_err(|_| Refusal::Malformed {
        why: format!("malformed load: {} B are less than its header", body.len()),
    })?;
    Ok((
        TableId(header.table.get()),
        TableGeneration(header.generation.get()),
    ))
}

#[cfg(test)]
mod tests;

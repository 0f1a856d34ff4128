//! The node's engine: turns requests into answers, without a network. It may wait for the
//! write-ahead log, or for rows to be counted near a table's limit, and meanwhile holds no lock and
//! none of its thread's scratch memory. The service around it reads frames, waits for maps and
//! buffers, and sends what the engine returns.

pub(crate) mod backups;
mod bulk;
mod cache_transfers;
mod caches;
mod disk_reads;
mod pieces;
pub mod pull;
pub(crate) mod pull_frame;
pub mod push;
mod rates;
pub mod replies;
mod restore;
mod retention;
pub mod sessions;
mod slots;
pub(crate) mod sums;
pub(crate) mod tenants;

use std::cell::RefCell;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mneme_memory::Slot;
use mneme_proto::control::{DiskReport, NodeResponse};
use mneme_proto::frame::Assigned;
use mneme_proto::frame::{LoadHeader, Missing, PULL_WITH_SLOTS, PullView, PushMode, PushView};
use mneme_proto::health::Sickness;
use mneme_proto::ids::{Epoch, SessionId, ShardIndex, TableGeneration, TableId};
use mneme_proto::optimizer::Optimizer;
use mneme_proto::refusal::{OUT_OF_SERVICE, Refusal};
use mneme_proto::schema::Durability;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use zerocopy::FromBytes;

use crate::clock::{Lease, Moment, now_ms};
use crate::disk_health::DiskHealth;
use crate::gate::RequestScheduler;
use crate::limits::{Budget, OPENING_WAIT, ROOM_TRIES};
use crate::log::Log;
use crate::metrics::Metrics;
use crate::shard::session::{Outcome, Settled};
use crate::shard::work::Work;
use crate::snapshots::Lanes;
use crate::tables::given_away::GivenAway;
use crate::tables::row_limit::keys_by_shard;
use crate::tables::{Commit, InDoubt, Outage, Table, Tables};
use pull::{Layout, PullContext, Pulled};
use push::{Pushed, refusals_archive};
use replies::{Replies, Reply, ReplyBuffers, ReplyPermit};

/// Buffers that a serving thread reuses for each request.
#[derive(Debug, Default)]
pub struct Scratch {
    replies: Arc<ReplyBuffers>,
    pub(crate) local_keys: Vec<u64>,
    pub(crate) slots: Vec<Option<Slot>>,
    pub(crate) work: Work,
    /// The gradients of a part that has come as sums.
    sums: Vec<f32>,
}

impl Scratch {
    pub(crate) fn within(budget: Budget) -> Self {
        Self {
            replies: ReplyBuffers::within(budget).into(),
            ..Self::default()
        }
    }

    /// Returns a buffer of the reserved length, with arbitrary contents.
    pub(crate) fn reply(&self, permit: ReplyPermit) -> Reply {
        self.replies.take(permit)
    }
}

impl AsMut<Work> for Scratch {
    fn as_mut(&mut self) -> &mut Work {
        &mut self.work
    }
}

/// How a push came to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sent {
    Alone,
    InBatch,
}

/// The state that requests operate on.
#[derive(Debug, Default)]
pub struct Engine {
    /// The tables.
    pub tables: Tables,
    /// The tables as they were before recent moves.
    pub given_away: Arc<GivenAway>,
    /// The memory budget for replies in flight to the tenant `default`.
    pub replies: Arc<Replies>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// The node's lease.
    pub lease: Arc<Lease>,
    /// The write-ahead log of tables with durability `disk`; `None` for an engine without a node.
    log: Option<Arc<Log>>,
    /// The limit on copying shards.
    pub pacer: crate::replica::Pacer,
    /// Messages from primaries that have arrived in part.
    pub pieces: backups::Pieces,
    /// The snapshots that are being taken.
    pub lanes: Lanes,
    /// The quotas and schedulers of the tenants.
    pub tenants: tenants::Tenants,
    /// Counts of pulls and pushes by table, path and shard.
    pub traffic: crate::traffic::Traffic,
    /// The reads of rows that lie on disk.
    pub disk_reads: disk_reads::DiskReads,
    /// The folder in which caches keep values on disk.
    pub cache_dir: Arc<crate::caches::files::CacheDir>,
    /// Notified when a table nears its row limit and should evict in the background.
    pub(crate) eviction_due: Notify,
    /// What the node has found out about its disk.
    pub disk_health: watch::Sender<DiskHealth>,
    /// The memory that the node may use beside its pools.
    pub budget: Budget,
    bulk_pace: Mutex<bulk::BulkPace>,
    /// The memory of all push sessions, and the last period in which old ones were expired.
    session_bytes: Mutex<sessions::BytesByTenant>,
    sessions_expired: AtomicU64,
}

impl Engine {
    /// Creates an engine with this lease and log, and no tables.
    #[must_use]
    pub fn under(lease: Lease, log: Arc<Log>) -> Self {
        Self::within(Budget::default(), lease, log)
    }

    /// An engine without tables that keeps within `budget`.
    pub fn within(budget: Budget, lease: Lease, log: Arc<Log>) -> Self {
        log.set_backlog_max(budget.log_backlog());
        Self {
            lease: Arc::new(lease),
            log: Some(log),
            budget,
            lanes: Lanes::within(budget),
            disk_reads: disk_reads::DiskReads::within(budget),
            ..Self::default()
        }
    }

    /// The current time, and whether the node's lease is valid.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.lease.moment()
    }

    /// The remaining time of the node's lease, for which clients may read mutable rows directly.
    #[must_use]
    pub fn lease_left_ms(&self) -> u64 {
        self.lease.left_ms(now_ms())
    }

    /// Returns the kind of fault and its message if the disk fails, hangs or is nearly full.
    pub fn disk_fault(&self) -> Option<(Sickness, String)> {
        let log = self.log.as_ref()?;
        let probed = self.disk_health.borrow().fault.clone();
        let sickness = match (log.failure(), &probed) {
            (Some(_), _) => Sickness::DiskFailed,
            (None, Some((sickness, _))) => *sickness,
            (None, None) => Sickness::DiskFull,
        };
        Some((sickness, log.fault().or(probed.map(|fault| fault.1))?))
    }

    /// The usage and faults of the node's disk.
    #[must_use]
    pub fn disk(&self) -> DiskReport {
        let Some(log) = &self.log else {
            return DiskReport::default();
        };
        let figures = log.figures();
        let tables = self.tables.all();
        let outages = tables.iter().flat_map(|table| {
            let outages = table.places.iter().filter_map(|p| p.outage.as_ref());
            outages.map(move |outage| (table, outage))
        });
        let (recovering, failed): (Vec<_>, Vec<_>) =
            outages.partition(|(_, outage)| matches!(outage, Outage::Recovering));
        let out = || {
            let (table, outage) = failed.first()?;
            // Every principal may read a node's status, so it names no table (I-13).
            let why = outage.explain("NAME", table.is_sealed());
            Some(format!("{} of its shards {why}", failed.len()))
        };
        let fault = self.disk_fault().map(|fault| fault.1);
        DiskReport {
            log_bytes: figures.log_bytes,
            checkpoint_bytes: figures.checkpoint_bytes,
            free_bytes: figures.free_bytes,
            recovering_shards: recovering.len() as u32,
            unwritable: fault.is_some(),
            fault: fault.or_else(out),
        }
    }

    fn log_of(&self, table: &Table) -> Option<&Log> {
        let is_logged = table.spec.durability == Durability::Disk && table.is_mutable();
        self.log.as_deref().filter(|_| is_logged)
    }

    /// Waits until the write-ahead log accepts `bytes` more of a table (back-pressure).
    async fn room_in_log(&self, table: &Table, bytes: usize) -> Result<(), Refusal> {
        match self.log_of(table) {
            Some(log) => log.admit_bytes(bytes).await,
            None => Ok(()),
        }
    }

    /// Waits until this node's primaries among `shards` have finished any change of primary. On a
    /// timeout it just returns, and the shard then refuses the request.
    pub(crate) async fn until_open(&self, table: &Table, shards: impl Iterator<Item = u32>) {
        if !table.is_replicated && !table.is_moving {
            return;
        }
        let places = shards.filter_map(|shard| table.places.get(shard as usize));
        let primaries = places.filter(|local| local.is_primary());
        let copies = primaries.filter_map(|local| local.mutable.as_deref());
        let opening: Vec<_> = copies.filter(|shard| !shard.is_serving()).collect();
        if opening.is_empty() {
            return;
        }
        let _awaited: Vec<_> = opening.iter().map(|shard| shard.awaited()).collect();
        let opened = async {
            for shard in &opening {
                let is_over = shard.until(|core| {
                    core.commit(&mut Work::default());
                    (core.is_serving() || !core.is_primary()).then_some(())
                });
                // With a failed log the shard stays closed, which refuses the request.
                let _ = is_over.await;
            }
        };
        let _ = timeout(OPENING_WAIT, opened).await;
    }

    /// The table of a pull, or `None` if the node must fetch a newer map first.
    #[must_use]
    pub fn table_of_pull(&self, view: &PullView<'_>) -> Option<Arc<Table>> {
        let former = self.given_away.table_of(view);
        let table = former.or_else(|| self.tables.get(TableId(view.header.table.get())))?;
        pull::is_known(&table, view, &self.lease).then_some(table)
    }

    /// The table of a push, or `None` if the node must fetch a newer map first.
    #[must_use]
    pub fn table_of_push(&self, view: &PushView<'_>) -> Option<Arc<Table>> {
        let table = self.tables.get(TableId(view.header.table.get()))?;
        let known = view
            .parts
            .iter()
            .all(|p| table.knows_epoch(p.shard.get(), p.epoch.get()));
        // The client's map may have an optimizer that was set a moment ago.
        let lacks_optimizer = table.spec.optimizer == Optimizer::None
            && (view.mode == PushMode::Gradient || view.assigned == Assigned::RowsAndState)
            && table.rules.check_frame(view).is_err();
        (known && !lacks_optimizer).then_some(table)
    }

    /// Answers a pull into a buffer of `layout.bytes`. If the pull creates missing rows, it reads,
    /// inserts them and reads again. `scratch` is not borrowed across that wait.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if rows are on a disk that hangs.
    pub async fn pull(
        &self,
        table: &Table,
        view: &PullView<'_>,
        layout: Layout,
        permit: ReplyPermit,
        scratch: &RefCell<Scratch>,
    ) -> Result<Vec<Bytes>, Refusal> {
        let tenant = self.tenant(&table.spec.tenant);
        self.pull_scheduled(table, view, layout, permit, scratch, (&tenant, None))
            .await
    }

    /// Like [`Engine::pull`], for a client of `tenant`. With `scheduler` it reads in pieces.
    pub(crate) async fn pull_scheduled(
        &self,
        table: &Table,
        view: &PullView<'_>,
        layout: Layout,
        permit: ReplyPermit,
        scratch: &RefCell<Scratch>,
        (tenant, scheduler): (&tenants::Tenant, Option<&RequestScheduler>),
    ) -> Result<Vec<Bytes>, Refusal> {
        let mut reply = scratch.borrow().reply(permit);
        let bytes = reply.bytes_mut();
        let ask = || PullContext {
            table,
            view,
            layout,
            moment: self.moment(),
        };
        let pulled = match scheduler {
            Some(scheduler) => self.read_in_pieces(ask(), bytes, scratch, scheduler).await,
            None => None,
        };
        let mut pulled =
            pulled.unwrap_or_else(|| self.read(ask(), &[], bytes, &mut scratch.borrow_mut()));
        // A row may be evicted or expire before it is read again.
        let mut tries = 0..if table.rules.retention.removes_rows() {
            ROOM_TRIES
        } else {
            1
        };
        while pull::missing(&table.rules, view) == Missing::Init
            && pulled.missing > 0
            && tries.next().is_some()
        {
            let made = self.insert_missing(ask(), bytes, scratch).await;
            scheduler.inspect(|scheduler| scheduler.charge(pulled.missing * layout.row_bytes));
            pulled = self.read(ask(), &made, bytes, &mut scratch.borrow_mut());
        }
        if let Some(reads) = pulled.on_disk.take() {
            let bad;
            (reply, bad) = Box::pin(self.disk_reads.fill(*reads, reply, tenant)).await?;
            for (group, block) in bad {
                let refusal = table.bad_block(view.groups[group].shard.get(), &block);
                pull::refuse_group(ask(), group, refusal, reply.bytes_mut(), &mut pulled);
            }
        }
        let refusals = refusals_archive(&pulled.refusals);
        pull::finish(view, layout, refusals.len(), reply.bytes_mut());
        self.metrics.pulls.inc();
        self.metrics.pulled_rows.inc_by(pulled.found as u64);
        self.metrics.pulled_missing.inc_by(pulled.missing as u64);
        self.metrics.pulled_bytes.inc_by(layout.bytes as u64);
        pulled.refusals.iter().for_each(|r| self.metrics.refused(r));
        let mut body = vec![Bytes::from_owner(reply)];
        if !refusals.is_empty() {
            body.push(refusals);
        }
        if view.header.flags & PULL_WITH_SLOTS != 0 {
            body.push(slots::hints(table, view));
        }
        Ok(body)
    }

    /// Creates the rows that `reply` marks as missing. Returns one result for each group.
    async fn insert_missing(
        &self,
        mut ask: PullContext<'_>,
        reply: &[u8],
        scratch: &RefCell<Scratch>,
    ) -> Vec<Result<(), Refusal>> {
        let table = ask.table;
        let view = ask.view;
        let mut tries = 1;
        loop {
            let groups = view.groups.iter().map(|g| (g.shard.get(), g.keys.get()));
            let keys = keys_by_shard(groups, view.keys);
            let admit = || table.allowance.admit(table, PushMode::Assign, keys.clone());
            let may_insert = match self.room_in_log(table, reply.len()).await {
                Ok(()) => self.admitted(table, admit).await,
                Err(refusal) => Err(refusal),
            };
            let mut commit = Commit::default();
            ask.moment = self.moment();
            let mut made = pull::insert(
                ask,
                &may_insert,
                reply,
                &mut commit,
                &mut scratch.borrow_mut(),
            );
            drop(may_insert);
            let is_repeated = commit.awaits_room() && tries < ROOM_TRIES;
            match commit.finish_into(scratch).await {
                Ok(()) if is_repeated => tries += 1,
                Ok(()) => return made,
                Err(error) => {
                    made.fill(Err(error.into()));
                    return made;
                }
            }
        }
    }

    fn read(
        &self,
        ask: PullContext<'_>,
        made: &[Result<(), Refusal>],
        reply: &mut [u8],
        scratch: &mut Scratch,
    ) -> Pulled {
        let pulled = pull::answer(ask, made, reply, scratch);
        let after = self.moment();
        if !ask.moment.lease_live || after.lease_live {
            return pulled;
        }
        // Check the lease again: if the process was paused during the read, it may have a successor
        // by now (I-3).
        let moment = after;
        pull::answer(PullContext { moment, ..ask }, made, reply, scratch)
    }

    /// Answers a push. `scratch` is not borrowed while it waits.
    ///
    /// Returns `None` if it is unknown whether the push takes effect. A refusal would claim that it
    /// does not, so the request must end without an answer, as if the process had died (I-2).
    pub async fn push(
        &self,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Option<Vec<Bytes>> {
        self.push_sent(Sent::Alone, None, table, view, scratch)
            .await
    }

    /// Like [`Engine::push`], for a push that may be part of a batch. With a scheduler it orders a
    /// few parts at a time, so that other tenants can run in between.
    pub(crate) async fn push_sent(
        &self,
        sent: Sent,
        scheduler: Option<&RequestScheduler>,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Option<Vec<Bytes>> {
        self.lanes.until_room(table.id).await;
        let settled = match self
            .room_in_log(table, push::logged_bytes(table, view))
            .await
        {
            Ok(()) if retention::overfills(table, view) => {
                Box::pin(self.push_part_by_part(sent, scheduler, table, view, scratch))
                    .await
                    .ok()?
            }
            Ok(()) => self
                .order_and_commit(sent, scheduler, table, view, scratch)
                .await
                .ok()?,
            Err(refusal) => vec![Err(refusal); view.parts.len()],
        };
        let pushed = Pushed::of(view, settled);
        self.metrics.pushes.inc();
        self.metrics.pushed_rows.inc_by(pushed.rows);
        self.metrics
            .pushed_bytes
            .inc_by(view.payload.len() as u64 + view.keys.len() as u64 * 8);
        pushed.refusals.iter().for_each(|r| self.metrics.refused(r));
        Some(vec![pushed.body().into()])
    }

    /// Orders and commits the parts of a push.
    async fn order_and_commit(
        &self,
        sent: Sent,
        scheduler: Option<&RequestScheduler>,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Result<Vec<Result<Outcome, Refusal>>, InDoubt> {
        let mut settled = Vec::new();
        for _ in 0..ROOM_TRIES {
            let admission = self.admitted(table, || push::admit(table, view)).await;
            let check = admission.as_ref().map(drop).map_err(Refusal::clone);
            let moment = self.moment();
            let mut commit = Commit::default();
            let mut latest = match (&check, scheduler) {
                // The table has no space yet, or a quota request went unanswered. The parts'
                // sequence numbers stay unused, so the client retries.
                (Err(refusal), _) if refusal.is_transient() => {
                    vec![Err(refusal.clone()); view.parts.len()]
                }
                (_, Some(scheduler)) => {
                    self.order_in_pieces(table, view, &check, &mut commit, scratch, scheduler)
                        .await
                }
                (_, None) => {
                    let scratch = &mut scratch.borrow_mut();
                    push::order_parts(table, view, &check, moment, &mut commit, scratch)
                }
            };
            // Release the permit first: the commit may wait for a map that removes a dead backup,
            // and applying a map waits for all permits.
            drop(admission);
            // A part that an earlier try has settled keeps its outcome.
            for (latest, earlier) in latest.iter_mut().zip(settled) {
                if Result::is_ok(&earlier) {
                    *latest = earlier;
                }
            }
            settled = latest;
            let awaits_room = commit.awaits_room();
            if sent == Sent::InBatch && self.log_of(table).is_some() {
                // The other pushes of the batch are ordered before the log's writer is woken, so
                // that all share one fsync.
                tokio::task::yield_now().await;
            }
            commit.finish_into(scratch).await?;
            if !awaits_room {
                break;
            }
        }
        Ok(settled)
    }

    /// Opens sessions on shards of a table, all or none (I-2).
    ///
    /// # Errors
    /// The first refusal of a shard. No client then learns of any session that was opened.
    pub async fn open_sessions(
        &self,
        table: &Table,
        shards: &[(ShardIndex, Epoch)],
    ) -> Result<Vec<SessionId>, Refusal> {
        self.room_in_log(table, 0).await?;
        let moment = self.moment();
        moment.check_lease()?;
        table.check_mutable()?;
        for (shard, epoch) in shards {
            let mut core = table.mutable(shard.0, *epoch)?.core();
            core.check_session(*epoch, moment.now_ms)?;
        }
        self.admit_sessions(table, shards.len())?;
        let mut commit = Commit::default();
        let open = |(shard, epoch): &(ShardIndex, Epoch)| {
            commit.order(table.mutable(shard.0, *epoch)?, |core| {
                core.open_session(*epoch, moment.now_ms, mneme_host::random)
            })
        };
        let sessions = shards.iter().map(open).collect();
        commit.finish().await?;
        sessions
    }

    /// Voids a sequence unless it has an outcome, and answers whether its push was applied. The
    /// answer is committed, so it never changes (I-2).
    ///
    /// # Errors
    /// [`Refusal::UnknownSession`] or [`Refusal::Sequence`] if the outcome is no longer kept;
    /// [`Refusal::Unavailable`] without a lease or a working log; those of [`Table::mutable`].
    pub async fn resolve_sequence(
        &self,
        table: &Table,
        shard: ShardIndex,
        epoch: Epoch,
        session: SessionId,
        sequence: u64,
    ) -> Result<NodeResponse, Refusal> {
        let moment = self.moment();
        moment.check_lease()?;
        table.check_mutable()?;
        if let Some(fault) = self.log_of(table).and_then(Log::fault) {
            let why = format!("the node's log is {OUT_OF_SERVICE}: {fault}");
            return Err(Refusal::Unavailable { why });
        }
        let shard = table.mutable(shard.0, epoch)?;
        let mut commit = Commit::default();
        let settled = commit.order(shard, |core| core.void(session, sequence, moment.now_ms))?;
        commit.finish().await?;
        let (applied, missing) = match settled {
            Settled::Applied { missing } => (true, missing),
            Settled::Refused(_) | Settled::Voided => (false, 0),
        };
        Ok(NodeResponse::Resolved { applied, missing })
    }
}

/// Reads the table and generation from a load frame's header, without checking the rest.
///
/// # Errors
/// [`Refusal::Malformed`] if `body` is shorter than a header.
pub fn load_of(body: &[u8]) -> Result<(TableId, TableGeneration), Refusal> {
    let Ok((header, _)) = LoadHeader::ref_from_prefix(body) else {
        let why = format!("a load frame of {} B has no full header", body.len());
        return Err(Refusal::malformed(why));
    };
    let generation = TableGeneration(header.generation.get());
    Ok((TableId(header.table.get()), generation))
}

#[cfg(test)]
mod tests;

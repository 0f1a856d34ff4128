//! Scans all rows of a table, shard by shard and in slot order, for exports and inspection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream, StreamExt};
use mneme_host::clock;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{Incarnation, ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::{CURSOR_SLOT_BITS, FRAME_KEYS_MAX};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::Code;
use mneme_proto::string_ids::IdList;
use tokio::time::timeout_at;
use tracing::Instrument;

use super::Table;
use super::missing::MissingShard;
use crate::error::{ClientError, NodeFault};
use crate::limits::{SCAN_BYTES, SCAN_MOVE_PAUSE, WITHDRAWN_MAP_WAIT};
use crate::maps::nodes::unexpected;
use crate::paths::frames::exchange::control;
use crate::retry::{Backoff, Retry, retry_at};
use crate::router::{NodeRoute, Router};

/// A scan in progress. It keeps the generation that it began with, so it sees one whole version of
/// a sealed table (I-8). It sees each row of a mutable table as it is when the scan reaches it.
#[derive(Debug)]
pub struct Scan {
    table: Table,
    router: Arc<Router>,
    /// The version that is read: the router's published or previous one.
    generation: TableGeneration,
    deadline: Option<Duration>,
    shard: u32,
    /// The index after the last shard to scan.
    end: u32,
    cursor: u64,
    /// Shards that are passed over, in order.
    missing: Vec<MissingShard>,
    with_state: bool,
    min_count: u32,
    keys_only: bool,
    /// The rows in bad blocks that were passed over; `None` if such a block is an error.
    lost_rows: Option<u64>,
    /// The table's last reset after the first step.
    reset_at: Option<u64>,
}

/// One shard of one version of a table, which any process can scan: see [`Table::partitions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Partition {
    table: TableId,
    generation: TableGeneration,
    shard: u32,
}

/// Some rows of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanRows {
    /// The shard that the rows belong to.
    pub shard: ShardIndex,
    /// The rows' keys. In a dense table they are row ids.
    pub keys: Vec<u64>,
    /// The string id of each key; empty where keys are integers.
    pub ids: Vec<String>,
    /// The rows in the same order, `stride_bytes` each.
    pub rows: Vec<u8>,
    /// The bytes per row: `row_bytes`, plus the bytes of the optimizer state if
    /// [`Scan::with_state`] asked for it.
    pub stride_bytes: usize,
}

#[mneme_macros::blocking]
impl Table {
    /// Begins a scan. `deadline` applies to each step, and `None` means the client's default.
    ///
    /// # Errors
    /// [`Refusal::TableLost`] if the table is lost. [`ClientError::Catalogue`] if the cached map
    /// does not show the table as served and no newer map can be fetched.
    pub async fn scan(&self, deadline: Option<Duration>) -> Result<Scan, ClientError> {
        let cached = self.cached();
        // A step may have a long deadline because it copies rows. Waiting for a map does not need
        // that.
        let until = self
            .cluster()
            .deadline(deadline)
            .min(self.cluster().deadline(None));
        if cached.router().generation.0 != 0 {
            // The version may have been withdrawn. Without the catalogue, the cached one is read.
            let _ = cached
                .fetch(until.min(clock::now() + WITHDRAWN_MAP_WAIT))
                .await;
        }
        let router = cached.served(cached.router(), until).await?;
        Ok(self.scan_all(router, deadline))
    }

    /// A scan at the start of all shards of this map.
    fn scan_all(&self, router: Arc<Router>, deadline: Option<Duration>) -> Scan {
        Scan {
            table: self.clone(),
            end: router.shards(),
            generation: router.generation,
            router,
            deadline,
            shard: 0,
            cursor: 0,
            missing: Vec::new(),
            with_state: false,
            min_count: 0,
            keys_only: false,
            lost_rows: None,
            reset_at: None,
        }
    }

    /// Splits the table into parts for [`Table::scan_partition`]. All parts of a sealed table read
    /// the version that is published now, also after the next publish, or fail (I-8).
    ///
    /// # Errors
    /// As [`Table::scan`]; [`Refusal::TableState`] if a restore has left the table incomplete.
    pub async fn partitions(&self) -> Result<Vec<Partition>, ClientError> {
        let router = self.current_router().await?;
        let partition = |shard| Partition {
            table: router.table,
            generation: router.generation,
            shard,
        };
        Ok((0..router.shards()).map(partition).collect())
    }

    /// Begins the scan of a partition. `deadline` applies to each step.
    ///
    /// # Errors
    /// As [`Table::partitions`]; [`Refusal::Conflict`] if the partition's version is neither the
    /// published nor the previous one by now, or the table is not the one that was split.
    pub async fn scan_partition(
        &self,
        partition: &Partition,
        deadline: Option<Duration>,
    ) -> Result<Scan, ClientError> {
        let router = self.current_router().await?;
        let shard = partition.shard;
        if partition.table != router.table || !router.can_scan(partition.generation) {
            let what = format!("partition {shard} of '{}'", router.spec.full_name());
            let why = "the table was replaced, or has another version and dropped the \
                       partition's: read it again with new partitions";
            return Err(Refusal::conflict(what, why).into());
        }
        let end = router.shards().min(shard.saturating_add(1));
        Ok(Scan {
            generation: partition.generation,
            shard,
            end,
            ..self.scan_all(router, deadline)
        })
    }

    async fn current_router(&self) -> Result<Arc<Router>, ClientError> {
        let cached = self.cached();
        let until = self.cluster().deadline(None);
        let router = cached.served(cached.fetch(until).await?, until).await?;
        router.check_restored()?;
        Ok(router)
    }

    /// Begins a scan of all shards that can be read. [`Scan::missing`] names the others.
    ///
    /// # Errors
    /// As [`Table::missing_shards`].
    pub async fn scan_partial(&self, deadline: Option<Duration>) -> Result<Scan, ClientError> {
        let missing = self.missing_shards().await?;
        let all = self.scan_all(self.cached().router(), deadline);
        Ok(Scan { missing, ..all })
    }

    /// Begins a scan of one shard. It works while other shards of the table are lost or out of
    /// reach. A shard that the table does not have has no rows. It reads the version of the cached
    /// map.
    #[must_use]
    pub fn scan_shard(&self, shard: u32, deadline: Option<Duration>) -> Scan {
        let all = self.scan_all(self.cached().router(), deadline);
        let end = all.end.min(shard.saturating_add(1));
        Scan { shard, end, ..all }
    }
}

#[mneme_macros::blocking]
impl Scan {
    /// Asks for the optimizer state behind each row. A sealed table has none:
    /// see [`ScanRows::stride_bytes`].
    #[must_use]
    pub fn with_state(self, with_state: bool) -> Self {
        Self { with_state, ..self }
    }

    /// Skips mutable rows that have received fewer than `min_count` pushes. A row's count is 1 if
    /// its table has no [`Retention`](crate::Retention), or had none at the row's last push.
    #[must_use]
    pub fn min_count(self, min_count: u32) -> Self {
        Self { min_count, ..self }
    }

    /// Lets the nodes leave the rows out.
    #[doc(hidden)]
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Passes over the rows on disk whose blocks are bad in every live copy.
    #[must_use]
    pub fn skip_bad_blocks(mut self) -> Self {
        self.lost_rows = Some(0);
        self
    }

    /// The rows that [`Scan::skip_bad_blocks`] has passed over so far.
    #[must_use]
    pub fn lost_rows(&self) -> u64 {
        self.lost_rows.unwrap_or(0)
    }

    /// The shards that a partial scan leaves out.
    #[must_use]
    pub fn missing(&self) -> &[MissingShard] {
        &self.missing
    }

    /// Goes back to the first row of the current shard, so that the scan can go on after
    /// [`Refusal::Conflict`]. Rows of that shard that were returned before are returned again.
    #[blocking(skip)]
    pub const fn restart_shard(&mut self) {
        self.cursor = 0;
    }

    /// Returns the next slot to scan and a layout tag, or `None` at the end of the scan. The tag
    /// changes when the shard's rows move to other slots. It is for the Redis gateway.
    #[doc(hidden)]
    #[must_use]
    #[blocking(skip)]
    pub fn position(&self) -> Option<(u64, u64)> {
        let mark = self.cursor >> CURSOR_SLOT_BITS << CURSOR_SLOT_BITS;
        (self.shard < self.end).then(|| {
            if self.has_marked_cursor() {
                (self.cursor ^ mark, mark)
            } else {
                (self.cursor, self.generation.0)
            }
        })
    }

    /// Resumes at a slot from [`Scan::position`], possibly another client's. The caller must check
    /// that the layout tag is unchanged. A shard that now has at most one row is scanned from its
    /// start.
    ///
    /// # Errors
    /// As [`Scan::next`].
    #[doc(hidden)]
    #[blocking(skip)]
    pub async fn seek(&mut self, slot: u64) -> Result<(), ClientError> {
        self.cursor = 0;
        self.cursor = if self.has_marked_cursor() && slot > 0 {
            let first = self.step(ShardIndex(self.shard), 1).await?.next;
            first.map_or(0, |at| at >> CURSOR_SLOT_BITS << CURSOR_SLOT_BITS | slot)
        } else {
            slot
        };
        Ok(())
    }

    /// Whether cursors carry a tag of the shard's memory region: true for mutable hashed tables.
    fn has_marked_cursor(&self) -> bool {
        self.router.generation.0 == 0 && self.router.dense().is_none()
    }

    /// Returns the next rows, at most `rows_max` of them, or `None` when the scan is complete.
    ///
    /// # Errors
    /// [`Refusal::GenerationGone`] if the generation was replaced, [`Refusal::Conflict`] if a
    /// mutable hashed shard was reloaded or has moved in the middle: see [`Scan::restart_shard`];
    /// [`ClientError::Unavailable`]. The same step may be tried again after an error.
    pub async fn next(&mut self, rows_max: u32) -> Result<Option<ScanRows>, ClientError> {
        while self.shard < self.end {
            let shard = ShardIndex(self.shard);
            if self
                .missing
                .binary_search_by_key(&shard, |m| m.shard)
                .is_ok()
            {
                self.shard += 1;
                continue;
            }
            let span = tracing::debug_span!("scan", table = self.router.spec.name, %shard);
            let found = if self.lost_rows.is_some() && self.router.generation.0 != 0 {
                self.step_around_damage(shard, rows_max)
                    .instrument(span)
                    .await?
            } else {
                self.step(shard, rows_max).instrument(span).await?
            };
            self.check_not_reset()?;
            match found.next {
                Some(cursor) => self.cursor = cursor,
                None => {
                    self.shard += 1;
                    self.cursor = 0;
                }
            }
            if !found.keys.is_empty() {
                let stride_bytes = found.rows.len() / found.keys.len();
                return Ok(Some(ScanRows {
                    ids: IdList(&found.ids).map(str::to_owned).collect(),
                    shard,
                    keys: found.keys,
                    rows: found.rows,
                    stride_bytes,
                }));
            }
        }
        Ok(None)
    }

    /// The remaining rows as a stream of batches of at most `rows_max` rows. It ends after its
    /// first error.
    #[blocking(skip)]
    pub fn into_stream(self, rows_max: u32) -> BoxStream<'static, Result<ScanRows, ClientError>> {
        let step = move |mut scan: Self| async move {
            Ok(scan.next(rows_max).await?.map(|rows| (rows, scan)))
        };
        stream::try_unfold(self, step).boxed()
    }

    /// Refuses to continue in mutable rows that have replaced those of the earlier steps.
    fn check_not_reset(&mut self) -> Result<(), Refusal> {
        let now = self.table.cached().router().reset_at;
        if self.generation.0 != 0 || *self.reset_at.get_or_insert(now) == now {
            return Ok(());
        }
        let what = format!("table '{}'", self.router.spec.full_name());
        Err(Refusal::conflict(
            what,
            "it was reset while it was read: try again",
        ))
    }

    /// The rows that one step asks for, if the caller takes `rows_max`.
    fn rows_per_step(&self, rows_max: u32) -> u32 {
        let spec = &self.router.spec;
        let stride = (spec.row_bytes() + spec.state_bytes() + 8) as usize;
        let most = (SCAN_BYTES / stride).clamp(1, FRAME_KEYS_MAX as usize);
        rows_max.clamp(1, most as u32)
    }

    fn request(&self, shard: ShardIndex, rows_max: u32) -> NodeRequest {
        NodeRequest::Scan {
            table: self.router.table,
            shard,
            generation: self.generation,
            cursor: self.cursor,
            rows_max: self.rows_per_step(rows_max),
            with_state: self.with_state,
            min_count: self.min_count,
            keys_only: self.keys_only,
        }
    }

    /// A step in a sealed shard, whose cursor is a slot. It asks for fewer and fewer rows while
    /// every copy refuses them for a bad block, and passes over each single row that they refuse.
    async fn step_around_damage(
        &mut self,
        shard: ShardIndex,
        rows_max: u32,
    ) -> Result<Step, ClientError> {
        let cached = self.table.cached();
        let mut copies = self.router.live_copies();
        copies.retain(|(_, shards)| shards.contains(&shard));
        let mut rows = self.rows_per_step(rows_max);
        let mut deadline = self.table.cluster().deadline(self.deadline);
        while !copies.is_empty() {
            let request = self.request(shard, rows);
            let mut has_other_error = false;
            let mut is_being_repaired = false;
            for (route, _) in &copies {
                match cached.ask_node(route, &request, deadline).await {
                    Ok(answer) => return Step::of(route, answer),
                    Err(ClientError::Refused(why)) if why.has_code(Code::BadBlock) => continue,
                    Err(ClientError::Refused(why)) => {
                        is_being_repaired |= why.is_transient() && !why.is_out_of_service();
                    }
                    Err(_) => {}
                }
                has_other_error = true;
            }
            if !has_other_error {
                self.cursor += u64::from(rows == 1);
                self.lost_rows = Some(self.lost_rows() + u64::from(rows == 1));
                rows = rows.div_ceil(2);
                deadline = self.table.cluster().deadline(self.deadline);
            } else if is_being_repaired && clock::now() < deadline {
                tokio::time::sleep(SCAN_MOVE_PAUSE).await;
            } else {
                break;
            }
        }
        self.step(shard, rows).await
    }

    async fn step(&mut self, shard: ShardIndex, rows_max: u32) -> Result<Step, ClientError> {
        let cached = self.table.cached().clone();
        let cluster = &cached.cluster;
        let request = self.request(shard, rows_max);
        cluster.budget.earn();
        let deadline = cluster.deadline(self.deadline);
        if self.router.is_replicated
            && let Some(step) = self.step_at_any_copy(shard.0, &request, deadline).await?
        {
            return Ok(step);
        }
        let mut backoff = Backoff::default();
        loop {
            let try_deadline = backoff.limited_timeout(clock::now(), deadline);
            let route = self.router.primary(shard.0)?.clone();
            let error = match cached.ask_node(&route, &request, try_deadline).await {
                Ok(answer) => return Step::of(&route, answer),
                Err(error) => error,
            };
            let stale = error.refusal().is_some_and(Refusal::wants_new_map);
            let transient = error.refusal().is_none_or(Refusal::is_transient);
            let mut pause = cluster.retry_pause(&mut backoff, deadline);
            // A shard's move, or the repair of a block on disk, may outlast the retries.
            let will_pass = match error.refusal() {
                Some(why @ Refusal::Unavailable { .. }) => {
                    self.router.is_on_disk && !why.is_out_of_service()
                }
                other => matches!(other, Some(Refusal::NotServed { .. })),
            };
            if pause.is_none() && will_pass && clock::now() + SCAN_MOVE_PAUSE < deadline {
                backoff = Backoff::default();
                pause = Some(SCAN_MOVE_PAUSE);
            }
            let Some(pause) = pause.filter(|_| stale || transient) else {
                return Err(error);
            };
            tokio::time::sleep(pause).await;
            if stale {
                let fresh = cached.refresh(&self.router, try_deadline).await?;
                if !fresh.can_scan(self.generation) {
                    return Err(error);
                }
                self.follow(shard.0, fresh)?;
            }
        }
    }

    /// Fetches the next batch of a shard from whichever replica serves it now. Returns `None` if
    /// the newest map lacks its version. The caller must then route by the scan's own map, which
    /// alone locates the scanned version.
    async fn step_at_any_copy(
        &mut self,
        shard: u32,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<Option<Step>, ClientError> {
        let cached = self.table.cached().clone();
        let cluster = &cached.cluster;
        let mut backoff = Backoff::default();
        loop {
            let fresh = cached.router();
            if !fresh.can_scan(self.generation) {
                return Ok(None);
            }
            self.follow(shard, fresh)?;
            let router = self.router.clone();
            let try_deadline = backoff.timeout(clock::now(), deadline);
            let (fault, error) = match router.primary(shard) {
                Err(refusal) => (NodeFault::Refused(refusal.clone()), refusal.into()),
                Ok(route) => {
                    let link = cluster.nodes.to(route);
                    let asked = control(&link, cluster.config.path, request, try_deadline);
                    let fault = match cached.while_routed(&router, &[shard], asked).await {
                        Ok(Ok(answer)) => return Step::of(route, answer).map(Some),
                        Ok(Err(NodeFault::Refused(refusal))) => NodeFault::Refused(refusal),
                        Ok(Err(_)) | Err(_) if router.is_dead(route) => NodeFault::Dead,
                        Ok(Err(fault)) | Err(fault) => fault,
                    };
                    cached.avoid(route, &fault);
                    (fault.clone(), cached.node_error(route, fault))
                }
            };
            let is_final = matches!(
                fault,
                NodeFault::Dead | NodeFault::Refused(Refusal::GenerationGone { .. })
            );
            let retries = backoff.failed(Retry::of_copy(&fault, router.has_spare(shard)));
            let now = clock::now();
            let pause = backoff.pause(cluster.budget.spend(now), mneme_host::random());
            let at = retry_at(now, pause, deadline);
            if is_final || !retries || at >= deadline {
                return Err(error);
            }
            cached.refresh_soon(&router);
            let has_moved = |now: &Router| process(now, shard) != process(&router, shard);
            let _ = timeout_at(at.into(), cached.until(has_moved)).await;
        }
    }

    /// Switches to a newer router that has the scan's version. Fails if a partly scanned mutable
    /// hashed shard is now in another node process, where the cursor is invalid. Sealed and dense
    /// rows have the same slots in all replicas.
    fn follow(&mut self, shard: u32, fresh: Arc<Router>) -> Result<(), Refusal> {
        let has_moved = process(&fresh, shard) != process(&self.router, shard);
        let has_same_slots =
            fresh.state == TableState::Sealed || fresh.spec.dense_layout().is_some();
        if has_moved && self.cursor != 0 && !has_same_slots {
            return Err(Refusal::conflict(
                format!("the scan of shard {shard} of '{}'", fresh.spec.full_name()),
                "its rows have moved, or their node has restarted: begin again",
            ));
        }
        self.router = fresh;
        Ok(())
    }
}

struct Step {
    ids: Vec<u8>,
    keys: Vec<u64>,
    rows: Vec<u8>,
    next: Option<u64>,
}

impl Step {
    fn of(route: &NodeRoute, answer: NodeResponse) -> Result<Self, ClientError> {
        let NodeResponse::Rows {
            keys,
            rows,
            next,
            ids,
        } = answer
        else {
            return Err(unexpected(route, &answer));
        };
        if !keys.is_empty() && rows.len() % keys.len() != 0 {
            let what = format!("{} keys with {} B of rows", keys.len(), rows.len());
            let from = format!("node '{}'", route.name);
            return Err(ClientError::Unexpected { from, what });
        }
        Ok(Self {
            ids,
            keys,
            rows,
            next,
        })
    }
}

/// The node process that a shard is routed to.
fn process(router: &Router, shard: u32) -> Option<Incarnation> {
    router.node(shard).map(|route| route.incarnation)
}

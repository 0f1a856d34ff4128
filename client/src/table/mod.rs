//! The handle to a table: pulls, pushes and queries about the table.
//!
//! * [`open`]: the tables that a client has in use, and what their handles share.
//! * [`describe`], [`location`], [`scan`]: row counts, the location of a row, and all rows.

mod delete;
pub(crate) mod describe;
pub(crate) mod existing;
mod location;
pub(crate) mod missing;
pub(crate) mod open;
mod persist;
pub(crate) mod recover;
mod reports;
pub(crate) mod scan;
pub(crate) mod scrub;
pub(crate) mod strings;
pub(crate) mod verify;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::BusyPoll;
use mneme_proto::frame::{Assigned, PushMode, Status};
use mneme_proto::ids::{Revision, TableGeneration, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use tracing::{Instrument, Span};
use zerocopy::IntoBytes;

use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault, PushFailure, Unavailable, UnavailableKeys};
use crate::limits::{CALL_KEYS_MAX, NEWER_VERSION_WAIT};
use crate::maps::CachedMap;
use crate::options::{Out, PartialPull, PullOptions, PushOptions, PushReport, Values};
use crate::paths::rows::MappedTable;
use crate::pull::direct::DirectPull;
use crate::pull::in_place::FastPull;
use crate::pull::plan::FrameOptions;
use crate::pull::widen::Widening;
use crate::pull::{PullProgress, RetryLimit, check_missing};
use crate::push::merge::{Extras, merge};
use crate::push::{NotPushed, Push, push, resume};
use crate::settings::PushSettings;
use open::TableShared;

/// A handle to one table. Clones are cheap and share the cached map, the push sessions and the
/// coalescer.
#[derive(Debug, Clone)]
pub struct Table(Arc<TableShared>);

#[mneme_macros::blocking]
impl Table {
    pub(crate) fn new(shared: Arc<TableShared>) -> Self {
        Self(shared)
    }

    /// The map that all handles to the table share.
    pub(crate) fn cached(&self) -> &Arc<CachedMap> {
        &self.0.map
    }

    pub(crate) fn mapped(&self) -> &MappedTable {
        &self.0.puller.mapped
    }

    pub(crate) fn cluster(&self) -> &ClusterLinks {
        &self.0.puller.cluster
    }

    /// The table's spec, according to the cached map.
    #[must_use]
    pub fn spec(&self) -> Arc<TableSpec> {
        self.0.map.router().spec.clone()
    }

    /// The table's name in errors.
    pub(crate) fn name(&self) -> String {
        self.0.map.router().name.clone()
    }

    /// The table's id.
    #[must_use]
    pub fn id(&self) -> TableId {
        self.0.map.router().table
    }

    /// The table's state, according to the cached map.
    #[must_use]
    pub fn state(&self) -> TableState {
        self.0.map.router().state
    }

    /// Whether the table is [padded](crate::TableOptions::padded), without copying the map. It is
    /// for the Redis gateway.
    #[doc(hidden)]
    #[must_use]
    #[blocking(skip)]
    pub fn is_padded(&self) -> bool {
        self.0.map.router().is_padded
    }

    /// The whole cached map.
    #[must_use]
    pub fn map(&self) -> TableMap {
        self.0.map.router().map()
    }

    /// Returns the revision and generation of [`Table::map`] without copying the map. Language
    /// bindings use it to keep two clients in step.
    #[doc(hidden)]
    #[must_use]
    pub fn cached_version(&self) -> (Revision, TableGeneration) {
        let router = self.0.map.router();
        (router.revision, router.generation)
    }

    /// Bytes of one row in a pull with these options.
    #[must_use]
    pub fn pulled_row_bytes(&self, options: &PullOptions) -> usize {
        self.frame_options(options).row_bytes(&self.0.map.router())
    }

    /// Pulls the rows of `keys` into `out`, in request order, and returns one status per key. A
    /// repeated key fills every position and travels once. `out` takes `row_bytes` per key (see
    /// [`PullOptions::with_state`]); `keys` may be empty.
    ///
    /// A node that does not answer is retried, with back-off, until the deadline.
    ///
    /// Dropping the future of an async pull cancels it, and does not affect other calls.
    ///
    /// # Errors
    /// [`Refusal::Shape`] if the buffer has the wrong size. [`Refusal::RowOutOfRange`] if a row id
    /// is out of range. [`Refusal::MissingKeys`] if keys are missing and the options say
    /// [`Missing::Error`](crate::Missing::Error). [`ClientError::Unavailable`] if nodes do not
    /// answer within the deadline. Other refusals of nodes are passed on. After an error, the
    /// contents of `out` are unspecified.
    #[blocking(with = blocking_pull)]
    pub async fn pull(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let mut statuses = vec![Status::Missing; keys.len()];
        self.pull_into(keys, out, &mut statuses, options).await?;
        Ok(statuses)
    }

    /// [`Table::pull`] with the caller's own buffer for statuses, one per key.
    ///
    /// # Errors
    /// As [`Table::pull`]. If [`ClientError::Unavailable`] lists positions, the others have their
    /// rows and statuses.
    #[blocking(with = blocking_pull_into)]
    pub async fn pull_into(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        let span = self.pull_span(keys);
        let progress = match span.in_scope(|| self.try_pull_mapped(keys, out, statuses, options)) {
            FastPull::Done(result, _) => {
                // Yield now and then, so that a task whose pulls never wait does not starve others.
                tokio::task::coop::consume_budget().await;
                return result;
            }
            FastPull::Partial(progress) => Some(progress),
            FastPull::Miss => None,
        };
        self.finish_pull(keys, out, statuses, options, progress)
            .instrument(span)
            .await
    }

    /// The tracing span of a pull. Its fields are computed only if a subscriber wants it.
    #[inline]
    pub(crate) fn pull_span(&self, keys: &[u64]) -> Span {
        tracing::debug_span!("pull", table = self.spec().name, keys = keys.len())
    }

    /// Tries to pull from mapped memory without a request: see
    /// [`crate::pull::Puller::try_pull_mapped`].
    #[inline]
    pub(crate) fn try_pull_mapped(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> FastPull {
        let frame_options = self.frame_options(options);
        self.0
            .puller
            .try_pull_mapped(keys, out, statuses, frame_options)
    }

    /// Tries to pull over TCP without the runtime: see [`crate::pull::Puller::pull_direct`].
    pub(crate) fn pull_direct(
        &self,
        keys: &[u64],
        rows: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
        busy: &BusyPoll,
    ) -> DirectPull {
        let frame_options = self.frame_options(options);
        let within = self.deadline_of(options);
        let row_bytes = rows.len().checked_div(keys.len()).unwrap_or(0);
        let mut out = Out {
            rows,
            statuses,
            row_bytes,
        };
        self.0
            .puller
            .pull_direct(keys, frame_options, &mut out, within, busy)
    }

    /// The timeout of a pull with these options.
    pub(crate) fn deadline_of(&self, options: &PullOptions) -> Duration {
        options.deadline.unwrap_or(self.cluster().config.deadline)
    }

    /// Goes on with a pull that [`Table::try_pull_mapped`] did not finish.
    pub(crate) async fn finish_pull(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
        progress: Option<PullProgress>,
    ) -> Result<(), ClientError> {
        let faults = self
            .pull_available(keys, out, statuses, options, progress, true)
            .await?;
        if faults.is_empty() {
            return check_missing(keys, statuses, options.missing);
        }
        Err(unavailable(self.name(), faults))
    }

    /// Like [`Table::pull`], but converts the rows to f32, whatever their dtypes. Each key gets
    /// `dim` numbers. With [`PullOptions::with_state`], the numbers of the optimizer state follow
    /// (see [`mneme_proto::schema::TableSpec::state_parts`]). The conversion is exact, except that
    /// counts above 2^24 are rounded. The rows of a quantized table are decoded.
    ///
    /// # Errors
    /// As [`Table::pull`].
    #[blocking(with = blocking_pull_f32)]
    pub async fn pull_f32(
        &self,
        keys: &[u64],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let Some(widening) = self.widening(keys.len(), out.len(), options)? else {
            return self.pull(keys, out.as_mut_bytes(), options).await;
        };
        let mut rows = widening.rows();
        let statuses = self.pull(keys, &mut rows, options).await?;
        widening.widen(&rows, out);
        Ok(statuses)
    }

    /// Pulls the rows that are available, and reports the others instead of failing. It waits until
    /// the deadline for a node that does not answer, unless the catalogue has declared it dead.
    ///
    /// # Errors
    /// As [`Table::pull`], without [`ClientError::Unavailable`]. Keys that were not reached are
    /// not counted as missing.
    #[blocking(busy_poll)]
    pub async fn pull_partial(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<PartialPull, ClientError> {
        let mut statuses = vec![Status::Found; keys.len()];
        let unavailable = self
            .pull_available(keys, out, &mut statuses, options, None, false)
            .instrument(self.pull_span(keys))
            .await?;
        let mut known: Vec<Option<Status>> = statuses.iter().copied().map(Some).collect();
        for &position in unavailable.iter().flat_map(|fault| &fault.positions) {
            known[position as usize] = None;
            statuses[position as usize] = Status::Found; // not known to be missing
        }
        check_missing(keys, &statuses, options.missing)?;
        Ok(PartialPull {
            statuses: known,
            unavailable,
        })
    }

    /// The conversion that fills `numbers` f32 from the rows of `keys` keys. `None` if the rows are
    /// f32 already.
    ///
    /// # Errors
    /// [`Refusal::Shape`].
    pub(crate) fn widening(
        &self,
        keys: usize,
        numbers: usize,
        options: &PullOptions,
    ) -> Result<Option<Widening>, ClientError> {
        Widening::of(self.spec(), self.pulled_row_bytes(options), keys, numbers)
    }

    fn frame_options(&self, options: &PullOptions) -> FrameOptions {
        FrameOptions {
            missing: options.missing,
            with_state: options.with_state,
            path: options.path.unwrap_or(self.cluster().config.path),
        }
    }

    fn pull_available<'a>(
        &'a self,
        keys: &'a [u64],
        out: &'a mut [u8],
        statuses: &'a mut [Status],
        options: &'a PullOptions,
        progress: Option<PullProgress>,
        waits_for_dead: bool,
    ) -> BoxFuture<'a, Result<Vec<UnavailableKeys>, ClientError>> {
        Box::pin(async move {
            let frame_options = self.frame_options(options);
            let progress = progress.unwrap_or_else(|| (self.0.map.router(), None));
            let row_bytes = frame_options.row_bytes(&progress.0);
            let wanted = || format!("{} x {row_bytes} B", keys.len());
            if keys.len() > CALL_KEYS_MAX || out.len() != keys.len() * row_bytes {
                return Err(ClientError::shape(
                    "the buffer",
                    format!("{} B", out.len()),
                    wanted(),
                ));
            }
            if statuses.len() != keys.len() {
                let found = format!("{} statuses", statuses.len());
                return Err(ClientError::shape(
                    "the buffer",
                    found,
                    format!("{}", keys.len()),
                ));
            }
            if keys.is_empty() {
                return Ok(Vec::new());
            }
            let mut out = Out {
                rows: out,
                statuses,
                row_bytes,
            };
            let within = self.deadline_of(options);
            let puller = &self.0.puller;
            let seen = Arc::clone(&progress.0);
            let limit = |within| RetryLimit {
                within,
                waits_for_dead,
            };
            let pulled = puller
                .pull(keys, frame_options, &mut out, progress, limit(within))
                .await;
            let beyond = matches!(
                pulled,
                Err(ClientError::Refused(Refusal::RowOutOfRange { .. }))
            );
            if !beyond || seen.state != TableState::Sealed {
                return pulled;
            }
            // The caller may know of a larger version before this client does.
            let asked = clock::now();
            let fresh = self
                .0
                .map
                .refresh(&seen, asked + within.min(NEWER_VERSION_WAIT));
            match Box::pin(fresh).await {
                Ok(fresh) if fresh.generation != seen.generation => {
                    let left = limit(within.saturating_sub(clock::since(asked)));
                    Box::pin(puller.pull(keys, frame_options, &mut out, (fresh, None), left)).await
                }
                _ => pulled,
            }
        })
    }

    /// Pushes `values`, which are in key order. Repeats of a key are merged first, so that they
    /// make one step: values are summed in f32 in request order, and the last `assign` wins. A push
    /// without keys makes no step.
    ///
    /// The whole push is checked before anything is sent. What is sent is split by shard and
    /// size; each part is atomic and takes effect exactly once. A part whose node does not answer
    /// is retried, with back-off, until the deadline. If the push fails all the same,
    /// [`Table::resume`] finishes it. Cancelling a push leaves each part applied once or not at
    /// all.
    ///
    /// Pushes of one client to the same key take effect in the order in which they were made, even
    /// after one of them has timed out or was cancelled.
    ///
    /// An async push is made when its future is first polled. `join!` polls in the order of its
    /// arguments, but separate tasks run in an unspecified order. The push then continues whether
    /// or not the future is polled again. Dropping the future cancels it.
    ///
    /// # Errors
    /// [`ClientError::NonFinite`], [`Refusal::Shape`], [`Refusal::Mode`] and
    /// [`Refusal::RowOutOfRange`] are returned before anything is sent. [`ClientError::Refused`]
    /// and [`ClientError::Unavailable`] mean that nothing was applied.
    /// [`ClientError::PartlyRefused`] means that some parts were applied. [`ClientError::InDoubt`]
    /// means that the outcome is unknown.
    #[blocking(busy_poll)]
    pub async fn push<'v>(
        &self,
        mode: PushMode,
        keys: &[u64],
        values: impl Into<Values<'v>>,
        options: &PushOptions,
    ) -> Result<PushReport, ClientError> {
        self.push_with_settings(mode, keys, values, &(*options).into())
            .await
    }

    /// Like [`Table::push`], but takes `PushSettings`, which can also set a learning rate.
    ///
    /// # Errors
    /// As [`Table::push`].
    #[blocking(busy_poll)]
    pub async fn push_with_settings<'v>(
        &self,
        mode: PushMode,
        keys: &[u64],
        values: impl Into<Values<'v>>,
        settings: &PushSettings,
    ) -> Result<PushReport, ClientError> {
        let options = &settings.options;
        self.push_with(mode, keys, values.into(), extras(settings, None), options)
            .await
    }

    /// Finishes a failed push to this table, so that each of its keys is applied exactly once. A
    /// `deadline` of `None` means the client's default.
    ///
    /// The shards are asked first whether they applied the parts in doubt. Then the parts that are
    /// known not to be applied are sent again; they take effect after the pushes that were made
    /// meanwhile. The report counts the whole push. It is safe to call this again with the same
    /// failure, or a later one of the same push: no part is repeated.
    ///
    /// ```no_run
    /// # use mneme_client::{ClientError, PushMode, PushOptions, Table};
    /// # async fn step(table: &Table, keys: &[u64], gradients: &[f32]) -> Result<(), ClientError> {
    /// let options = PushOptions::default();
    /// if let Err(error) = table.push(PushMode::Gradient, keys, gradients, &options).await {
    ///     let Some(failure) = error.push_failure() else { return Err(error) };
    ///     table.resume(failure, None).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Table::push`], about the whole push. [`ClientError::InDoubt`] with
    /// [`NodeFault::Forgotten`] if a shard no longer knows the outcome of a part; nothing is sent
    /// then. [`Refusal::Mode`] if `failure` is not that of a push to this table.
    pub async fn resume(
        &self,
        failure: &PushFailure,
        deadline: Option<Duration>,
    ) -> Result<PushReport, ClientError> {
        let deadline = self.cluster().deadline(deadline);
        resume(failure, Some(&self.0.map.router()), deadline).await
    }

    fn push_with<'a>(
        &'a self,
        mode: PushMode,
        keys: &'a [u64],
        values: Values<'a>,
        extras: Extras<'a>,
        options: &'a PushOptions,
    ) -> BoxFuture<'a, Result<PushReport, ClientError>> {
        Box::pin(async move {
            let deadline = self.cluster().deadline(options.deadline);
            let merged = merge(&self.0.map.router(), mode, keys, values, extras)?;
            if merged.parts.is_empty() {
                return Ok(PushReport::default());
            }
            let prepared = Push {
                merged,
                mode,
                step: options.step,
                lr: extras.lr,
                path: options.path.unwrap_or(self.cluster().config.path),
            };
            let span =
                tracing::debug_span!("push", table = self.spec().name, %mode, keys = keys.len());
            let pushing = push(
                &self.0.all.pushers,
                &self.0.pusher,
                prepared,
                deadline,
                None,
            );
            match pushing.instrument(span).await {
                Ok(report) => Ok(report),
                Err(NotPushed::Failed(error)) => Err(error),
                Err(NotPushed::OverLimit(max, rows)) => {
                    let held = self.describe().await?;
                    let refusal = max.refusal(&self.name(), rows, held.rows, max.rows);
                    Err(refusal.into())
                }
            }
        })
    }
}

fn extras<'a>(settings: &PushSettings, ids: Option<&'a [&'a str]>) -> Extras<'a> {
    let assigned = match settings.options.with_state {
        true => Assigned::RowsAndState,
        false => Assigned::Rows,
    };
    Extras {
        step: settings.options.step,
        lr: settings.lr,
        assigned,
        with_usage: settings.with_usage,
        ids,
        by_key: None,
    }
}

/// The error of a pull that failed for some keys. If every failure is a permanent refusal, the
/// error is the first of these refusals.
fn unavailable(table: String, faults: Vec<UnavailableKeys>) -> ClientError {
    let refusal = |fault: &UnavailableKeys| match &fault.why {
        NodeFault::Refused(refusal) if !refusal.is_transient() => Some(refusal.clone()),
        _ => None,
    };
    let refusals: Option<Vec<Refusal>> = faults.iter().map(refusal).collect();
    match refusals.and_then(|all| all.into_iter().next()) {
        Some(refusal) => ClientError::Refused(refusal),
        None => ClientError::Unavailable(Unavailable::new(table, faults)),
    }
}

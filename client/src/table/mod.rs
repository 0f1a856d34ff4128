//! The handle to a table: pulls, pushes and queries about the table.
//!
//! * [`open`]: the tables that a client has in use, and what their handles share.
//! * [`gate`]: refuses a call whose nodes are overloaded.
//! * [`describe`], [`location`], [`scan`]: row counts, the location of a row, and all rows.

mod delete;
pub(crate) mod describe;
pub(crate) mod existing;
pub(crate) mod gate;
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
mod warm;

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mneme_proto::frame::{Assigned, Missing, PushMode, Status};
use mneme_proto::ids::{Revision, TableGeneration, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use tracing::{Instrument, Span};
use zerocopy::IntoBytes;

#[cfg(doc)]
use crate::NodeFault;
use crate::cluster::ClusterLinks;
use crate::error::{ClientError, PushFailure};
use crate::maps::CachedMap;
use crate::options::{Out, PartialPull, PullOptions, PushOptions, PushReport, Values};
use crate::paths::rows::MappedTable;
use crate::pull::call::{self, Slot};
use crate::pull::plan::FrameOptions;
use crate::pull::widen::Widening;
use crate::pull::{Outcome, PullArgs, Puller};
use crate::push::merge::{Extras, merge};
use crate::push::{NotPushed, Push, push, resume};
use crate::room::check_room;
use crate::settings::{PushSettings, check_staleness};
use gate::{Refused, admit};
use open::TableShared;

/// A handle to one table. Clones are cheap and share the cached map and the push sessions.
#[derive(Debug, Clone)]
pub struct Table {
    shared: Arc<TableShared>,
    max_staleness_ms: Option<NonZeroU16>,
    hold: Option<Arc<()>>,
    /// The reset of the import or restore that pushes through this handle.
    pub(crate) fence: Option<u64>,
    /// Whether its pulls are steps of a call that the gate has let through, or never refuses.
    is_admitted: bool,
}

#[mneme_macros::blocking]
impl Table {
    pub(crate) fn new(shared: Arc<TableShared>, max_staleness: Option<Duration>) -> Self {
        // The reader of a cache relies on the pieces that its node has just named.
        let bound = max_staleness.filter(|_| !shared.map.router().is_cache);
        let max_staleness_ms = bound.and_then(|bound| NonZeroU16::new(bound.as_millis() as u16));
        if max_staleness_ms.is_some() {
            shared.map.route_to_any_copy();
        }
        Self {
            shared,
            max_staleness_ms,
            hold: None,
            fence: None,
            is_admitted: false,
        }
    }

    fn with_bound(&self, max_staleness: Option<Duration>) -> Self {
        let mut table = Self::new(self.shared.clone(), max_staleness);
        table.hold.clone_from(&self.hold);
        table.fence = self.fence;
        table
    }

    /// Returns a handle whose pulls of mutable rows any copy may answer, also during a fail-over or
    /// a short outage of the catalogue. `None` or zero turns that off.
    ///
    /// Such a pull sees every push that was acknowledged more than `bound` before it began. It may
    /// miss later ones, even those of this client, and return older rows than an earlier pull did.
    /// Scans, and pulls that create rows or ask for optimizer state, ignore the bound.
    ///
    /// ```no_run
    /// # fn serve(table: &mneme_client::Table) -> Result<(), mneme_client::ClientError> {
    /// let serving = table.with_max_staleness(Some(std::time::Duration::from_secs(10)))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Refusal::Schema`] unless the bound is within 1 and 30 seconds.
    pub fn with_max_staleness(&self, bound: Option<Duration>) -> Result<Table, ClientError> {
        let field = "max_staleness".into();
        check_staleness(bound).map_err(|why| Refusal::Schema { field, why })?;
        Ok(self.with_bound(bound))
    }

    /// Returns a handle whose pulls see every acknowledged push, whatever the client's settings.
    #[must_use]
    pub fn without_staleness(&self) -> Table {
        self.with_bound(None)
    }

    /// The bound of [`Table::with_max_staleness`], or else that of the client's settings.
    #[must_use]
    pub fn max_staleness(&self) -> Option<Duration> {
        self.max_staleness_ms
            .map(|ms| Duration::from_millis(ms.get().into()))
    }

    /// A handle whose pulls an overload does not refuse.
    pub(crate) fn admitted(self) -> Self {
        let is_admitted = true;
        Self {
            is_admitted,
            ..self
        }
    }

    /// Reports the table as in use for as long as this handle or a clone of it exists.
    pub(crate) fn hold(&mut self) {
        self.hold = Some(Arc::clone(&self.shared.hold));
    }

    /// What all handles share, if this is the last one.
    pub(crate) fn into_last(self) -> Option<TableShared> {
        Arc::into_inner(self.shared)
    }

    /// The map that all handles to the table share.
    pub(crate) fn cached(&self) -> &Arc<CachedMap> {
        &self.shared.map
    }

    pub(crate) fn mapped(&self) -> &MappedTable {
        &self.shared.puller.mapped
    }

    #[inline]
    pub(crate) fn puller(&self) -> &Puller {
        &self.shared.puller
    }

    #[inline]
    pub(crate) fn cluster(&self) -> &ClusterLinks {
        &self.shared.puller.cluster
    }

    /// The table's spec, according to the cached map.
    #[must_use]
    pub fn spec(&self) -> Arc<TableSpec> {
        self.shared.map.router().spec.clone()
    }

    /// The table's name in errors.
    pub(crate) fn name(&self) -> String {
        self.shared.map.router().name.clone()
    }

    /// The table's id.
    #[must_use]
    pub fn id(&self) -> TableId {
        self.shared.map.router().table
    }

    /// The table's state, according to the cached map.
    #[must_use]
    pub fn state(&self) -> TableState {
        self.shared.map.router().state
    }

    /// The number of the table's last reset or restore according to the cached map, or 0. A job
    /// reads it when it begins, and gives it to [`PushSettings::with_fence`].
    #[must_use]
    pub fn last_reset(&self) -> u64 {
        self.shared.map.router().reset_at
    }

    /// Whether the table is [padded](crate::TableOptions::padded), without copying the map. It is
    /// for the Redis gateway.
    #[doc(hidden)]
    #[must_use]
    #[blocking(skip)]
    pub fn is_padded(&self) -> bool {
        self.shared.map.router().is_padded
    }

    /// The whole cached map.
    #[must_use]
    pub fn map(&self) -> TableMap {
        self.shared.map.router().map()
    }

    /// Returns the revision and generation of [`Table::map`] without copying the map. Language
    /// bindings use it to keep two clients in step.
    #[doc(hidden)]
    #[must_use]
    pub fn cached_version(&self) -> (Revision, TableGeneration) {
        let router = self.shared.map.router();
        (router.revision, router.generation)
    }

    /// Bytes of one row in a pull with these options.
    #[must_use]
    pub fn pulled_row_bytes(&self, options: &PullOptions) -> usize {
        self.frame_options(options)
            .row_bytes(&self.shared.map.router())
    }

    /// Pulls the rows of `keys` into `out`, in request order, and returns one status per key. A
    /// repeated key fills every position. It travels once, or once for each thread of a large pull.
    /// `out` takes `row_bytes` per key (see [`PullOptions::with_state`]); `keys` may be empty.
    ///
    /// A node that does not answer is retried, with back-off, until the deadline.
    ///
    /// Dropping the future of an async pull cancels it, and does not affect other calls.
    ///
    /// # Errors
    /// [`Refusal::Shape`] if the buffer has the wrong size. [`Refusal::RowOutOfRange`] if a row id
    /// is out of range. [`Refusal::MissingKeys`] if keys are missing and the options say
    /// [`Missing::Error`]. [`ClientError::Unavailable`] if nodes do not
    /// answer within the deadline, and [`ClientError::Overloaded`] if they would not. Other
    /// refusals of nodes are passed on. After an error, the contents of `out` are unspecified.
    #[blocking(same_body)]
    pub async fn pull(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        check_room(keys.len(), 1)?;
        let mut statuses = vec![Status::Missing; keys.len()];
        self.pull_into(keys, out, &mut statuses, options).await?;
        Ok(statuses)
    }

    /// [`Table::pull`] with the caller's own buffer for statuses, one per key.
    ///
    /// # Errors
    /// As [`Table::pull`]. If [`ClientError::Unavailable`] lists positions, the others have their
    /// rows and statuses.
    #[blocking(same_body)]
    pub async fn pull_into(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        self.admit(keys, options)?;
        let args = self.pull_args(keys, out, statuses, options);
        self.run_pull(args).await.map(drop)
    }

    #[inline(always)]
    pub(crate) fn admit(&self, keys: &[u64], options: &PullOptions) -> Result<(), Refused> {
        if self.is_shedding() && !self.is_admitted {
            admit(std::iter::once((self, keys.into(), options)))?;
        }
        Ok(())
    }

    async fn run_pull(&self, mut args: PullArgs<'_>) -> Outcome {
        let span = self.pull_span(args.keys);
        let outcome = match span.in_scope(|| args.read_in_place(&mut None)) {
            Some(result) => result.map(|()| Vec::new()),
            None => {
                let mut table = [Slot::new(args, 0)];
                call::run(&mut table).instrument(span).await;
                table[0].outcome()
            }
        };
        // Yield now and then, so that a task whose pulls never wait does not starve others.
        tokio::task::coop::consume_budget().await;
        outcome
    }

    /// The tracing span of a pull. Its fields are computed only if a subscriber wants it.
    #[inline(always)]
    pub(crate) fn pull_span(&self, keys: &[u64]) -> Span {
        tracing::debug_span!("pull", table = self.spec().name, keys = keys.len())
    }

    #[inline]
    pub(crate) fn pull_args<'a>(
        &'a self,
        keys: &'a [u64],
        rows: &'a mut [u8],
        statuses: &'a mut [Status],
        options: &PullOptions,
    ) -> PullArgs<'a> {
        PullArgs {
            puller: &self.shared.puller,
            keys,
            out: Out {
                rows,
                statuses,
                row_bytes: 0,
            },
            options: self.frame_options(options),
            within: options.deadline.unwrap_or(self.cluster().config.deadline),
            is_partial: false,
            is_range: false,
            skips_cache: false,
            has_call: false,
            is_elsewhere: false,
            read: None,
        }
    }

    /// Like [`Table::pull`], but converts the rows to f32, whatever their dtypes. Each key gets
    /// `dim` numbers. With [`PullOptions::with_state`], the numbers of the optimizer state follow
    /// (see [`mneme_proto::schema::TableSpec::state_parts`]). The conversion is exact, except that
    /// counts above 2^24 are rounded. The rows of a quantized table are decoded.
    ///
    /// # Errors
    /// As [`Table::pull`].
    #[blocking(same_body)]
    pub async fn pull_f32(
        &self,
        keys: &[u64],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let Some(widening) = self.widening(keys.len(), out.len(), options)? else {
            return self.pull(keys, out.as_mut_bytes(), options).await;
        };
        let mut rows = widening.rows()?;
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
    #[blocking(same_body)]
    pub async fn pull_partial(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<PartialPull, ClientError> {
        check_room(keys.len(), 2)?;
        let mut statuses = vec![Status::Found; keys.len()];
        let mut args = self.pull_args(keys, out, &mut statuses, options);
        args.is_partial = true;
        Ok(PartialPull::new(self.run_pull(args).await?, statuses))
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
        let router = self.shared.map.router();
        let row_bytes = self.frame_options(options).row_bytes(&router);
        Widening::of(&router.spec, row_bytes, keys, numbers)
    }

    #[inline]
    pub(crate) fn frame_options(&self, options: &PullOptions) -> FrameOptions {
        let needs_primary = options.with_state || options.missing == Missing::Init;
        FrameOptions {
            max_staleness_ms: self.max_staleness_ms.filter(|_| !needs_primary),
            missing: options.missing,
            with_state: options.with_state,
            path: options.path.unwrap_or(self.cluster().config.path),
        }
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
    #[blocking(push)]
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
    #[blocking(push)]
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
        resume(failure, Some(&self.shared.map.router()), deadline).await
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
            let merged = merge(&self.shared.map.router(), mode, keys, values, extras)?;
            if merged.parts.is_empty() {
                return Ok(PushReport::default());
            }
            let prepared = Push {
                merged,
                mode,
                step: options.step,
                lr: extras.lr,
                fence: extras.fence.or(self.fence),
                path: options.path.unwrap_or(self.cluster().config.path),
            };
            let span =
                tracing::debug_span!("push", table = self.spec().name, %mode, keys = keys.len());
            let pushing = push(
                &self.shared.all.pushers,
                &self.shared.pusher,
                &self.shared.puller.counts,
                prepared,
                deadline,
                None,
            );
            match pushing.instrument(span).await {
                Ok(report) => Ok(report),
                Err(NotPushed::Failed(ClientError::Refused(Refusal::Fenced { .. })))
                    if self.fence.is_some() =>
                {
                    Err(Refusal::taken_over(&self.spec()).into())
                }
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

fn extras<'a>(settings: &'a PushSettings, ids: Option<&'a [&'a str]>) -> Extras<'a> {
    let assigned = if settings.options.with_state {
        Assigned::RowsAndState
    } else {
        Assigned::Rows
    };
    Extras {
        step: settings.options.step,
        lr: settings.lr,
        fence: settings.fence,
        assigned,
        with_usage: settings.with_usage,
        ids,
        terms: settings.terms.as_deref().map(Vec::as_slice),
        ..Extras::default()
    }
}

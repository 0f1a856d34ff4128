//! The part of a background pull that runs in its job, without the GIL. It opens the tables that
//! are not open yet, and opens a name anew if its table may have been made again.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{join, join_all};
use mneme_client::{
    ClientError, PullOptions, Refusal, RowBuffer, Status, TableId, TablePull, blocking, pull_many,
    pull_many_into,
};
use tokio::time::timeout_at;
use zerocopy::FromBytes;

use crate::gate::Admitted;
use crate::keys::{KeyRange, ManyKeys};
use crate::limits::RECHECK_WITHIN;
use crate::names::Opening;

/// The pulls of one call.
#[derive(Debug)]
pub struct Pulls {
    pub parts: Vec<Part>,
    pub keys: ManyKeys,
    /// The rows of all parts that have [`Rows::Shared`], in their order. The caller's thread
    /// allocates them, because it also frees them. libc's allocator is slow with memory of another
    /// thread.
    pub rows: Vec<u8>,
    /// Whether the caller gets the statuses.
    pub with_status: bool,
    /// `None` if nobody was waiting when the pulls ended. Its delay is then the caller's choice.
    pub admitted: Option<Admitted>,
}

/// Where a part's rows are, as they are stored.
#[derive(Debug)]
pub enum Rows {
    /// In [`Pulls::rows`]: the few rows of a table that was open when the call began.
    Shared(Range<usize>),
    /// In a buffer that the job allocates, and that numpy can take over.
    Own(RowBuffer),
}

/// One table's pull.
#[derive(Debug)]
pub struct Part {
    pub table: Option<Arc<blocking::Table>>,
    /// `None` for an open handle.
    pub lookup: Option<Box<Lookup>>,
    pub keys: KeyRange,
    pub options: PullOptions,
    /// For a pull of sums, where each bag begins. Its rows are then f32.
    pub offsets: Option<Box<[usize]>>,
    pub rows: Rows,
    /// `None` if the table was not opened in time.
    pub outcome: Option<Result<Vec<Status>, Arc<ClientError>>>,
}

/// How a part finds its table by name.
#[derive(Debug)]
pub struct Lookup {
    /// Gives the table, if that is not open yet.
    pub opening: Option<Opening>,
    /// The name, if the table may have been dropped and created again since it was opened.
    pub unchecked: Option<Box<str>>,
    /// A handle's bound on staleness, which overrides the client's.
    pub max_staleness: Option<Option<Duration>>,
    /// The only table that a handle may be opened as.
    pub id: Option<TableId>,
}

/// What the parts of a call have in common.
#[derive(Clone, Copy)]
struct Context<'a> {
    keys: &'a ManyKeys,
    with_status: bool,
    client: &'a blocking::Client,
    until: Instant,
}

/// Whether a pull may have failed because its table was dropped, or had other keys then.
pub const fn may_be_outdated(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Refused(
            Refusal::UnknownTable { .. }
                | Refusal::NotPermitted { .. }
                | Refusal::RowOutOfRange { .. }
                | Refusal::Shape { .. }
        )
    )
}

/// Whether the table is gone. Its grants go with it.
pub const fn is_gone(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Refused(
            Refusal::UnknownTable { .. } | Refusal::NotPermitted { has: None, .. }
        )
    )
}

impl Pulls {
    /// Whether all tables are open, have few rows, and need no push.
    pub fn is_plain(&self) -> bool {
        let is_plain = |part: &Part| {
            matches!(part.rows, Rows::Shared(_)) && !part.keys.may_push(&part.options)
        };
        self.parts.iter().all(is_plain)
    }

    /// Gives each part its outcome. Open tables share frames, and do not wait for the others.
    pub async fn run(&mut self, client: &blocking::Client, until: Instant) {
        let call = Context {
            keys: &self.keys,
            with_status: self.with_status,
            client,
            until,
        };
        let mut open = Vec::with_capacity(self.parts.len());
        let mut others = Vec::new();
        // The job may have waited for others.
        let left = until.saturating_duration_since(Instant::now());
        if let Some(own) = &mut self.admitted {
            own.was_queued = left < (until - own.began) / 2;
        }
        for part in &mut self.parts {
            part.options.deadline = Some(left);
            if part.table.is_some() && part.outcome.is_none() {
                open.push(part);
            } else {
                others.push(part.open(call).boxed());
            }
        }
        let open = async {
            pull(&mut open, call, &mut self.rows).await;
            open.retain(|part| part.is_suspect());
            if !open.is_empty() {
                // An event loop hands the pull to a job here: opening a table needs the runtime.
                tokio::task::yield_now().await;
                let failed = open.into_iter();
                join_all(failed.map(|part| part.recheck(call).boxed())).await;
            }
        };
        if others.is_empty() {
            open.await;
        } else {
            join(open, join_all(others)).boxed().await;
        }
    }
}

/// Pulls parts that have passed [`Part::check`].
async fn pull(parts: &mut [&mut Part], call: Context<'_>, mut shared_rows: &mut [u8]) {
    let mut pulls = Vec::with_capacity(parts.len());
    let mut outcomes = Vec::with_capacity(parts.len());
    let mut has_steps = false;
    for part in parts {
        let Some(table) = part.table.as_deref().map(blocking::Table::as_async) else {
            continue;
        };
        let rows = match &mut part.rows {
            Rows::Shared(range) => shared_rows.split_off_mut(..range.len()).unwrap_or_default(),
            Rows::Own(rows) => {
                let bytes = match &part.offsets {
                    Some(own) => own.len() * table.spec().schema.dim() as usize * size_of::<f32>(),
                    None => part.keys.len() * table.pulled_row_bytes(&part.options),
                };
                match RowBuffer::new(bytes) {
                    Ok(made) => *rows = made,
                    Err(error) => {
                        part.outcome = Some(Err(Arc::new(error)));
                        continue;
                    }
                }
                rows
            }
        };
        let keys = call.keys.lend(&part.keys);
        let pull = match &part.offsets {
            Some(offsets) => {
                let sums = FromBytes::mut_from_bytes(rows).unwrap_or_default();
                TablePull::sums(table, keys, offsets, sums)
            }
            None => TablePull::new(table, keys, rows),
        };
        let pull = pull.options(part.options);
        has_steps |= pull.has_steps();
        pulls.push(pull);
        outcomes.push(&mut part.outcome);
    }
    if has_steps {
        for (outcome, pulled) in outcomes.into_iter().zip(pull_many(pulls).boxed().await) {
            *outcome = Some(pulled.map_err(Arc::new));
        }
        return;
    }
    let mut statuses = Vec::new();
    let all = pull_many_into(pulls, &mut statuses).await;
    for (outcome, pulled) in outcomes.into_iter().zip(all) {
        *outcome = Some(match pulled {
            Ok(statuses) if call.with_status => Ok(statuses.to_vec()),
            Ok(_) => Ok(Vec::new()),
            Err(failure) => Err(Arc::new(failure.into())),
        });
    }
}

impl Part {
    pub fn new(table: Option<Arc<blocking::Table>>, keys: KeyRange, options: PullOptions) -> Self {
        Self {
            table,
            lookup: None,
            keys,
            options,
            offsets: None,
            rows: Rows::Own(RowBuffer::default()),
            outcome: None,
        }
    }

    fn is_suspect(&self) -> bool {
        matches!(&self.outcome, Some(Err(error)) if may_be_outdated(error))
            && (self.lookup.as_ref()).is_some_and(|lookup| lookup.unchecked.is_some())
    }

    /// Whether the table is the wanted one, and has keys of this type. If not, that is the outcome.
    pub fn check(&mut self) -> bool {
        let Some(table) = &self.table else {
            return false;
        };
        let spec = table.spec();
        self.keys.retype_if_empty(spec.key_type);
        let id = self.lookup.as_ref().and_then(|lookup| lookup.id);
        let refusal = if id.is_some_and(|id| id != table.id()) {
            Some(Refusal::UnknownTable {
                table: spec.name.clone(),
            })
        } else {
            spec.key_type.check(self.keys.key_type).err()
        };
        self.outcome = refusal.map(|refusal| Err(Arc::new(refusal.into())));
        self.outcome.is_none()
    }

    /// Pulls a part whose table is not open yet, or has failed [`Part::check`].
    async fn open(&mut self, call: Context<'_>) {
        if let Some(opening) = self.lookup.as_mut().and_then(|own| own.opening.take())
            && let Ok(Ok(opened)) = timeout_at(call.until.into(), opening).await
        {
            self.pull_from(call, opened).await;
        }
        if self.is_suspect() {
            self.recheck(call).await;
        }
    }

    /// Pulls again if the name stands for another table. Without an answer, the error stays.
    async fn recheck(&mut self, call: Context<'_>) {
        let name = self.lookup.as_mut().and_then(|own| own.unchecked.take());
        let name = name.unwrap_or_default();
        let is_gone = matches!(&self.outcome, Some(Err(error)) if is_gone(error));
        let left = call.until.saturating_duration_since(Instant::now());
        let time = if is_gone {
            left
        } else {
            left.min(RECHECK_WITHIN)
        };
        let id = self.table.as_deref().map(blocking::Table::id);
        match call.client.open_in_job(&name, Some(time)).await {
            Ok(table) if Some(table.id()) == id => {}
            Err(error) if error.refusal().is_none() && !is_gone => {}
            opened => self.pull_from(call, opened.map_err(Arc::new)).await,
        }
    }

    async fn pull_from(
        &mut self,
        call: Context<'_>,
        opened: Result<blocking::Table, Arc<ClientError>>,
    ) {
        let max_staleness = self.lookup.as_ref().and_then(|own| own.max_staleness);
        let bounded = opened.and_then(|table| match max_staleness {
            Some(bound) => table.with_max_staleness(bound).map_err(Arc::new),
            None => Ok(table),
        });
        self.table = bounded.as_ref().ok().cloned().map(Arc::new);
        if let Err(error) = bounded {
            self.outcome = Some(Err(error));
        } else if self.check() {
            self.options.deadline = Some(call.until.saturating_duration_since(Instant::now()));
            self.rows = Rows::Own(RowBuffer::default());
            pull(&mut [self], call, &mut []).await;
        }
    }
}

//! The part of a background pull that runs in its job, without the GIL. It opens the tables that
//! are not open yet, and opens a name anew if its table may have been made again.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{join, join_all};
use mneme_client::{
    ClientError, PullOptions, Refusal, Status, TableId, TablePull, blocking, pull_many,
};
use tokio::time::timeout_at;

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
}

/// Where a part's rows are, as they are stored.
#[derive(Debug)]
pub enum Rows {
    /// In [`Pulls::rows`]: the few rows of a table that was open when the call began.
    Shared(Range<usize>),
    /// In a buffer that the job allocates, and that numpy can take over.
    Own(Vec<u8>),
}

/// One table's pull.
#[derive(Debug)]
pub struct Part {
    pub table: Option<blocking::Table>,
    /// Gives the `table`, if that is not open yet.
    pub opening: Option<Opening>,
    /// The name, if it may stand for another table by now.
    pub unchecked: Option<Arc<str>>,
    /// That of a handle, in place of the client's.
    pub max_staleness: Option<Option<Duration>>,
    /// The only table that a handle may be opened as.
    pub id: Option<TableId>,
    pub keys: KeyRange,
    pub options: PullOptions,
    pub rows: Rows,
    /// Whether the caller gets the statuses. If not, the job frees them.
    pub with_status: bool,
    /// `None` if the table was not opened in time.
    pub outcome: Option<Result<Vec<Status>, Arc<ClientError>>>,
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
    /// Gives each part its outcome. Open tables share frames, and do not wait for the others.
    pub async fn run(&mut self, client: &blocking::Client, until: Instant) {
        let keys = &self.keys;
        let mut open = Vec::with_capacity(self.parts.len());
        let mut others = Vec::new();
        for part in &mut self.parts {
            if part.table.is_some() && part.outcome.is_none() {
                open.push(part);
            } else {
                others.push(part.open(keys, client, until).boxed());
            }
        }
        let open = async {
            pull(&mut open, keys, &mut self.rows).await;
            open.retain(|part| part.is_suspect());
            if !open.is_empty() {
                let failed = open.into_iter();
                join_all(failed.map(|part| part.recheck(keys, client, until).boxed())).await;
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
async fn pull(parts: &mut [&mut Part], keys: &ManyKeys, mut shared_rows: &mut [u8]) {
    let mut tables = Vec::with_capacity(parts.len());
    let open = parts.iter().filter_map(|part| part.table.as_ref());
    tables.extend(open.map(blocking::Table::to_async));
    let pulls = parts.iter_mut().zip(&tables).map(|(part, table)| {
        let rows = match &mut part.rows {
            Rows::Shared(range) => shared_rows.split_off_mut(..range.len()).unwrap_or_default(),
            Rows::Own(rows) => {
                *rows = vec![0; part.keys.len() * table.pulled_row_bytes(&part.options)];
                rows
            }
        };
        TablePull::new(table, keys.lend(&part.keys), rows).options(part.options)
    });
    let outcomes = pull_many(pulls.collect()).await;
    for (part, outcome) in parts.iter_mut().zip(outcomes) {
        let outcome = outcome.map(|all| if part.with_status { all } else { Vec::new() });
        part.outcome = Some(outcome.map_err(Arc::new));
    }
}

impl Part {
    fn is_suspect(&self) -> bool {
        self.unchecked.is_some() && matches!(&self.outcome, Some(Err(e)) if may_be_outdated(e))
    }

    /// Whether the table is the wanted one, and has keys of this type. If not, that is the outcome.
    pub fn check(&mut self) -> bool {
        let Some(table) = &self.table else {
            return false;
        };
        let spec = table.spec();
        self.keys.retype_if_empty(spec.key_type);
        let refusal = if self.id.is_some_and(|id| id != table.id()) {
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
    async fn open(&mut self, keys: &ManyKeys, client: &blocking::Client, until: Instant) {
        if let Some(opening) = self.opening.take()
            && let Ok(Ok(opened)) = timeout_at(until.into(), opening).await
        {
            self.pull_from(keys, opened, until).await;
        }
        if self.is_suspect() {
            self.recheck(keys, client, until).await;
        }
    }

    /// Pulls again if the name stands for another table. Without an answer, the error stays.
    async fn recheck(&mut self, keys: &ManyKeys, client: &blocking::Client, until: Instant) {
        let name = self.unchecked.take().unwrap_or_default();
        let is_gone = matches!(&self.outcome, Some(Err(error)) if is_gone(error));
        let left = until.saturating_duration_since(Instant::now());
        let time = if is_gone {
            left
        } else {
            left.min(RECHECK_WITHIN)
        };
        let id = self.table.as_ref().map(blocking::Table::id);
        match client.open_in_job(&name, Some(time)).await {
            Ok(table) if Some(table.id()) == id => {}
            Err(error) if error.refusal().is_none() && !is_gone => {}
            opened => self.pull_from(keys, opened.map_err(Arc::new), until).await,
        }
    }

    async fn pull_from(
        &mut self,
        keys: &ManyKeys,
        opened: Result<blocking::Table, Arc<ClientError>>,
        until: Instant,
    ) {
        let bounded = opened.and_then(|table| match self.max_staleness {
            Some(bound) => table.with_max_staleness(bound).map_err(Arc::new),
            None => Ok(table),
        });
        self.table = bounded.as_ref().ok().cloned();
        if let Err(error) = bounded {
            self.outcome = Some(Err(error));
        } else if self.check() {
            self.options.deadline = Some(until.saturating_duration_since(Instant::now()));
            self.rows = Rows::Own(Vec::new());
            pull(&mut [self], keys, &mut []).await;
        }
    }
}

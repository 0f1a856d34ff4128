//! The part of a background pull that runs in its job, without the GIL. It opens the tables that
//! are not open yet, and opens a name anew if its table may have been made again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use mneme_client::{
    ClientError, PullOptions, Refusal, Status, TableId, TablePull, blocking, pull_many,
};
use tokio::time::timeout_at;

use crate::keys::Keys;
use crate::limits::RECHECK_WITHIN;
use crate::names::Opening;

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
    pub keys: Keys,
    pub options: PullOptions,
    /// Allocated by the caller's thread if it knows the size, because it also frees them. libc's
    /// allocator is slow with memory of another thread.
    pub rows: Vec<u8>,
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

/// Gives each part its outcome. Open tables share frames, and do not wait for the others.
pub async fn run(client: &blocking::Client, parts: &mut [Part], until: Instant) {
    let (mut open, others): (Vec<_>, Vec<_>) = parts.iter_mut().partition(|p| p.table.is_some());
    let open = async {
        pull(&mut open).await;
        let failed = open.into_iter().filter(|part| part.is_suspect());
        join_all(failed.map(|part| Box::pin(part.recheck(client, until)))).await;
    };
    let others = others.into_iter();
    join(
        open,
        join_all(others.map(|p| Box::pin(p.open(client, until)))),
    )
    .await;
}

async fn pull(parts: &mut [&mut Part]) {
    let fitting = parts
        .iter_mut()
        .filter_map(|part| part.fits().then_some(part));
    let mut parts = Vec::from_iter(fitting);
    let tables = parts.iter().flat_map(|part| &part.table);
    let tables = Vec::from_iter(tables.map(blocking::Table::to_async));
    let pulls = parts.iter_mut().zip(&tables).map(|(part, table)| {
        let bytes = part.keys.len() * table.pulled_row_bytes(&part.options);
        if part.rows.len() != bytes {
            part.rows = vec![0; bytes];
        }
        TablePull::new(table, part.keys.lend(), &mut part.rows).options(part.options)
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
    fn fits(&mut self) -> bool {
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
            spec.key_type.check(self.keys.key_type()).err()
        };
        self.outcome = refusal.map(|refusal| Err(Arc::new(refusal.into())));
        self.outcome.is_none()
    }

    async fn open(&mut self, client: &blocking::Client, until: Instant) {
        let Some(opening) = self.opening.take() else {
            return;
        };
        if let Ok(Ok(opened)) = timeout_at(until.into(), opening).await {
            self.pull_from(opened, until).await;
        }
        if self.is_suspect() {
            self.recheck(client, until).await;
        }
    }

    /// Pulls again if the name stands for another table. Without an answer, the error stays.
    async fn recheck(&mut self, client: &blocking::Client, until: Instant) {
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
            opened => self.pull_from(opened.map_err(Arc::new), until).await,
        }
    }

    async fn pull_from(
        &mut self,
        opened: Result<blocking::Table, Arc<ClientError>>,
        until: Instant,
    ) {
        let bounded = opened.and_then(|table| match self.max_staleness {
            Some(bound) => table.with_max_staleness(bound).map_err(Arc::new),
            None => Ok(table),
        });
        self.table = bounded.as_ref().ok().cloned();
        match bounded {
            Ok(_) => {
                self.options.deadline = Some(until.saturating_duration_since(Instant::now()));
                pull(&mut [self]).await;
            }
            Err(error) => self.outcome = Some(Err(error)),
        }
    }
}

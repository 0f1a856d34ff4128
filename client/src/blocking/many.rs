//! Blocking pulls and pushes of several tables in one call.

use std::sync::Arc;

use mneme_proto::frame::Status;
use mneme_proto::refusal::Refusal;

use super::{Client, Table};
use crate::error::ClientError;
use crate::many::{Attempts, PullFailure, TablePull, TablePush, add_failures};
use crate::options::PushReport;
use crate::paths::frames::together::together;

impl Client {
    /// Pulls from several tables in shared frames, and returns the result of each pull in order:
    /// see [`crate::Client::pull_many`]. A table of another client gets [`Refusal::Mode`].
    #[must_use]
    pub fn pull_many(
        &self,
        pulls: Vec<TablePull<'_, Table>>,
    ) -> Vec<Result<Vec<Status>, ClientError>> {
        if pulls.iter().any(TablePull::has_steps) {
            let count = pulls.len();
            return self.wait_for_all(count, TablePull::run_all(pulls, |table| self.own(table)));
        }
        let statuses = &mut Vec::new();
        let results = self.pull_many_into(pulls, statuses);
        results.map(|own| Ok(own?.to_vec())).collect()
    }

    /// [`Client::pull_many`] by integer keys, without an allocation for each table. It is for
    /// bindings.
    #[doc(hidden)]
    pub fn pull_many_into<'t, 's>(
        &self,
        mut pulls: Vec<TablePull<'t, Table>>,
        statuses: &'s mut Vec<Status>,
    ) -> impl Iterator<Item = Result<&'s [Status], PullFailure<'t>>> + use<'t, 's> {
        let own = |table| Ok(self.own(table)?);
        let mut failures = Vec::new();
        let mut attempts = Attempts::begin(pulls.first().map(|own| &own.table.inner));
        loop {
            let mut tables = TablePull::begin(&mut pulls, statuses, &mut failures, own);
            if !tables.is_empty() {
                self.driver.pull(&mut tables);
            }
            add_failures(tables, &mut failures);
            if TablePull::is_final(&pulls, &mut attempts, &mut failures, |table| &table.inner) {
                break;
            }
        }
        TablePull::finish(pulls, failures, statuses, |table| &table.inner)
    }

    /// Pushes to several tables in shared frames, not atomically, and returns each result in order:
    /// see [`crate::Client::push_many`]. A table of another client gets [`Refusal::Mode`].
    #[must_use]
    pub fn push_many(
        &self,
        pushes: Vec<TablePush<'_, Table>>,
    ) -> Vec<Result<PushReport, ClientError>> {
        let calls = pushes.into_iter().map(|push| async move {
            let table = self.own(push.table)?;
            push.run(table).await
        });
        self.wait_for_all(calls.len(), together(calls))
    }

    /// Returns the async handle of `table`. Fails if it belongs to another client's runtime.
    #[inline]
    fn own<'t>(&self, table: &'t Table) -> Result<&'t crate::Table, Refusal> {
        if Arc::ptr_eq(&self.driver, &table.driver) {
            Ok(&table.inner)
        } else {
            Err(of_another_client(table))
        }
    }

    fn wait_for_all<T>(
        &self,
        count: usize,
        calls: impl Future<Output = Vec<Result<T, ClientError>>>,
    ) -> Vec<Result<T, ClientError>> {
        let all = async { Ok(calls.await) };
        let interrupted = |_| (0..count).map(|_| Err(ClientError::Interrupted)).collect();
        self.driver.busy_poll(all).unwrap_or_else(interrupted)
    }
}

#[cold]
fn of_another_client(table: &Table) -> Refusal {
    let table = table.spec().full_name();
    Refusal::Mode {
        mode: "a call of several tables".into(),
        why: format!("table '{table}' was opened by another client"),
    }
}

//! Background pushes: they begin in the order of their calls, and their failures wait for a flush.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use mneme_client::{ClientError, PushFailure, PushMode, PushSettings, TableId, Values};
use mneme_host::sync::lock;

use crate::background::{InFlight, catch_panic, no_thread};
use crate::error::{Error, MNEME_ERROR_LIMIT, Result};
use crate::exit;
use crate::limits::{PUSH_FAILURES_MAX, PUSHES_MAX};
use crate::table::Table;

/// The error of a push, and what is needed to resume it.
pub struct Failure {
    pub error: Error,
    pub resumable: Option<Box<PushFailure>>,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let resumable = error.push_failure().cloned().map(Box::new);
        Self {
            error: error.into(),
            resumable,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            error,
            resumable: None,
        }
    }
}

/// The checked arguments of a push.
pub struct Push<'a> {
    pub mode: PushMode,
    pub keys: &'a [u64],
    pub bytes: &'a [u8],
    /// Interprets the push's bytes as `Values`.
    pub values: fn(&[u8]) -> Values<'_>,
    pub settings: PushSettings,
}

#[derive(Default)]
pub struct PushQueue {
    in_flight: Arc<InFlight>,
    /// Each table has its own limit, so that a stalled one does not hold up the others.
    tables: Mutex<BTreeMap<TableId, Arc<InFlight>>>,
    failures: Arc<Mutex<VecDeque<Failure>>>,
}

impl PushQueue {
    /// The pushes in flight to one table.
    pub fn of_table(&self, id: TableId) -> Arc<InFlight> {
        let mut tables = lock(&self.tables);
        tables.retain(|_, pushes| Arc::strong_count(pushes) > 1);
        Arc::clone(tables.entry(id).or_default())
    }

    /// Waits until the table is below its limit of pushes in flight, copies the push and starts it.
    pub fn submit(&self, table: &Table, push: &Push<'_>) -> Result {
        let failed = lock(&self.failures).len();
        if failed >= PUSH_FAILURES_MAX {
            let message = format!("{failed} background pushes have failed: call mneme_flush");
            return Err(Error::new(MNEME_ERROR_LIMIT, message));
        }
        let spawn = table.connection.client.spawner().map_err(no_thread)?;
        let permits = (
            table.pushes.acquire(PUSHES_MAX),
            self.in_flight.acquire(usize::MAX),
        );
        let Push { mode, values, .. } = *push;
        let settings = push.settings.clone();
        mneme_client::check_room(1, size_of_val(push.keys) + push.bytes.len())?;
        let keys = push.keys.to_vec();
        let bytes = push.bytes.to_vec();
        // After the copies, because a signal handler that exits on this thread would wait for it.
        let awaited = exit::Awaited::new();
        if exit::has_begun() {
            return Err(Error::other("the process is exiting: no push was queued"));
        }
        let inner = table.inner.to_async();
        let pushing = async move {
            let call = inner.push_with_settings(mode, &keys, values(&bytes), &settings);
            call.await.map_err(Failure::from)
        };
        let failures = Arc::clone(&self.failures);
        let name = Arc::clone(&table.name);
        spawn(Box::pin(async move {
            if let Err(mut failure) = catch_panic(pushing).await.map_err(Failure::from).flatten() {
                // The errors of resumable pushes name their table already.
                if failure.resumable.is_none() {
                    failure.error = failure.error.context(&format!("push to table '{name}'"));
                }
                exit::push_has_failed();
                lock(&failures).push_back(failure);
            }
            drop((permits, awaited));
        }));
        Ok(())
    }

    /// Waits for the pushes so far, and takes the oldest failure.
    pub fn flush(&self) -> Option<Failure> {
        self.in_flight.wait_for_earlier();
        lock(&self.failures).pop_front()
    }
}

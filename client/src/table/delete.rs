//! Deletes that report for each key whether it had a row, so that many callers can share one push.

use std::time::Instant;

use futures::future::BoxFuture;
use mneme_proto::frame::PushMode;
use mneme_proto::limits::BY_KEY_PART_KEYS_MAX;
use rustc_hash::FxHashMap;

use super::Table;
use super::strings::to_store;
use crate::error::ClientError;
use crate::options::Values;
use crate::push::merge::{Extras, merge};
use crate::push::{NotPushed, Push, push};

impl Table {
    /// Deletes the rows of `keys`, which are the hashes of `ids` if the table has string ids. It is
    /// for the Redis gateway.
    ///
    /// `had_rows` gets the nodes' answer for each key, or `None` if its part was not applied or is
    /// in doubt. Of the repeats of a key only the first can have had a row.
    ///
    /// # Errors
    /// As [`Table::push`].
    #[doc(hidden)]
    pub fn delete_each<'a>(
        &'a self,
        keys: &'a [u64],
        ids: &'a [String],
        had_rows: &'a mut [Option<bool>],
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            let deadline = self.cluster().deadline(None);
            let mut deleted = FxHashMap::default();
            let (ids, _) = to_store(ids)?;
            deleted.reserve(keys.len());
            let outcome = self.delete(keys, &ids, deadline, &mut deleted).await;
            for (key, had_row) in keys.iter().zip(had_rows) {
                *had_row = deleted.get_mut(key).map(std::mem::take);
            }
            outcome
        })
    }

    async fn delete(
        &self,
        keys: &[u64],
        ids: &[&str],
        deadline: Instant,
        deleted: &mut FxHashMap<u64, bool>,
    ) -> Result<(), ClientError> {
        if keys.is_empty() {
            return Ok(());
        }
        let extras = Extras {
            ids: Some(ids).filter(|ids| !ids.is_empty()),
            by_key: Some(BY_KEY_PART_KEYS_MAX),
            ..Extras::default()
        };
        let mode = PushMode::Delete;
        let own = &self.shared;
        let prepared = Push {
            merged: merge(&own.map.router(), mode, keys, Values::None, extras)?,
            mode,
            step: 0,
            lr: None,
            fence: None,
            path: self.cluster().config.path,
        };
        let pushers = &own.all.pushers;
        let counts = &own.puller.counts;
        let deleted = Some(deleted);
        match push(pushers, &own.pusher, counts, prepared, deadline, deleted).await {
            Ok(_) => Ok(()),
            Err(NotPushed::Failed(error)) => Err(error),
            Err(NotPushed::OverLimit(..)) => unreachable!("a delete adds no rows"),
        }
    }
}

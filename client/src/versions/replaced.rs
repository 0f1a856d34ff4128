//! The mutable table that a sealed version replaced, or that an import is replacing. Its nodes keep
//! its rows and optimizer state on disk until a rollback restores them or they are released.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_host::clock;
use mneme_proto::control::{CatalogueRequest, NodeRequest, NodeResponse, TableRef};
use mneme_proto::map::{ShardEntry, TableState};
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::ReplacedShard;

use super::copies::{Participant, Participants};
use crate::cluster::done;
use crate::error::ClientError;
use crate::limits::{REPLACED_POLL_INTERVAL, SAVE_FACTOR, made_within};
use crate::maps;
use crate::maps::patience::Patience;
use crate::table::Table;

#[mneme_macros::blocking]
impl Table {
    /// Turns a sealed table back into the mutable table that its first version replaced, with the
    /// rows and optimizer state of that time. Returns the number of restored rows.
    ///
    /// The published version becomes a staged one, which [`Table::publish`] brings back. A version
    /// before it is released. Push sessions of the mutable table have ended. Needs the grant
    /// `admin`.
    ///
    /// A table that an import with `replace` has left incomplete gets its earlier rows back.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if the rows were released or a shard of them is missing, and
    /// [`ClientError::Unavailable`] if a node does not answer. The table then stays sealed.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn rollback_to_mutable(
        &self,
        deadline: Option<Duration>,
    ) -> Result<u64, ClientError> {
        let rows = self.replaced_rows(deadline).await?.ok_or_else(|| {
            self.refused("it has no mutable rows to go back to: it had none, or they were released")
        })?;
        self.restore_mutable(rows, deadline).await?;
        Ok(rows)
    }

    /// Deletes the mutable rows that a sealed version replaced, if they are still kept. Needs the
    /// grant `admin`.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`]; [`Refusal::TableState`] if the table is protected.
    pub async fn release_mutable(&self) -> Result<(), ClientError> {
        let table = TableRef::Id(self.id());
        let request = CatalogueRequest::ReleaseMutable { table };
        let until = self.cluster().deadline(None);
        done(self.cached().ask(request, until).await?)
    }

    /// Waits until the nodes have saved the replaced mutable table to disk, and returns its row
    /// count. Returns `None` if no such table is kept.
    #[blocking(hidden)]
    pub(crate) async fn replaced_rows(
        &self,
        deadline: Option<Duration>,
    ) -> Result<Option<u64>, ClientError> {
        let cached = self.cached();
        let patience = &Patience::new(self.cluster(), deadline, Duration::ZERO);
        cached.fetch(patience.until()).await?;
        let router = cached.router();
        let map = self.map();
        let mut copies = router.live_copies();
        if map.options.kept.is_some() {
            // A node that has lost the import's rows in a restart still has its files.
            copies = router.copies_by_node(|node, _| !node.dead);
        } else if map.options.replaced.is_none() {
            return Ok(None);
        }
        let table = self.id();
        let nodes = Participants::new(cached, copies);
        let request = |_: &Participant| NodeRequest::Replaced { table };
        let written = async {
            loop {
                // One kept copy of each shard suffices. Missing copies are detected after the
                // rollback.
                let mut kept = BTreeMap::new();
                let mut missing = BTreeMap::new();
                let mut is_written = true;
                for (node, answer) in nodes.ask_all(request, patience).await? {
                    let NodeResponse::Replaced(shards) = answer else {
                        return Err(maps::nodes::unexpected(&node, &answer));
                    };
                    for (shard, state) in shards {
                        match state {
                            ReplacedShard::Kept(rows) => {
                                let most: &mut u64 = kept.entry(shard).or_default();
                                *most = rows.max(*most);
                            }
                            ReplacedShard::Writing => {
                                is_written = false;
                                kept.entry(shard).or_insert(0);
                            }
                            ReplacedShard::Missing(why) => {
                                missing.insert(shard, (node.name.clone(), why));
                            }
                        }
                    }
                }
                if let Some((shard, (node, why))) =
                    missing.iter().find(|(s, _)| !kept.contains_key(s))
                {
                    return Err(self.refused(&format!(
                    "shard {shard} of its mutable rows on node '{node}' cannot be restored: {why}"
                )));
                }
                if is_written {
                    return Ok(Some(kept.values().sum()));
                }
                if clock::now() + 2 * REPLACED_POLL_INTERVAL >= patience.until() {
                    return Err(self.refused(
                        "its nodes are still writing its mutable rows to disk: try again later",
                    ));
                }
                tokio::time::sleep(REPLACED_POLL_INTERVAL).await;
            }
        };
        patience.watching(&nodes.routes(), written).await
    }

    /// Has the catalogue restore the mutable table, and waits until all its shards are served.
    pub(super) async fn restore_mutable(
        &self,
        rows: u64,
        deadline: Option<Duration>,
    ) -> Result<(), ClientError> {
        let cached = self.cached();
        let spec = self.spec();
        let bytes = rows.saturating_mul(u64::from(spec.row_bytes() + spec.state_bytes()));
        // The nodes read all rows, and write them again as checkpoints.
        let patience = &Patience::new(self.cluster(), deadline, SAVE_FACTOR * made_within(bytes));
        let table = TableRef::Id(self.id());
        cached
            .ask(CatalogueRequest::RestoreMutable { table }, patience.until())
            .await?;
        let served = async {
            loop {
                let until = patience.until();
                cached.fetch(until).await?;
                let map = self.map();
                let is_served = |s: &ShardEntry| s.primary().is_some_and(|r| r.region.is_some());
                if map.state != TableState::Mutable || map.shards.iter().all(is_served) {
                    return Ok(cached.router().check_served()?);
                }
                // A node that is still reading its shards may not answer in time.
                if let Some(missing) = self.missing_shards().await.unwrap_or_default().first() {
                    return Err(self.refused(&format!(
                    "shard {} was not restored, and `mneme table publish` undoes the rollback: {}",
                    missing.shard, missing.why
                )));
                }
                if clock::now() + 2 * REPLACED_POLL_INTERVAL >= until {
                    return Err(
                        self.refused("its nodes are still reading its rows: see `mneme status`")
                    );
                }
                tokio::time::sleep(REPLACED_POLL_INTERVAL).await;
            }
        };
        patience.watching(&cached.router().nodes, served).await
    }

    pub(super) fn refused(&self, remedy: &str) -> ClientError {
        Refusal::table_state(self.name(), self.state().word(), remedy).into()
    }
}

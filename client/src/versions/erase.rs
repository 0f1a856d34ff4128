//! The requests of an erasure, which `mneme_admin` directs.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use mneme_proto::control::{CatalogueRequest, NodeRequest, NodeResponse, TableRef};
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::{EraseStep, FoundRows};

use crate::cluster::done;
use crate::error::ClientError;
use crate::limits::{KEYS_SEARCHED_AT_ONCE, KEYS_SEARCHED_IN_FILES_AT_ONCE};
use crate::maps::nodes::unexpected;
use crate::table::Table;

#[mneme_macros::blocking]
impl Table {
    /// Takes a step other than `BeginLoad`, and fetches the map that follows from it.
    #[doc(hidden)]
    #[blocking(uninterrupted)]
    pub async fn erase_step(
        &self,
        step: EraseStep,
        deadline: Option<Duration>,
    ) -> Result<(), ClientError> {
        let until = self.cluster().deadline(deadline);
        done(self.cached().ask(self.erase_request(step), until).await?)?;
        self.fetch_published(until).await;
        Ok(())
    }

    pub(super) fn erase_request(&self, step: EraseStep) -> CatalogueRequest {
        CatalogueRequest::Erase((TableRef::Id(self.id()), step).into())
    }

    /// Searches a version on all live nodes. The result lists the shards that were searched for all
    /// keys. Version 0 stands for the mutable rows that the first version replaced. Those can be
    /// erased only as a whole, so their search ends with the first keys that it finds.
    #[doc(hidden)]
    pub async fn find_rows(
        &self,
        generation: TableGeneration,
        keys: &[u64],
        deadline: Option<Duration>,
    ) -> Result<FoundRows, ClientError> {
        let (cached, router) = (self.cached(), self.cached().router());
        let mut found = FoundRows::default();
        found.shards.extend((0..router.shards()).map(ShardIndex));
        let mut keys = Cow::Borrowed(keys);
        let mut at_once = KEYS_SEARCHED_AT_ONCE;
        if generation.0 == 0 {
            // A node reads the whole file of each shard that a request has a key of.
            let dense = router.dense().map(|own| own.with_rows(u64::MAX));
            keys.to_mut().sort_by_cached_key(|key| match dense {
                Some(dense) => dense.shard_of(*key),
                None => shard_of_key(*key, router.shards()),
            });
            at_once = KEYS_SEARCHED_IN_FILES_AT_ONCE;
        }
        for keys in keys.chunks(at_once) {
            let until = self.cluster().deadline(deadline);
            let request = NodeRequest::FindRows {
                table: router.table,
                generation,
                keys: keys.to_vec(),
            };
            let live = Vec::from_iter(router.nodes.iter().filter(|node| !node.dead));
            let ask = |node| cached.ask_node_with_retries(node, &request, until);
            let answers = try_join_all(live.iter().copied().map(ask)).await?;
            let mut searched = BTreeSet::new();
            for (node, answer) in live.iter().zip(answers) {
                let NodeResponse::Found(own) = answer else {
                    return Err(unexpected(node, &answer));
                };
                searched.extend(own.shards);
                found.keys.extend(own.keys);
                found.has_files |= own.has_files;
            }
            found.shards.retain(|shard| searched.contains(shard));
            if generation.0 == 0 && !found.keys.is_empty() {
                break;
            }
        }
        found.keys.sort_unstable();
        found.keys.dedup();
        found
            .keys
            .retain(|key| Some(*key) != router.spec.padding_key);
        Ok(found)
    }

    /// Waits until the live nodes have applied the table's map. Returns the nodes that keep copies
    /// which were removed from its replica sets.
    #[doc(hidden)]
    pub async fn confirm_erasure(&self) -> Result<BTreeSet<String>, ClientError> {
        let (cached, until) = (self.cached(), self.cluster().deadline(None));
        cached.fetch(until).await?;
        cached.confirm(until).await?;
        let removed = self.list_removed(self.cluster().deadline(None)).await?;
        Ok(removed.into_iter().map(|copy| copy.node.name).collect())
    }
}

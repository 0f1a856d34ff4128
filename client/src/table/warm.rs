//! Prepares a table for its first pulls, so that they cost no more than later ones.

use std::collections::BTreeMap;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::frame::Status;

use super::Table;
use crate::error::ClientError;
use crate::options::PullOptions;
use crate::router::Router;

/// One key for each node that the table is read from.
fn key_for_each_node(router: &Router) -> Vec<u64> {
    let mut keys = BTreeMap::new();
    let shards = 0..router.shards();
    if let Some(layout) = router.dense() {
        for shard in shards.filter(|shard| layout.rows_of_shard(*shard) > 0) {
            keys.insert(router.node_of(shard), layout.row_of(shard, 0));
        }
        return keys.into_values().collect();
    }
    let mut nodes = Vec::from_iter(shards.map(|shard| router.node_of(shard)));
    nodes.shared_sort();
    nodes.dedup();
    for key in 0.. {
        if let Ok(shard) = router.shard(key) {
            keys.insert(router.node_of(shard), key);
        }
        if keys.len() == nodes.len() {
            break;
        }
    }
    keys.into_values().collect()
}

impl Table {
    /// Pulls a row from each node, which connects to it and has it load the table's grants. Then
    /// maps the shards that can be read in place. The row cache is left as it is.
    pub(crate) async fn warm(&self, deadline: Instant) -> Result<(), ClientError> {
        let router = self.cached().router();
        let keys = key_for_each_node(&router);
        let options = PullOptions {
            deadline: Some(deadline.saturating_duration_since(clock::now())),
            ..PullOptions::default()
        };
        let mut rows = vec![0; keys.len() * self.pulled_row_bytes(&options)];
        let mut statuses = vec![Status::Missing; keys.len()];
        let mut args = self.pull_args(&keys, &mut rows, &mut statuses, &options);
        args.skips_cache = true;
        let attaching = args.attach_if_near(&router);
        self.run_pull(args).await?;
        if let Some(attaching) = attaching {
            drop(tokio::time::timeout_at(deadline.into(), attaching).await);
        }
        Ok(())
    }
}

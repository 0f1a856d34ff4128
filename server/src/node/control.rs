//! The requests that serving threads hand to the background because they may take long: loads,
//! seals, scans, descriptions.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use mneme_host::blocking::block_in_place;
use mneme_host::sort::SharedSort;
use mneme_net::Certificate;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::map::Descriptor;
use mneme_proto::recovery::{Inspection, ShardOutage};
use mneme_proto::refusal::Refusal;

use super::error::internal;
use super::{Node, audit};
use crate::bulk::scan::Page;
use crate::limits::TIMED_BLOCKS;
use crate::service::Background;
use crate::tables::{LocalShard, MutableShard, Outage, Table};

impl Background for Node {
    fn refresh(&self, table: TableId) -> BoxFuture<'_, Result<Arc<Table>, Refusal>> {
        Box::pin(self.local_copies.refresh(table))
    }

    fn record_first_push<'a>(
        &'a self,
        table: &'a Table,
        shards: Vec<ShardIndex>,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(self.local_copies.record_first_push(table, shards))
    }

    fn load_rows(&self, body: Bytes) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(self.loads.load_rows(body))
    }

    fn control<'a>(
        &'a self,
        peer: &'a Certificate,
        request: NodeRequest,
    ) -> BoxFuture<'a, Result<NodeResponse, Refusal>> {
        Box::pin(self.answer_control(peer, request))
    }

    fn cluster_version(&self) -> u32 {
        self.catalogue.cluster_version()
    }

    fn read_file<'a>(
        &'a self,
        joiner: &'a str,
        table: TableId,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Vec<Bytes>, Refusal>> {
        Box::pin(async move { self.offers.read_file(joiner, table, &request).await })
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.failed().map(drop))
    }
}

impl Node {
    /// Works on a control request of `peer`, other than those about sessions.
    ///
    /// # Errors
    /// The request's refusal.
    async fn answer_control(
        &self,
        peer: &Certificate,
        request: NodeRequest,
    ) -> Result<NodeResponse, Refusal> {
        let table = request.needs().map(|(id, _)| {
            let known = self.engine().tables.get(id);
            known.map_or_else(|| format!("#{id}"), |table| table.spec.full_name())
        });
        let audited = audit::describe(&request, &table.unwrap_or_default());
        let may_end_halfway = audit::may_end_halfway(&request);
        let answer = self.work_on(peer, request).await;
        match (audited, &answer) {
            (Some(what), Ok(answer)) => audit::log(peer, &what, answer),
            (Some(what), Err(why)) if may_end_halfway => audit::log_doubt(peer, &what, why),
            _ => {}
        }
        answer
    }

    async fn work_on(
        &self,
        peer: &Certificate,
        request: NodeRequest,
    ) -> Result<NodeResponse, Refusal> {
        match request {
            NodeRequest::BeginLoad {
                table,
                generation,
                shards,
            } => {
                self.loads
                    .begin_load(&peer.qualified(), table, generation, shards)
                    .await
            }
            NodeRequest::LocateRows {
                table,
                generation,
                keys,
            } => self.loads.locate_rows(table, generation, &keys).await,
            NodeRequest::FindRows {
                table,
                generation,
                keys,
            } => self.local_copies.find_rows(table, generation, &keys).await,
            NodeRequest::MergeRows {
                table,
                generation,
                step,
            } => self.loads.merge_rows(table, generation, &step).await,
            NodeRequest::FinishLoad { table, generation } => {
                self.loads.finish_load(table, generation).await
            }
            NodeRequest::AbandonLoad { table, generation } => {
                self.loads.abandon_load(table, generation).await
            }
            NodeRequest::SealShards { table, generation } => {
                self.loads.seal_shards(table, generation).await
            }
            NodeRequest::Scan {
                table,
                shard,
                generation,
                cursor,
                rows_max,
                with_state,
                min_count,
                keys_only,
            } => {
                let page = Page {
                    shard,
                    generation,
                    cursor,
                    rows_max,
                    with_state,
                    min_count,
                };
                let mut answer = self.scan(table, page).await?;
                if keys_only && let NodeResponse::Rows { rows, .. } = &mut answer {
                    *rows = Vec::new();
                }
                Ok(answer)
            }
            NodeRequest::Describe { table } => self.describe(table).await,
            NodeRequest::Replaced { table } => self.local_copies.describe_replaced(table).await,
            NodeRequest::Inspect { table } => self.inspect(table).await,
            NodeRequest::Salvage { table, apply, only } => {
                let salvaged = self.recovery.salvage(table, apply, only).await;
                salvaged.map(NodeResponse::Salvaged)
            }
            NodeRequest::Digests { table } => self.digests(table).await,
            NodeRequest::RemovedRows { table } => self.local_copies.removed_rows(table).await,
            NodeRequest::CountIdleRows { table, ms } => self.count_idle_rows(table, ms).await,
            NodeRequest::CheckStateRoom { table, state_bytes } => {
                self.local_copies.check_state_room(table, state_bytes).await
            }
            NodeRequest::Scrub { table } => self.scrubber.answer(table).await,
            NodeRequest::TimeDisk { table, shard } => self.time_disk(table, shard).await,
            NodeRequest::Persist { table } => self.local_copies.persist(table).await,
            NodeRequest::Snapshot { table, request } => {
                let answer = self.snapshots.answer(peer, table, request).await;
                answer.map(NodeResponse::Snapshot)
            }
            NodeRequest::Repository { name, request } => {
                let answer = self.snapshots.answer_repository(peer, &name, request).await;
                answer.map(NodeResponse::Repository)
            }
            _ => Err(internal("a session request reached a background task")),
        }
    }

    async fn describe(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        // The shards of a backup that is out of service are described by their primaries.
        let mut outages = table.places.iter().filter(|local| local.outage.is_some());
        if !table.is_mutable() || outages.any(LocalShard::is_primary) {
            table.check_in_service()?;
        }
        Ok(NodeResponse::Shards(self.served(&table)))
    }

    async fn time_disk(&self, table: TableId, shard: ShardIndex) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        let set = table.sealed.get(&table.generation);
        let disk = set.and_then(|set| set.get(&shard)?.disk());
        let disk = disk.ok_or(Refusal::NotServed { shard })?;
        let times: Result<Vec<_>, _> =
            block_in_place(|| (0..TIMED_BLOCKS).map(|_| disk.time_block()).collect());
        let mut times = times.map_err(|bad| table.bad_block(shard.0, &bad))?;
        let [read_ns, cached_read_ns] = [0_usize, 1].map(|kind| {
            times.shared_sort_by_key(|pair| pair[kind]);
            times[TIMED_BLOCKS / 2][kind].as_nanos() as u64
        });
        Ok(NodeResponse::DiskTimes {
            read_ns,
            cached_read_ns,
        })
    }

    async fn inspect(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        if table.rules.retention.removes_rows() {
            // Apply committed row removals now: no request waits for them and would apply them.
            table.primaries().for_each(|(_, shard)| shard.commit());
        }
        let places = (0..).zip(&table.places);
        let out_of_service = places.filter_map(|(shard, local)| {
            let outage = local.outage.as_ref()?;
            Some(ShardOutage {
                shard: ShardIndex(shard),
                why: table.outage_line(shard, outage),
                is_recovering: matches!(outage, Outage::Recovering),
            })
        });
        let journals = table.shards().map(|(_, rows)| rows.core().journal_id());
        let journals: Vec<_> = journals.collect();
        let is_based = |journal: &Option<_>| journal.is_some_and(|id| self.log().is_based(id));
        Ok(NodeResponse::Inspected(Inspection {
            served: self.served(&table),
            out_of_service: out_of_service.collect(),
            is_on_disk: journals.iter().all(is_based),
            retention: table.retention_report(),
        }))
    }

    /// The regions of the shards that are served.
    fn served(&self, table: &Table) -> Vec<(ShardIndex, Descriptor)> {
        let pools = self.pools();
        let describe = |rows: &MutableShard| pools.describe_mutable(rows.core().rows());
        let mutable = table.primaries().map(|(at, rows)| (at, describe(rows)));
        let published = table.sealed.get(&table.generation);
        let sealed = published.into_iter().flat_map(|set| set.iter());
        let sealed = sealed.map(|(shard, sealed)| (*shard, pools.describe_sealed(sealed)));
        mutable.chain(sealed).collect()
    }
}

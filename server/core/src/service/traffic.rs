//! Counts the pulls and pushes that are answered, and answers requests about these counts.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::poll_immediate;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_net::{Certificate, Principal, Role};
use mneme_proto::cache::{Fetched, FillPart, FillView, ShardAt};
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{PullView, PushView};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::EXPIRED;
use mneme_proto::traffic::{Operation, TrafficPath, TrafficRequest};
use tokio::time::timeout_at;

use super::{Caller, Service};
use crate::tables::{Table, access};
use crate::traffic::{Counter, Served};

/// How and when a request has reached the node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    path: TrafficPath,
    at: Instant,
    /// For how long after `at` an answer is still of use, if the caller has said so.
    pub(super) useful_for: Option<Duration>,
}

impl Arrival {
    /// `time_left` is what the caller had when it sent the request, which has since been `queued`
    /// in the kernel. A sixteenth of it is set aside for the answer. Otherwise an overloaded node
    /// would serve only requests that are about to expire, and all its answers would be late.
    pub(super) fn by(path: TrafficPath, time_left: Option<Duration>, queued: Duration) -> Self {
        let useful_for = time_left.map(|left| (left - left / 16).saturating_sub(queued));
        Self {
            path,
            at: clock::now(),
            useful_for,
        }
    }
}

impl<'a> Caller<'a> {
    fn served(self, operation: Operation) -> Served<'a> {
        Served {
            client: self.certificate,
            operation,
            path: self.arrival.path,
            took_ns: clock::since(self.arrival.at).as_nanos() as u64,
        }
    }
}

pub(super) fn expired() -> Refusal {
    mneme_host::reached("a pull that expired at its node");
    Refusal::unavailable(EXPIRED)
}

impl Service {
    /// Refuses a pull whose answer would come too late for its caller.
    pub(super) fn check_deadline(&self, caller: Caller<'_>) -> Result<(), Refusal> {
        match caller.arrival.useful_for {
            Some(time) if clock::since(caller.arrival.at) >= time => Err(expired()),
            _ => Ok(()),
        }
    }

    /// Ends a pull's `wait` when the pull expires. Otherwise abandoned pulls of a table that cannot
    /// be served yet would hold all connections of their client.
    pub(super) async fn until_deadline<T>(
        &self,
        caller: Caller<'_>,
        mut wait: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, Refusal> {
        // Most pulls wait for nothing, and need no timer.
        if let Some(output) = poll_immediate(&mut wait).await {
            return Ok(output);
        }
        let Arrival { at, useful_for, .. } = caller.arrival;
        let Some(deadline) = useful_for.and_then(|time| at.checked_add(time)) else {
            return Ok(wait.await);
        };
        let ended = timeout_at(deadline.into(), wait).await;
        ended.map_err(|_| expired())
    }

    /// Records the pulls of one frame.
    pub(super) fn count_pulls<'p>(
        &self,
        caller: Caller<'_>,
        pulls: impl IntoIterator<Item = (&'p Table, &'p PullView<'p>)>,
    ) {
        let mut counter = self.counter(caller, Operation::Pull);
        for (table, view) in pulls {
            let groups = view.groups.iter().map(|g| (g.shard.get(), g.keys.get()));
            counter.count(table, view.keys.len() * table.rules.row_bytes, groups);
        }
    }

    fn counter<'a>(&'a self, caller: Caller<'a>, operation: Operation) -> Counter<'a> {
        self.engine.traffic.counter(caller.served(operation))
    }

    pub(super) fn count_push(&self, caller: Caller<'_>, table: &Table, view: &PushView<'_>) {
        let parts = view.parts.iter().map(|p| (p.shard.get(), p.keys.get()));
        (self.counter(caller, Operation::Push)).count(table, view.values_bytes(), parts);
    }

    /// Records a cache write as a push, with one row for each row-sized piece of a value.
    pub(super) fn count_fill(&self, caller: Caller<'_>, table: &Table, view: &FillView<'_>) {
        let bytes = |part: &FillPart| part.bytes.get() as usize;
        let total = view.parts.iter().map(bytes).sum();
        let pieces = |part| bytes(part).div_ceil(table.rules.row_bytes) as u32;
        let parts = view.parts.iter().map(|p| (p.shard.get(), pieces(p)));
        (self.counter(caller, Operation::Push)).count(table, total, parts);
    }

    /// Records the cache values returned inline as a pull, with one row for each row-sized piece.
    /// Returns the row and byte counts, or `None` if no value was inline.
    pub(super) fn count_fetch(
        &self,
        caller: Caller<'_>,
        table: &Table,
        shards: &[ShardAt],
        found: &[Option<Fetched>],
    ) -> Option<[u64; 2]> {
        let mut groups = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        for (at, value) in shards.iter().zip(found) {
            if let Some(Fetched::Inline(value)) = value {
                let pieces = value.len().div_ceil(table.rules.row_bytes);
                groups.push((at.shard.0, pieces as u32));
                rows += pieces as u64;
                bytes += value.len();
            }
        }
        if rows == 0 {
            return None;
        }
        (self.counter(caller, Operation::Pull)).count(table, bytes, groups.into_iter());
        self.engine.metrics.pulled_rows.inc_by(rows);
        self.engine.metrics.pulled_bytes.inc_by(bytes as u64);
        Some([rows, bytes as u64])
    }

    /// Says when each of the tables that `peer` may read was last used (I-13).
    pub(super) async fn answer_last_use(
        &self,
        peer: &Certificate,
        mut tables: Vec<TableId>,
    ) -> Result<NodeResponse, Refusal> {
        let engine = Arc::clone(&self.engine);
        let sharing = Arc::clone(&self.sharing);
        let peer = peer.clone();
        self.in_background(async move {
            tables.shared_sort();
            tables.dedup();
            let may_read = |table: Arc<Table>| access::may(&peer, &table, Level::Read);
            tables.retain(|id| engine.tables.get(*id).is_some_and(may_read));
            let mut all = engine.traffic.last_use(tables);
            for (id, last) in &mut all {
                let holders = sharing.view_holders(|viewed| viewed.id == *id);
                last.has_views = !holders.is_empty();
            }
            Ok(NodeResponse::LastUse(all))
        })
        .await
    }

    /// Answers a query for traffic statistics. Tables that `peer` may not read are omitted like
    /// nonexistent ones (I-13). `peer` sees other clients only on tables whose grants it may list,
    /// and sees their links only if it has the role `admin`.
    pub(super) async fn answer_traffic(
        &self,
        peer: &Certificate,
        request: TrafficRequest,
    ) -> Result<NodeResponse, Refusal> {
        let engine = Arc::clone(&self.engine);
        let peer = peer.clone();
        self.in_background(async move {
            let granted = |id, level| {
                let table = engine.tables.get(id)?;
                access::may(&peer, &table, level).then_some(table)
            };
            let is_shown = |id| granted(id, Level::Read).is_some();
            let own = peer.qualified();
            Ok(match request {
                TrafficRequest::Report(all) => {
                    for reads in &all {
                        if let Some(table) = granted(reads.table, Level::Read) {
                            engine.traffic.report(&table, &own, reads);
                        }
                    }
                    NodeResponse::Done
                }
                TrafficRequest::Rates => NodeResponse::Traffic(engine.traffic.rates(is_shown)),
                TrafficRequest::Clients => {
                    let shows_links =
                        |client: &Principal| own.role == Role::Admin || *client == own;
                    let shows_rates = |client: &Principal, id| {
                        if *client == own {
                            is_shown(id)
                        } else {
                            granted(id, Level::Admin).is_some()
                        }
                    };
                    NodeResponse::Clients(engine.traffic.clients(shows_links, shows_rates))
                }
            })
        })
        .await
    }
}

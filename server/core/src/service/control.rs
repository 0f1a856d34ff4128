//! Dispatches control requests. [`Service::control`] handles the quick ones on the serving thread,
//! and passes the slow ones to [`Background::control`].

use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::grant::Level;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration, TableId};
use mneme_proto::rdma::RdmaRequest;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use tokio::sync::OwnedSemaphorePermit;

use super::caches::check_not_cache;
use super::{
    Answer, Answered, Caller, RequestContext, Service, answer_with_files, control_answer, malformed,
};
use crate::sharing::{Reader, Viewer};
use crate::tables::{Table, access};

/// The `expect` message for the table of a request that must name one.
const NAMED: &str = "`NodeRequest::needs` names the request's table";

/// An encoded answer with rows, which counts against its tenant's scans until it is sent.
struct Page {
    bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Service {
    /// Decodes a request, unless it has a field that must wait for a later cluster version.
    fn decode(&self, body: &[u8]) -> Result<NodeRequest, Refusal> {
        let version = mneme_proto::tags::cluster_version(body);
        if version > self.background.cluster_version() {
            return Err(Refusal::needs_cluster_version("this request", version));
        }
        NodeRequest::from_bytes(body).map_err(malformed)
    }

    pub(super) async fn control(&self, context: &RequestContext<'_>, body: &[u8]) -> Answered {
        let caller = context.caller;
        let peer = caller.certificate;
        let sharing = &self.sharing;
        let request = self.decode(body)?;
        let named = self.table_of_control(caller, &request).await?;
        let table = || named.as_ref().expect(NAMED);
        if let Some(generation) = attached_generation(&request) {
            table().check_not_withdrawn(generation)?;
        }
        let renew = |session, applied| {
            sharing.recall(session, |table| {
                let table = self.engine.tables.get(table);
                table.map_or_else(Vec::new, |table| table.withdrawn_regions())
            });
            let may_read = |table| {
                let table = self.engine.tables.get(table);
                table.is_some_and(|table| access::may(peer, &table, Level::Read))
            };
            sharing.renew(session, applied, self.engine.lease_left_ms(), may_read)
        };
        let answer = match request {
            NodeRequest::OpenSessions { shards, .. } => {
                NodeResponse::Sessions(self.engine.open_sessions(table(), &shards).await?)
            }
            NodeRequest::VoidSequence { .. } => {
                return Err(malformed("no client of wire 7 or later sends this request"));
            }
            NodeRequest::ResolveSequence {
                shard,
                epoch,
                session,
                sequence,
                ..
            } => {
                let resolving =
                    self.engine
                        .resolve_sequence(table(), shard, epoch, session, sequence);
                resolving.await?
            }
            NodeRequest::RefreshTable { table: id } => {
                // The new map may reset the table, and then waits for the old rows to be freed.
                drop(named);
                self.confirm_change(id).await?
            }
            NodeRequest::Attach {
                generation, shards, ..
            } => {
                let reader = Reader::Local(caller.local()?.session);
                return self
                    .attach(reader, named.expect(NAMED), generation, shards)
                    .await;
            }
            NodeRequest::PoolAttach {
                session,
                generation,
                shards,
                ..
            } => {
                let reader = Reader::Pool(sharing.pool_session(&caller.qualified(), session)?);
                return self
                    .attach(reader, named.expect(NAMED), generation, shards)
                    .await;
            }
            NodeRequest::LocalAccess => sharing.access(peer)?,
            NodeRequest::Renew { applied } => renew(caller.local()?.session, applied),
            NodeRequest::PoolAccess => sharing.pool_access(&caller.qualified())?,
            NodeRequest::PoolRenew { session, applied } => {
                renew(sharing.pool_session(&caller.qualified(), session)?, applied)
            }
            NodeRequest::View {
                generation,
                shards,
                process,
                yields,
                ..
            } => {
                let viewer = Viewer::connected(caller.local()?, process, yields);
                return self.open_view(viewer, table(), generation, shards).await;
            }
            NodeRequest::LeaseView {
                process,
                lease,
                generation,
                shards,
                yields,
                ..
            } => {
                let viewer = Viewer::leasing(peer, lease, process, yields, caller.local.is_some());
                return self.open_view(viewer, table(), generation, shards).await;
            }
            NodeRequest::RenewView { lease } => sharing.renew_view(peer, lease)?,
            NodeRequest::CloseView { lease } => self.close_view(caller, lease).await?,
            NodeRequest::Holders { table, revoke } => {
                self.view_holders(caller, table, revoke).await?
            }
            NodeRequest::Cache { request, .. } => {
                NodeResponse::Cache(self.answer_cache(context, table(), &request).await?)
            }
            NodeRequest::Rdma(request) => {
                NodeResponse::Rdma(self.answer_rdma(caller, request, named).await?)
            }
            NodeRequest::CloseSessions { sessions, .. } => {
                self.engine.close_sessions(table(), &sessions);
                NodeResponse::Done
            }
            NodeRequest::Progress(()) => NodeResponse::Progress(mneme_host::progress::steps()),
            NodeRequest::TcpTicket => self.tcp_ticket(caller)?,
            NodeRequest::Traffic(asked) => self.answer_traffic(peer, asked).await?,
            NodeRequest::LastUse(tables) => self.answer_last_use(peer, tables).await?,
            NodeRequest::LocalHello { .. } => {
                return Err(malformed("a hello must begin a local connection"));
            }
            NodeRequest::Scan { .. }
            | NodeRequest::Snapshot {
                request: SnapshotRequest::Read { .. },
                ..
            } => {
                self.engine.traffic.hold(table().id);
                drop(named);
                return self.read_in_background(context, request).await;
            }
            _ if named.is_some() || matches!(request, NodeRequest::Repository { .. }) => {
                drop(named);
                self.control_in_background(caller, request).await?
            }
            // No grant was checked, so a new request without a table needs a case of its own.
            _ => return Err(malformed("the request names no table")),
        };
        Ok(control_answer(&answer))
    }

    /// Checks the caller's grant on the request's table, and waits until the request's shards are
    /// open. Returns `None` if the request needs no grant on a table.
    async fn table_of_control(
        &self,
        caller: Caller<'_>,
        request: &NodeRequest,
    ) -> Result<Option<Arc<Table>>, Refusal> {
        let Some((id, needs)) = request.needs() else {
            return Ok(None);
        };
        let known = || (self.engine.tables.get(id)).filter(|table| knows_map(table, request));
        let table = self.permitted_once(caller, id, known, needs).await?;
        check_not_cache(&table, request)?;
        let shards = shards_of(request).into_iter();
        self.engine.until_open(&table, shards).await;
        Ok(Some(table))
    }

    async fn control_in_background(
        &self,
        caller: Caller<'_>,
        request: NodeRequest,
    ) -> Result<NodeResponse, Refusal> {
        let background = Arc::clone(&self.background);
        let peer = caller.certificate.clone();
        self.in_background(async move { background.control(&peer, request).await })
            .await
    }

    /// Answers a scan or a snapshot read in the background. The request is rate-limited like a
    /// pull, but the tenant is charged afterwards, when the answer's size is known.
    async fn read_in_background(
        &self,
        context: &RequestContext<'_>,
        request: NodeRequest,
    ) -> Answered {
        let own = self.tenant_of(context.caller.certificate);
        // Skip the rate limit if the snapshot's buffer is full, since that blocks pushes.
        let is_full = |table: &TableId| self.engine.lanes.is_full(*table);
        if !matches!(&request, NodeRequest::Snapshot { table, .. } if is_full(table)) {
            self.admit(context, &own, [0, 0], 0).await?;
        }
        let permit = match request {
            NodeRequest::Scan { .. } => Arc::clone(&own.tenant.scans).acquire_owned().await.ok(),
            _ => None,
        };
        let background = Arc::clone(&self.background);
        let peer = context.caller.certificate.clone();
        let tenant = Arc::clone(&own.tenant);
        let reading = async move {
            let answer = background.control(&peer, request).await?;
            let taken = match &answer {
                NodeResponse::Rows { keys, rows, .. } => [keys.len(), rows.len()],
                NodeResponse::Snapshot(SnapshotResponse::Piece(Some(piece))) => {
                    [piece.rows.keys.len(), piece.rows.bytes()]
                }
                _ => [0, 0],
            };
            tenant.charge(taken.map(|amount| amount as u64));
            Ok(Bytes::from_owner(Page {
                bytes: answer.to_bytes(),
                _permit: permit,
            }))
        };
        let page = self.in_background(reading).await?;
        Ok(Answer::new(FrameKind::Control, vec![page]))
    }

    async fn attach(
        &self,
        reader: Reader,
        table: Arc<Table>,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
    ) -> Answered {
        let sharing = Arc::clone(&self.sharing);
        let lease = Arc::clone(&self.engine.lease);
        // Opening files takes microseconds each, and there may be hundreds.
        let attaching = async move { sharing.attach(&lease, reader, &table, generation, &shards) };
        self.in_background(attaching).await.map(answer_with_files)
    }

    /// Confirms that the node has fetched and applied the table's newest map. Fails without a
    /// lease, because the map may then have come from the node's own, possibly stale, record.
    async fn confirm_change(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        self.newer(table).await?;
        self.engine.lease.moment().check_lease()?;
        Ok(NodeResponse::Done)
    }
}

/// The shards whose rows or sessions a request is about.
fn shards_of(request: &NodeRequest) -> Vec<u32> {
    match request {
        NodeRequest::VoidSequence { shard, .. }
        | NodeRequest::ResolveSequence { shard, .. }
        | NodeRequest::Scan { shard, .. } => vec![shard.0],
        NodeRequest::Attach { shards, .. } | NodeRequest::PoolAttach { shards, .. } => {
            shards.iter().map(|shard| shard.0).collect()
        }
        NodeRequest::OpenSessions { shards, .. }
        | NodeRequest::Rdma(RdmaRequest::Attach { shards, .. }) => {
            shards.iter().map(|(shard, _)| shard.0).collect()
        }
        NodeRequest::Snapshot { request, .. } => request.shards(),
        _ => Vec::new(),
    }
}

/// The version whose memory a request asks to read without the node.
const fn attached_generation(request: &NodeRequest) -> Option<TableGeneration> {
    match request {
        NodeRequest::Attach { generation, .. }
        | NodeRequest::PoolAttach { generation, .. }
        | NodeRequest::Rdma(RdmaRequest::Attach { generation, .. }) => Some(*generation),
        NodeRequest::LeaseView {
            generation,
            yields: true,
            ..
        } => Some(*generation),
        _ => None,
    }
}

/// Whether the node knows the epochs and generation that a request names.
fn knows_map(table: &Table, request: &NodeRequest) -> bool {
    let knows_roles = || shards_of(request).into_iter().all(|s| table.knows_role(s));
    let knows = |(shard, epoch): &(ShardIndex, Epoch)| table.knows_epoch(shard.0, epoch.0);
    match request {
        NodeRequest::VoidSequence { .. } | NodeRequest::Scan { .. } => knows_roles(),
        NodeRequest::Snapshot { request, .. } => {
            let read = request.generation_read();
            let is_here = |shard: u32| table.owns(shard.into()) && table.knows_epoch(shard, 0);
            read.is_none_or(|generation| table.knows_generation(generation))
                && request.shards().into_iter().all(is_here)
                && knows_roles()
        }
        NodeRequest::OpenSessions { shards, .. } => shards.iter().all(knows),
        NodeRequest::LocateRows { generation, .. } => table.knows_generation(*generation),
        NodeRequest::ResolveSequence { shard, epoch, .. } => table.knows_epoch(shard.0, epoch.0),
        NodeRequest::Cache { request, .. } => {
            let mut shards = request.shards().into_iter();
            shards.all(|at| table.knows_epoch(at.shard.0, at.epoch.0))
        }
        NodeRequest::Attach { generation, .. }
        | NodeRequest::PoolAttach { generation, .. }
        | NodeRequest::LeaseView { generation, .. }
        | NodeRequest::View { generation, .. } => {
            table.knows_generation(*generation) && knows_roles()
        }
        NodeRequest::Rdma(RdmaRequest::Attach {
            generation, shards, ..
        }) => {
            table.knows_generation(*generation) && (table.is_sealed() || shards.iter().all(knows))
        }
        _ => true,
    }
}

//! How a process becomes a node: it registers with the catalogue of its data directory. If that
//! catalogue is lost or has no majority, it starts unregistered. Each registration gives the node a
//! new *incarnation*, a number that identifies the process.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_host::clock;
use mneme_memory::Pool;
use mneme_memory::device::Owner;
use mneme_net::catalogue::{CatalogueError, CatalogueLink};
use mneme_net::tcp::TcpMode;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, HeldShard, NodeRegistration};
use mneme_proto::ids::{ClusterId, Generation, Incarnation, NodeId, Revision};
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{
    AskError, CatalogueConnection, Follower, FoundCatalogue, NumberBlock, OwnCatalogue, Ownership,
    find_catalogue, unexpected,
};
use crate::limits::{
    HEARTBEAT_INTERVAL, REGISTER_DEADLINE, REMEMBER_INTERVAL, REPLACE_WAIT, SILENCE_TOLD,
};
use crate::node::directory::{DataDir, IncarnationRecord};
use crate::node::error::NodeError;
use crate::pools::Pools;

/// This process's identity in its cluster.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The node's name, as in its certificate.
    pub(crate) name: String,
    /// The address at which clients and the catalogue reach the node.
    pub(crate) address: String,
    /// The node's failure domain.
    pub(crate) domain: String,
    /// The previous process's incarnation, which is used until this process has registered.
    last: Incarnation,
    /// This process's incarnation and first region generation, once it has registered.
    own: watch::Sender<Option<(Incarnation, Generation)>>,
}

impl Registration {
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.own.borrow().map_or(self.last, |(own, _)| own)
    }

    /// The first region generation that the catalogue gave this process.
    pub(crate) fn generations_from(&self) -> Generation {
        self.own
            .borrow()
            .map_or(Generation::SELF_DRAWN, |(_, first)| first)
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.own.borrow().is_some()
    }

    /// Waits until the process has registered.
    pub(crate) async fn registered(&self) {
        // The sender is in `self`, so the channel cannot close.
        let _ = self.own.subscribe().wait_for(Option::is_some).await;
    }

    /// The record of this registration for the data directory.
    pub(super) fn record(&self, term: u64) -> IncarnationRecord {
        IncarnationRecord {
            cluster: self.cluster,
            term,
            node: self.node,
            incarnation: self.incarnation(),
        }
    }
}

/// The result of registration, with which a process starts to serve.
pub(crate) struct Registered {
    pub(crate) registration: Arc<Registration>,
    pub(crate) pools: Arc<Pools>,
    /// How often the catalogue was rebuilt.
    pub(super) term: u64,
    pub(super) numbers: NumberBlock,
    /// The catalogue's revision when the process registered.
    pub(super) revision: Revision,
    /// Whether the data directory records this incarnation.
    pub(super) is_recorded: bool,
    /// The registration that remains to be sent, if the process started unregistered.
    pub(crate) pending: Option<NodeRegistration>,
}

/// A process that is about to register as a node.
pub(crate) struct Registrant<'a> {
    /// The node's name, as in its certificate.
    pub(crate) name: String,
    /// The address at which others reach the node.
    pub(crate) address: String,
    /// The node's failure domain.
    pub(crate) domain: String,
    /// The host's identity, by which clients tell whether they can read the node's memory directly.
    pub(crate) host: Option<String>,
    /// The node's RDMA device, if it offers one.
    pub(crate) rdma: Option<&'a str>,
    /// What the node offers over TCP.
    pub(crate) tcp: TcpMode,
    pub(crate) pools: &'a [Arc<Pool>],
    pub(crate) directory: &'a DataDir,
    pub(crate) ownership: &'a Ownership,
    /// The intact shards in the node's data directory.
    pub(crate) held: Vec<HeldShard>,
}

impl Registrant<'_> {
    /// Registers with a new incarnation. If the catalogue is away, the process starts unregistered
    /// instead.
    ///
    /// # Errors
    /// [`NodeError`]: the catalogue is silent or refuses the node, or a pool is of another cluster.
    pub(crate) async fn register(
        self,
        catalogue: &Follower,
        own: OwnCatalogue,
    ) -> Result<Registered, NodeError> {
        let (cluster, succeeds) = match &own {
            OwnCatalogue::Found(cluster, succeeds) => (*cluster, *succeeds),
            OwnCatalogue::Away(entered) => (entered.cluster, Some(entered.incarnation)),
        };
        catalogue.enter(cluster);
        let pools = self.pools(cluster)?;
        let registration = NodeRegistration {
            name: self.name.clone(),
            address: self.address.clone(),
            domain: self.domain.clone(),
            pools: pools.reports(),
            media: pools.media().to_vec(),
            held: self.held.clone(),
            succeeds,
        };
        if let OwnCatalogue::Away(entered) = own {
            let numbers = NumberBlock::self_drawn();
            return Ok(self.registered(entered, numbers, pools, Some(registration)));
        }
        let (entered, numbers, revision) = ask_to_register(catalogue, registration).await?;
        let is_recorded = record(self.directory, self.ownership, &entered, &self.name)?;
        catalogue.link.bind(entered.cluster);
        tracing::info!(
            node = %entered.node, incarnation = %entered.incarnation, cluster = %entered.cluster,
            address = %self.address, "registered"
        );
        Ok(Registered {
            is_recorded,
            revision,
            ..self.registered(entered, numbers, pools, None)
        })
    }

    fn registered(
        self,
        entered: IncarnationRecord,
        numbers: NumberBlock,
        pools: Pools,
        pending: Option<NodeRegistration>,
    ) -> Registered {
        let own = (entered.incarnation, numbers.first());
        let registration = Registration {
            cluster: entered.cluster,
            node: entered.node,
            name: self.name,
            address: self.address,
            domain: self.domain,
            last: entered.incarnation,
            own: watch::Sender::new(pending.is_none().then_some(own)),
        };
        Registered {
            registration: Arc::new(registration),
            pools: Arc::new(pools),
            term: entered.term,
            numbers,
            is_recorded: true,
            pending,
            revision: Revision::default(),
        }
    }

    /// Returns the node's pools after checking that their contents belong to this cluster. Pools on
    /// a device are also claimed for this node.
    fn pools(&self, cluster: ClusterId) -> Result<Pools, NodeError> {
        let is_on_device = |pool: &&Arc<Pool>| pool.spec().device.is_some();
        for pool in self.pools.iter().filter(is_on_device) {
            pool.claim(&Owner {
                cluster,
                name: self.name.clone(),
                directory: self.directory.id()?,
            })?;
        }
        let pools = Pools::new(self.pools, cluster, &self.address, self.host.as_deref())?;
        Ok(pools.with_rdma(self.rdma).with_tcp(self.tcp))
    }
}

impl CatalogueConnection {
    /// Registers a process that started unregistered. It goes on with the sealed rows that it
    /// serves.
    pub(crate) async fn register_late(
        &self,
        pending: NodeRegistration,
        ownership: &Ownership,
    ) -> Result<(), NodeError> {
        self.follower.link.bind(self.registration.cluster);
        let name = &self.registration.name;
        ownership.verify(&self.follower, name).await?;
        let (entered, numbers, revision) = ask_to_register(&self.follower, pending).await?;
        let is_recorded = record(&self.directory, ownership, &entered, name)?;
        self.is_recorded.store(is_recorded, Ordering::Relaxed);
        if entered.node != self.registration.node {
            // The node was removed, or a rebuild did not know it, so it now has another id.
            return Err(NodeError::Rebuilt);
        }
        let own = (entered.incarnation, numbers.first());
        *self.numbers.lock().await = numbers;
        self.assigned.begin(revision);
        self.term.store(entered.term, Ordering::Relaxed);
        self.registration.own.send_replace(Some(own));
        tracing::info!(node = %entered.node, incarnation = %entered.incarnation, "registered");
        Ok(())
    }
}

/// Records a new incarnation in the data directory, and returns whether the write succeeded. A node
/// whose disk is full still starts if the directory already names that node.
fn record(
    directory: &DataDir,
    ownership: &Ownership,
    own: &IncarnationRecord,
    name: &str,
) -> Result<bool, NodeError> {
    let is_same = |last: IncarnationRecord| (last.cluster, last.node) == (own.cluster, own.node);
    match directory.put_identity(own, name) {
        Ok(()) => Ok(true),
        Err(error) if ownership.last.is_some_and(is_same) => {
            tracing::warn!("{error}: the record will be written when the disk has room");
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the catalogue's identity, or `None` unless a majority of its members answers in time.
pub(crate) async fn find_majority(
    catalogue: &CatalogueLink,
    within: Duration,
) -> Result<Option<FoundCatalogue>, NodeError> {
    let by = clock::now() + within;
    let found = async {
        let found = find_catalogue(catalogue, by).await?;
        // Any member answers `Hello`, but only a leader answers a watch.
        let from = Revision(u64::MAX);
        let wait_ms = 0;
        catalogue
            .ask(CatalogueRequest::Watch { from, wait_ms }, by)
            .await?;
        Ok(found)
    };
    match found.await {
        Err(NodeError::Catalogue(CatalogueError::Unreachable { .. })) => Ok(None),
        found => found.map(Some),
    }
}

/// Waits for the catalogue, in a process that has nothing to serve meanwhile.
pub(super) async fn wait_for_catalogue(
    catalogue: &CatalogueLink,
) -> Result<FoundCatalogue, NodeError> {
    let finding = find_catalogue(catalogue, clock::now() + REGISTER_DEADLINE);
    tokio::pin!(finding);
    if let Ok(found) = timeout(SILENCE_TOLD, &mut finding).await {
        return found;
    }
    tracing::warn!("no member of the catalogue answers yet: the node keeps trying");
    finding.await
}

/// Sends the registration. A new node waits while other nodes await a rebuild of the catalogue, and
/// a node that lost its disk waits until its old lease has expired. The registration is refused if
/// another process keeps running under the name.
async fn ask_to_register(
    catalogue: &Follower,
    registration: NodeRegistration,
) -> Result<(IncarnationRecord, NumberBlock, Revision), NodeError> {
    let mut waits_until = None;
    let registered = loop {
        let register = CatalogueRequest::Register(registration.clone());
        let deadline = clock::now() + REGISTER_DEADLINE;
        match catalogue.ask(register, deadline).await {
            Err(AskError::Catalogue(CatalogueError::Refused(
                refusal @ Refusal::AwaitsRebuild { .. },
            ))) => {
                tracing::warn!(%refusal, "not registered yet");
                sleep(REMEMBER_INTERVAL).await;
            }
            Err(AskError::Catalogue(CatalogueError::Refused(
                refusal @ Refusal::NodeRuns { .. },
            ))) if clock::now() < *waits_until.get_or_insert(clock::now() + REPLACE_WAIT) => {
                tracing::debug!(%refusal, "not registered yet");
                sleep(HEARTBEAT_INTERVAL).await;
            }
            registered => break registered?,
        }
    };
    match registered {
        CatalogueResponse::Registered {
            cluster,
            node,
            incarnation,
            first_generation,
            generations,
            term,
            revision,
        } => {
            let entered = IncarnationRecord {
                cluster,
                term,
                node,
                incarnation,
            };
            let numbers = NumberBlock::new(first_generation, generations);
            Ok((entered, numbers, revision))
        }
        other => Err(unexpected(&other).into()),
    }
}

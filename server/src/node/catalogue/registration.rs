//! How a process becomes a node: it looks for the catalogue of its last life and registers. Where
//! that catalogue is lost or has no majority, it starts unregistered.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_memory::Pool;
use mneme_memory::device::Owner;
use mneme_net::catalogue::{CatalogueError, CatalogueLink};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, HeldShard, NodeRegistration};
use mneme_proto::ids::{ClusterId, Generation, Incarnation, NodeId, Revision};
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{CatalogueConnection, FoundCatalogue, NumberBlock, find_catalogue, unexpected};
use crate::limits::{
    HEARTBEAT_INTERVAL, MAJORITY_WAIT, REGISTER_DEADLINE, REMEMBER_INTERVAL, REPLACE_WAIT,
    SILENCE_TOLD,
};
use crate::node::directory::{DataDir, IncarnationRecord};
use crate::node::error::NodeError;
use crate::pools::Pools;

/// Who this process is in its cluster.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// As in its certificate.
    pub(crate) name: String,
    /// Where clients and the catalogue reach it.
    pub(crate) address: String,
    /// Its failure domain.
    pub(crate) domain: String,
    /// The incarnation of its last life, which stands for it until it is registered.
    last: Incarnation,
    /// Its own, with its first region generation.
    own: watch::Sender<Option<(Incarnation, Generation)>>,
}

impl Registration {
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.own.borrow().map_or(self.last, |(own, _)| own)
    }

    /// The first region generation that the catalogue gave this life.
    pub(crate) fn generations_from(&self) -> Generation {
        self.own
            .borrow()
            .map_or(Generation::SELF_DRAWN, |(_, first)| first)
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.own.borrow().is_some()
    }

    /// Waits until it is.
    pub(crate) async fn registered(&self) {
        // The sender is here: it cannot be gone while this runs.
        let _ = self.own.subscribe().wait_for(Option::is_some).await;
    }

    /// What the data directory keeps of it.
    pub(super) fn life(&self, term: u64) -> IncarnationRecord {
        IncarnationRecord {
            cluster: self.cluster,
            term,
            node: self.node,
            incarnation: self.incarnation(),
        }
    }
}

/// What a process has when it starts to serve.
pub(crate) struct Registered {
    pub(crate) registration: Arc<Registration>,
    pub(crate) pools: Arc<Pools>,
    /// How often the catalogue was rebuilt.
    pub(super) term: u64,
    pub(super) numbers: NumberBlock,
    /// The catalogue's revision when it registered.
    pub(super) revision: Revision,
    /// Whether the catalogue was rebuilt since the last life.
    pub(crate) rebuilt: bool,
    /// What it has still to ask for, if it is unregistered.
    pub(crate) pending: Option<NodeRegistration>,
}

/// Where the catalogue of a directory is.
enum Own {
    /// Here; with the life that the process succeeds.
    Found(ClusterId, Option<Incarnation>),
    /// It has no majority, or a new one stands in its place.
    Away(IncarnationRecord),
}

/// A process that is to be a node.
pub(crate) struct Applicant<'a> {
    /// As in its certificate.
    pub(crate) name: String,
    /// Where others reach it.
    pub(crate) address: String,
    /// Its failure domain.
    pub(crate) domain: String,
    /// What names its host to clients that may read its memory in place.
    pub(crate) host: Option<String>,
    /// Its RDMA device, if it offers one.
    pub(crate) rdma: Option<&'a str>,
    pub(crate) pools: &'a [Arc<Pool>],
    pub(crate) directory: &'a DataDir,
    /// Whether there are tables in its directory.
    pub(crate) has_tables: bool,
    /// What is whole of them.
    pub(crate) held: Vec<HeldShard>,
}

impl Applicant<'_> {
    /// Enters the cluster with a new incarnation, to which the directory then belongs; or finds
    /// that its catalogue is away.
    ///
    /// # Errors
    /// [`NodeError`]: the catalogue is silent, or refuses the node; the directory or a pool is of
    /// another cluster.
    pub(crate) async fn register(self, catalogue: &CatalogueLink) -> Result<Registered, NodeError> {
        let own = self.find_own(catalogue).await?;
        let (cluster, succeeds) = match &own {
            Own::Found(cluster, succeeds) => (*cluster, *succeeds),
            Own::Away(life) => (life.cluster, Some(life.incarnation)),
        };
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
        if let Own::Away(life) = own {
            return Ok(self.registered(life, NumberBlock::of_nobody(), pools, Some(registration)));
        }
        let last = self.directory.last_life()?;
        let (life, numbers, revision) = ask_to_register(catalogue, registration).await?;
        self.directory.begin_life(&life)?;
        catalogue.bind(life.cluster);
        tracing::info!(
            node = %life.node, incarnation = %life.incarnation, cluster = %life.cluster,
            address = %self.address, "registered"
        );
        let rebuilt = last.is_some_and(|last| last.term < life.term);
        Ok(Registered {
            rebuilt,
            revision,
            ..self.registered(life, numbers, pools, None)
        })
    }

    fn registered(
        self,
        life: IncarnationRecord,
        numbers: NumberBlock,
        pools: Pools,
        pending: Option<NodeRegistration>,
    ) -> Registered {
        let registration = Registration {
            cluster: life.cluster,
            node: life.node,
            name: self.name,
            address: self.address,
            domain: self.domain,
            last: life.incarnation,
            own: watch::Sender::new(
                pending
                    .is_none()
                    .then(|| (life.incarnation, numbers.first())),
            ),
        };
        Registered {
            registration: Arc::new(registration),
            pools: Arc::new(pools),
            term: life.term,
            numbers,
            rebuilt: false,
            pending,
            revision: Revision::default(),
        }
    }

    /// Its memory, if what stands in it is of this cluster and, on a device, of this node.
    fn pools(&self, cluster: ClusterId) -> Result<Pools, NodeError> {
        for pool in self
            .pools
            .iter()
            .filter(|pool| pool.spec().device.is_some())
        {
            pool.claim(&Owner {
                cluster,
                name: self.name.clone(),
                directory: self.directory.id()?,
            })?;
        }
        Ok(
            Pools::new(self.pools, cluster, &self.address, self.host.as_deref())?
                .with_rdma(self.rdma),
        )
    }

    /// Looks for the catalogue of the last life. A node without tables may go over to another
    /// cluster, and succeeds nobody there.
    async fn find_own(&self, catalogue: &CatalogueLink) -> Result<Own, NodeError> {
        let last = self.directory.last_life()?;
        if let Some(life) = &last {
            catalogue.outgrow(life.cluster, life.term);
        }
        let found = match last {
            Some(life) if self.has_tables => match find_majority(catalogue, MAJORITY_WAIT).await? {
                Some(found) => found,
                None => return Ok(Own::Away(life)),
            },
            _ => wait_for_catalogue(catalogue).await?,
        };
        match last {
            Some(life) if life.cluster == found.cluster => {
                Ok(Own::Found(found.cluster, Some(life.incarnation)))
            }
            Some(life) if found.young => Ok(Own::Away(life)),
            Some(life) if self.has_tables => Err(self
                .directory
                .other_cluster(life.cluster, found.cluster)
                .into()),
            _ => Ok(Own::Found(found.cluster, None)),
        }
    }
}

impl CatalogueConnection {
    /// Registers a process that started unregistered. It goes on with the sealed rows that it
    /// serves. `before` is told whether the catalogue was rebuilt, before anything else goes on.
    pub(crate) async fn register_late(
        &self,
        pending: NodeRegistration,
        before: impl FnOnce(bool),
    ) -> Result<(), NodeError> {
        self.link.bind(self.registration.cluster);
        let (life, numbers, revision) = ask_to_register(&self.link, pending).await?;
        self.directory.begin_life(&life)?;
        if life.node != self.registration.node {
            // It was removed, or a rebuild did not know it: it is another node.
            return Err(NodeError::Rebuilt);
        }
        let own = (life.incarnation, numbers.first());
        *self.numbers.lock().await = numbers;
        self.assigned.begin(revision);
        before(self.term.swap(life.term, Ordering::Relaxed) < life.term);
        self.registration.own.send_replace(Some(own));
        tracing::info!(node = %life.node, incarnation = %life.incarnation, "registered");
        Ok(())
    }
}

/// The catalogue, if a majority of its members answers in time.
pub(crate) async fn find_majority(
    catalogue: &CatalogueLink,
    within: Duration,
) -> Result<Option<FoundCatalogue>, NodeError> {
    let by = Instant::now() + within;
    let found = async {
        let found = find_catalogue(catalogue, by).await?;
        // Any member says who it is. Only a leader answers this.
        let (from, wait_ms) = (Revision(u64::MAX), 0);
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

/// For a process that has nothing to serve meanwhile.
async fn wait_for_catalogue(catalogue: &CatalogueLink) -> Result<FoundCatalogue, NodeError> {
    let finding = find_catalogue(catalogue, Instant::now() + REGISTER_DEADLINE);
    tokio::pin!(finding);
    if let Ok(found) = timeout(SILENCE_TOLD, &mut finding).await {
        return found;
    }
    tracing::warn!("no member of the catalogue answers yet: it is asked again");
    finding.await
}

/// Registers. A new node waits while others await a rebuild of the catalogue, and one whose disk
/// was lost until its old lease is over. Where another process goes on under the name, it is
/// refused.
async fn ask_to_register(
    catalogue: &CatalogueLink,
    registration: NodeRegistration,
) -> Result<(IncarnationRecord, NumberBlock, Revision), NodeError> {
    let mut waits_until = None;
    let registered = loop {
        let register = CatalogueRequest::Register(registration.clone());
        let deadline = Instant::now() + REGISTER_DEADLINE;
        match catalogue.ask(register, deadline).await {
            Err(CatalogueError::Refused(refusal @ Refusal::AwaitsRebuild { .. })) => {
                tracing::warn!(%refusal, "not registered yet");
                sleep(REMEMBER_INTERVAL).await;
            }
            Err(CatalogueError::Refused(refusal @ Refusal::NodeRuns { .. }))
                if Instant::now() < *waits_until.get_or_insert(Instant::now() + REPLACE_WAIT) =>
            {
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
            let life = IncarnationRecord {
                cluster,
                term,
                node,
                incarnation,
            };
            Ok((
                life,
                NumberBlock::new(first_generation, generations),
                revision,
            ))
        }
        other => Err(unexpected(&other).into()),
    }
}

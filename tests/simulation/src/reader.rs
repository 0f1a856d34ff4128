//! Clients that read rows, directly under a lease or else by asking the node. They follow the rules
//! of `mneme_client` and use its [`Lease`].
//!
//! * [`pull`]: one pull, and what may be waited for (I-9).

mod pull;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mneme_client::lease::{self, Lease};
use mneme_net::{Principal, Role};
use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::{Epoch, RegionId, Revision, ShardId, ShardIndex, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_server::sharing::client_leases::SessionNumber;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::caller::Caller;
use crate::links::{Links, Process, process};
use crate::memory::Mapping;
use crate::regions::{MUTABLE, Rows};
use crate::world::{Host, World};

/// Processes that read.
const READERS: u64 = 2;

/// Threads per reader.
const THREADS: u64 = 2;

/// The host of the first reader.
const FIRST_HOST: Host = 90;

const PATIENCE: Duration = Duration::from_secs(5);

/// How long a renewal or an attachment may take, as `mneme_client::limits::RENEWAL_WITHIN`.
const RENEWAL_WITHIN: Duration = Duration::from_millis(200);

/// The readers' hosts.
#[must_use]
pub fn hosts() -> Vec<Host> {
    (FIRST_HOST..FIRST_HOST + READERS).collect()
}

/// Where a shard's rows are, as a map says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Source {
    node: Process,
    rows: Rows,
    epoch: Epoch,
}

impl Source {
    fn kind(&self) -> lease::Rows {
        match self.rows.generation {
            MUTABLE => lease::Rows::Mutable,
            _ => lease::Rows::Sealed,
        }
    }
}

/// A table's map: the source of each shard, if it is served.
struct View {
    revision: Revision,
    sources: Vec<Option<Source>>,
}

/// A session with one incarnation of a node.
struct Session {
    node: Process,
    number: SessionNumber,
    lease: Lease,
    /// The number of the node's latest list of recalled regions.
    drained: AtomicU64,
    /// The number of the latest list whose regions are not being read any more. The lock is held
    /// during a renewal.
    applied: tokio::sync::Mutex<u64>,
}

/// A shard that is mapped.
struct Mapped {
    source: Source,
    region: RegionId,
    mapping: Mapping,
    session: Arc<Session>,
    /// Whether the node has recalled the region. Later lease renewals do not cover it.
    is_wanted_back: AtomicBool,
}

#[derive(Default)]
struct Known {
    maps: BTreeMap<TableId, View>,
    mapped: BTreeMap<ShardId, Arc<Mapped>>,
    /// Mappings that were removed but may still have reads in progress.
    leaving: Vec<Weak<Mapped>>,
    sessions: BTreeMap<Process, Arc<Session>>,
    /// Tables whose maps must be refreshed in the background.
    doubted: BTreeSet<TableId>,
}

/// One process that reads.
struct Reader {
    world: Arc<World>,
    links: Links,
    host: Host,
    known: Mutex<Known>,
    doubts: Notify,
}

/// Running readers.
pub struct Readers {
    threads: JoinSet<()>,
    /// The tasks that refresh maps in the background.
    lookers: JoinSet<()>,
    over: Arc<AtomicBool>,
}

impl Readers {
    /// Starts the readers.
    #[must_use]
    pub fn start(world: &Arc<World>, links: &Links) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let (mut threads, mut lookers) = (JoinSet::new(), JoinSet::new());
        for host in hosts() {
            let reader = Arc::new(Reader {
                world: world.clone(),
                links: links.clone(),
                host,
                known: Mutex::default(),
                doubts: Notify::new(),
            });
            for thread in 0..THREADS {
                threads.spawn(pull::Thread::new(&reader, thread).work(over.clone()));
            }
            lookers.spawn(reader.look_at_doubted());
        }
        Self {
            threads,
            lookers,
            over,
        }
    }

    /// Stops the readers after their current round of operations.
    pub async fn finish(mut self) {
        self.over.store(true, Ordering::Relaxed);
        while self.threads.join_next().await.is_some() {}
        self.lookers.shutdown().await;
    }
}

impl Reader {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn caller(&self, purpose: &str) -> Caller {
        let principal = Principal {
            role: Role::Admin,
            name: format!("r{}", self.host),
        };
        let group = self.world.oracle.group();
        Caller::new(&self.world, &group, self.host, principal, purpose)
    }

    fn now_ns(&self) -> u64 {
        self.world.clock(self.host).as_nanos() as u64
    }

    /// Where a shard is served by the map that is known now.
    fn source(&self, shard: ShardId) -> Option<Source> {
        let known = self.known();
        let view = known.maps.get(&shard.table)?;
        *view.sources.get(shard.shard.0 as usize)?
    }

    /// Asks the catalogue for a table's map.
    async fn fetch(&self, caller: &mut Caller, table: TableId) {
        let table_ref = TableRef::Id(table);
        let get = CatalogueRequest::GetMap { table: table_ref };
        let view = match caller.ask(get, PATIENCE).await {
            Some(CatalogueResponse::Map(map)) => {
                codec::decode::<TableMap>(&map).ok().map(|map| view(&map))
            }
            Some(_) => None,
            None => return,
        };
        let mut known = self.known();
        let Some(view) = view else {
            known.maps.remove(&table);
            return known.take_out(|mapped| mapped.source.rows.shard.table == table);
        };
        let before = known.maps.get(&table);
        if before.is_none_or(|before| before.revision <= view.revision) {
            known.maps.insert(table, view);
        }
    }

    /// Schedules a background refresh of a table's map.
    fn doubt(&self, table: TableId) {
        self.known().doubted.insert(table);
        self.doubts.notify_one();
    }

    async fn look_at_doubted(self: Arc<Self>) {
        let mut caller = self.caller("look");
        loop {
            self.doubts.notified().await;
            let doubted = std::mem::take(&mut self.known().doubted);
            for table in doubted {
                self.fetch(&mut caller, table).await;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Maps a shard, as its node hands it out.
    async fn attach(&self, source: Source) -> Option<()> {
        let session = self.session(source.node);
        let way = (self.host, source.node);
        let (number, Source { rows, epoch, .. }) = (session.number, source);
        let attached = self.links.ask(way, source, RENEWAL_WITHIN, move |node| {
            node.with(|regions, moment| regions.attach(number, rows, epoch, moment))
        });
        let attached = attached.await??;
        let region = attached.region;
        let mapped = Mapped {
            source,
            region,
            mapping: attached.mapping,
            session: session.clone(),
            is_wanted_back: AtomicBool::new(false),
        };
        let mut known = self.known();
        known.take_out(|mapped| mapped.source.rows.shard == rows.shard);
        known.mapped.insert(rows.shard, Arc::new(mapped));
        // A concurrent renewal may have processed a recall before this mapping was added.
        if session.drained.load(Ordering::Relaxed) > attached.drained {
            known.want_back(|mapped| mapped.region == region);
        }
        Some(())
    }

    fn session(&self, node: Process) -> Arc<Session> {
        let mut known = self.known();
        let session = known.sessions.entry(node).or_insert_with(|| {
            Arc::new(Session {
                node,
                number: SessionNumber(self.host),
                lease: Lease::default(),
                drained: AtomicU64::new(0),
                applied: tokio::sync::Mutex::new(0),
            })
        });
        session.clone()
    }

    /// Renews a lease if that is due. Reads of the regions that the node recalls are stopped before
    /// the new lease takes effect. If none is still running, a second request tells the node so;
    /// otherwise a later renewal does.
    async fn renew(&self, session: &Session, kind: lease::Rows) {
        let held = match session.lease.is_valid(kind, self.now_ns()) {
            true => session.applied.try_lock().ok(),
            false => Some(session.applied.lock().await),
        };
        let Some(mut applied) = held else {
            return;
        };
        if !session.lease.is_due(kind, self.now_ns()) {
            return;
        }
        // The second round acknowledges the regions that the first round recalled.
        for _ in 0..2 {
            let sent_ns = self.now_ns();
            let (way, done) = ((self.host, session.node), *applied);
            let number = session.number;
            let renewal = self.links.ask(way, done, RENEWAL_WITHIN, move |node| {
                node.with(|regions, moment| regions.renew(number, done, moment))
            });
            let Some(renewal) = renewal.await else {
                return session.lease.tried(sent_ns);
            };
            session
                .drained
                .fetch_max(renewal.drained, Ordering::Relaxed);
            let free = {
                let mut known = self.known();
                known.want_back(|mapped| {
                    let its = std::ptr::eq(&*mapped.session, session);
                    its && renewal.detach.contains(&mapped.region)
                });
                known.is_free()
            };
            let time = |ms: u32| Duration::from_millis(ms.into());
            let (sealed, mutable) = (time(renewal.sealed_ms), time(renewal.mutable_ms));
            session.lease.renewed(sent_ns, sealed, mutable);
            if free {
                *applied = renewal.drained;
            }
            if renewal.detach.is_empty() || !free {
                return;
            }
        }
    }
}

impl Known {
    /// Removes the `wanted` mappings, so that no new read starts on them.
    fn take_out(&mut self, wanted: impl Fn(&Mapped) -> bool) {
        for (_, mapped) in self.mapped.extract_if(.., |_, mapped| wanted(mapped)) {
            self.leaving.push(Arc::downgrade(&mapped));
        }
    }

    /// Like `take_out`, but also invalidates the reads in progress.
    fn want_back(&mut self, wanted: impl Fn(&Mapped) -> bool) {
        self.take_out(&wanted);
        let read = self.leaving.iter().filter_map(Weak::upgrade);
        for mapped in read.filter(|mapped| wanted(mapped)) {
            mapped.is_wanted_back.store(true, Ordering::Relaxed);
        }
    }

    /// Whether all reads of removed mappings have ended.
    fn is_free(&mut self) -> bool {
        self.leaving.retain(|mapped| mapped.strong_count() > 0);
        self.leaving.is_empty()
    }
}

fn view(map: &TableMap) -> View {
    let source = |(index, entry): (usize, &mneme_proto::map::ShardEntry)| {
        let replica = entry.primary().filter(|replica| !replica.lost)?;
        let node = &map.nodes[replica.node as usize];
        let served = match map.state {
            TableState::Sealed => true,
            TableState::Mutable => !node.dead,
            _ => false,
        };
        let shard = ShardId {
            table: map.table,
            shard: ShardIndex(index as u32),
        };
        served.then(|| Source {
            node: process(node),
            rows: Rows {
                shard,
                generation: map.generation,
            },
            epoch: entry.epoch,
        })
    };
    View {
        revision: map.revision,
        sources: map.shards.iter().enumerate().map(source).collect(),
    }
}

//! A fake node's local socket. It serves files of real regions, and tests script its leases and
//! recalls.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_memory::{MutableKind, MutableSpec, MutableWriter, Pool, PoolSpec, mutable};
use mneme_net::local::{LocalListener, LocalRequests};
use mneme_proto::codec::{decode, encode_bytes};
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{ClusterId, Epoch, Generation, RegionId, ShardId, ShardIndex, TableId};
use mneme_proto::map::{Descriptor, Medium, PathKind, RegionState};
use mneme_proto::mix64::shard_of_key;
use tokio::sync::watch;
use zerocopy::IntoBytes;

use crate::cluster::{Cluster, lock};
use crate::maps::{dram, path};
use crate::node::State;

#[derive(Default)]
pub struct Local {
    pub name: String,
    /// For how long regions may be read.
    pub lease_ms: AtomicU64,
    /// The sequence number and the regions that the next renewals recall.
    pub wanted: Mutex<(u64, Vec<RegionId>)>,
    /// The `applied` of each renewal.
    pub renewals: Mutex<Vec<u64>>,
    pub hellos: AtomicU64,
    pub attaches: AtomicU64,
    /// Ends all connections.
    pub cut: watch::Sender<bool>,
    refuses: AtomicBool,
    shards: Mutex<HashMap<(u64, u32), MutableWriter>>,
}

impl Cluster {
    /// Gives the only node a local socket, and the table's shards memory in which each of `keys`
    /// has a row of ones. Frames report all rows as absent, so a result shows which path was used.
    pub fn map_here(&self, table: u64, keys: &[u64]) -> Arc<Local> {
        let state = &self.nodes[0].state;
        let local = state.local.get_or_init(|| Local::start(state.clone()));
        let map = self.world.map(table).expect("a table");
        let (shards, row_bytes) = (map.spec.shards, map.spec.row_bytes());
        let pool = Pool::open(PoolSpec::dram(64 << 20)).expect("memory");
        for shard in 0..shards {
            let spec = MutableSpec {
                cluster: ClusterId(1),
                shard: ShardId {
                    table: TableId(table),
                    shard: ShardIndex(shard),
                },
                region: region_of(table, shard),
                state_region: RegionId(0),
                generation: Generation(1),
                kind: MutableKind::Hashed,
                row_bytes,
                state_bytes: 0,
                seed: 1,
                planes: Vec::new(),
            };
            let (mut writer, _) = mutable::create(&pool, &spec).expect("a shard");
            let row = 1f32.as_bytes().repeat(row_bytes as usize / 4);
            for &key in keys
                .iter()
                .filter(|key| shard_of_key(**key, shards) == shard)
            {
                writer.insert(key, &row, &[]).expect("room");
            }
            lock(&local.shards).insert((table, shard), writer);
        }
        self.world.change(table, |map| {
            map.nodes[0].media = vec![medium()];
            for (shard, entry) in map.shards.iter_mut().enumerate() {
                entry.replicas[0].region = Some(descriptor(region_of(table, shard as u32)));
            }
        });
        local.clone()
    }
}

fn region_of(table: u64, shard: u32) -> RegionId {
    RegionId(table * 1000 + u64::from(shard))
}

/// Memory of this host.
fn medium() -> Medium {
    let host = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("Linux");
    let local = path(PathKind::Local, host.trim(), 500);
    dram(vec![local, path(PathKind::Quic, "", 60_000)])
}

fn descriptor(region: RegionId) -> Descriptor {
    Descriptor {
        region,
        generation: Generation(1),
        state: RegionState::Mutable,
        medium: 0,
        rows: 0,
        bytes: 0,
        digest: 0,
    }
}

impl Local {
    fn start(state: Arc<State>) -> Arc<Self> {
        let listener = LocalListener::bind().expect("a socket");
        let local = Arc::new(Self {
            name: listener.name().into(),
            lease_ms: AtomicU64::new(2000),
            ..Self::default()
        });
        let served = local.clone();
        tokio::spawn(async move {
            while let Ok(connection) = listener.accept().await {
                let (local, state) = (served.clone(), state.clone());
                let mut cut = local.cut.subscribe();
                tokio::spawn(async move {
                    tokio::select! {
                        () = local.serve(connection, &state) => {}
                        _ = cut.wait_for(|cut| *cut) => {}
                    }
                });
            }
        });
        local
    }

    /// Refuses new connections and closes the open ones.
    pub fn fail(&self) {
        self.refuses.store(true, Ordering::SeqCst);
        self.cut.send_replace(true);
    }

    async fn serve(&self, mut connection: LocalRequests, state: &State) {
        if self.refuses.load(Ordering::SeqCst) || !matches!(connection.first().await, Ok(Some(_))) {
            return;
        }
        self.hellos.fetch_add(1, Ordering::SeqCst);
        let hello = encode_bytes(&NodeResponse::LocalSession { session: [2; 32] });
        let _ = connection
            .answer(FrameKind::Control, vec![hello], &[])
            .await;
        while let Ok(Some((_, kind, body))) = connection.next().await {
            let (kind, answer, files) = match kind {
                FrameKind::Control => {
                    let (response, files) = self.control(decode(&body).expect("a request"), state);
                    (kind, vec![encode_bytes(&response)], files)
                }
                other => {
                    state.note(other, &body);
                    let (kind, answer) = state.work(other, &body, None);
                    (kind, answer, Vec::new())
                }
            };
            if connection.answer(kind, answer, &files).await.is_err() {
                return;
            }
        }
    }

    fn control(&self, request: NodeRequest, state: &State) -> (NodeResponse, Vec<OwnedFd>) {
        match request {
            NodeRequest::Renew { applied } => {
                lock(&self.renewals).push(applied);
                let (drained, detach) = lock(&self.wanted).clone();
                let ms = self.lease_ms.load(Ordering::SeqCst) as u32;
                let lease = NodeResponse::Lease {
                    sealed_ms: ms,
                    mutable_ms: ms,
                    drained,
                    detach: if applied < drained {
                        detach
                    } else {
                        Vec::new()
                    },
                };
                (lease, Vec::new())
            }
            NodeRequest::Attach { table, shards, .. } => {
                self.attaches.fetch_add(1, Ordering::SeqCst);
                let (drained, gone) = lock(&self.wanted).clone();
                let writers = lock(&self.shards);
                let (mut files, mut attached) = (Vec::new(), Vec::new());
                for shard in shards {
                    let region = region_of(table.0, shard.0);
                    let writer = writers.get(&(table.0, shard.0));
                    let file = writer.filter(|_| !gone.contains(&region));
                    let file = file.and_then(|writer| writer.reader().share().ok());
                    attached.push(AttachedShard {
                        shard,
                        epoch: Epoch(1),
                        region: descriptor(region),
                        has_file: file.is_some(),
                        entry: None,
                    });
                    files.extend(file);
                }
                let shards = attached;
                (NodeResponse::Attached { drained, shards }, files)
            }
            other => (state.control(other), Vec::new()),
        }
    }
}

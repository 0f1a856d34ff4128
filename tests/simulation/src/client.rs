//! Clients that create, resolve, load, reset and drop tables, and tell the oracle every answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mneme_net::{Principal, Role};
use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::{ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, RowSchema, TableKind, TableSpec};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::caller::Caller;
use crate::links::{Links, process};
use crate::oracle::Fate;
use crate::regions::Rows;
use crate::world::{Dice, Host, World};

const CLIENTS: u64 = 2;

const PATIENCE: Duration = Duration::from_secs(5);

/// How long a node may take to seal a shard.
const SEALED_WITHIN: Duration = Duration::from_secs(1);

/// Running clients.
pub struct Clients {
    tasks: JoinSet<()>,
    over: Arc<AtomicBool>,
}

impl Clients {
    /// Starts the clients.
    #[must_use]
    pub fn start(world: &Arc<World>, links: &Links) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for number in 0..CLIENTS {
            let principal = Principal {
                role: Role::Admin,
                name: format!("c{number}"),
            };
            let group = world.oracle.group();
            let client = Client {
                world: world.clone(),
                dice: world.dice(("client", number)),
                host: 77 + number,
                caller: Caller::new(world, &group, 77 + number, principal, "client"),
                links: links.clone(),
                number,
            };
            tasks.spawn(client.work(over.clone()));
        }
        Self { tasks, over }
    }

    /// Stops the clients after their current round of operations.
    pub async fn finish(mut self) {
        self.over.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
    }
}

struct Client {
    world: Arc<World>,
    dice: Dice,
    host: Host,
    caller: Caller,
    links: Links,
    number: u64,
}

impl Client {
    async fn work(mut self, over: Arc<AtomicBool>) {
        let mut count = 0;
        while !over.load(Ordering::Relaxed) {
            count += 1;
            let name = format!("t{}-{count}", self.number);
            if let Some(table) = self.create(&name).await {
                self.resolve(&name, Some(table)).await;
                for _ in 0..self.dice.below(3) {
                    if self.dice.once_in(3) {
                        self.reset(&name).await;
                    } else {
                        self.load(&name).await;
                    }
                }
                if self.dice.once_in(2) {
                    self.drop_table(&name).await;
                }
            }
            sleep(self.dice.millis(20, 300)).await;
        }
    }

    async fn create(&mut self, name: &str) -> Option<TableId> {
        let world = self.world.clone();
        let oracle = &world.oracle;
        let create = CatalogueRequest::CreateTable {
            request: self.dice.below(u64::MAX),
            spec: TableSpec {
                shards: 2,
                tenant: "default".into(),
                ..TableSpec::new(name, TableKind::Hashed, RowSchema::single(Dtype::F32, 4))
            },
            loading: false,
            expected_rows: None,
            options: Default::default(),
        };
        match self.caller.ask(create, PATIENCE).await {
            Some(CatalogueResponse::Map(map)) => {
                let table = codec::decode::<TableMap>(&map).ok()?.table;
                oracle.fate(name, Fate::There(table));
                Some(table)
            }
            Some(CatalogueResponse::Refused(Refusal::TableExists { .. })) => {
                oracle.broken(&format!("{name} was made twice"));
                None
            }
            // Even after a refusal, a duplicate of the request may still be in flight.
            _ => {
                oracle.fate(name, Fate::Unknown);
                None
            }
        }
    }

    /// Looks a table up and checks that the answer agrees with what was acknowledged.
    async fn resolve(&mut self, name: &str, wanted: Option<TableId>) {
        let get = CatalogueRequest::GetMap { table: named(name) };
        let found = match self.caller.ask(get, PATIENCE).await {
            Some(CatalogueResponse::Map(map)) => {
                codec::decode::<TableMap>(&map).ok().map(|map| map.table)
            }
            Some(_) => None,
            None => return,
        };
        if found != wanted {
            let rule = format!("{name} is {found:?}, acknowledged is {wanted:?}");
            self.world.oracle.broken(&rule);
        }
    }

    /// A load allocates one generation, however often its request arrives.
    async fn load(&mut self, name: &str) {
        let begin = CatalogueRequest::BeginLoad {
            table: named(name),
            stand_ins: false,
        };
        let generation = match self.caller.ask(begin, PATIENCE).await {
            Some(CatalogueResponse::Load { generation, .. }) => Some(generation),
            Some(_) => return,
            None => None,
        };
        self.world.oracle.load(name, generation);
        if let Some(generation) = generation {
            self.publish(name, generation).await;
        }
    }

    /// Has the nodes seal a generation, and the catalogue publish it. Whatever fails, the table
    /// stays as it was.
    async fn publish(&mut self, name: &str, generation: TableGeneration) {
        let get = CatalogueRequest::GetMap { table: named(name) };
        let Some(CatalogueResponse::Map(map)) = self.caller.ask(get, PATIENCE).await else {
            return;
        };
        let Ok(map) = codec::decode::<TableMap>(&map) else {
            return;
        };
        let mut replicas = Vec::new();
        for (entry, index) in map.shards.iter().zip(0..) {
            let shard = ShardId {
                table: map.table,
                shard: ShardIndex(index),
            };
            let rows = Rows { shard, generation };
            for replica in &entry.replicas {
                let way = (self.host, process(&map.nodes[replica.node as usize]));
                let sealed = self
                    .links
                    .ask(way, rows, SEALED_WITHIN, move |n| n.seal(rows));
                let Some(Some(sealed)) = sealed.await else {
                    return;
                };
                replicas.push(sealed);
            }
        }
        let publish = CatalogueRequest::Publish {
            table: map.table,
            generation,
            replicas,
        };
        self.caller.ask(publish, PATIENCE).await;
    }

    /// Empties a table, unless it was sealed: a refusal says so.
    async fn reset(&mut self, name: &str) {
        let reset = CatalogueRequest::ResetTable { table: named(name) };
        self.caller.ask(reset, PATIENCE).await;
    }

    async fn drop_table(&mut self, name: &str) {
        let drop = CatalogueRequest::DropTable { table: named(name) };
        match self.caller.ask(drop, PATIENCE).await {
            Some(CatalogueResponse::Done { .. }) => {
                self.world.oracle.fate(name, Fate::Gone);
                self.resolve(name, None).await;
            }
            Some(other) => {
                let rule = format!("dropping {name}, which is there, is answered {other:?}");
                self.world.oracle.broken(&rule);
            }
            None => self.world.oracle.fate(name, Fate::Unknown),
        }
    }
}

fn named(name: &str) -> TableRef {
    TableRef::Name {
        tenant: "default".into(),
        name: name.into(),
    }
}

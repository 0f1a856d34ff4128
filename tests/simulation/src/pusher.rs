//! Clients that push one sequence at a time and resend each until it is answered. They follow the
//! session rules of `mneme_client`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mneme_net::{Principal, Role};
use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::{SessionId, ShardId, ShardIndex, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::mix64::shard_of_key;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Fault;
use crate::caller::Caller;
use crate::links::{Links, process};
use crate::node::Answer;
use crate::pushes::Push;
use crate::world::{Dice, Host, World};

const PUSHERS: u64 = 2;

/// The host of the first pusher.
const FIRST_HOST: Host = 95;

const PATIENCE: Duration = Duration::from_secs(5);

/// How long a node may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// A push is given up after this.
const DEADLINE: Duration = Duration::from_secs(4);

/// Running pushers.
pub struct Pushers {
    tasks: JoinSet<()>,
    over: Arc<AtomicBool>,
}

impl Pushers {
    /// Starts the pushers.
    #[must_use]
    pub fn start(world: &Arc<World>, links: &Links) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for host in FIRST_HOST..FIRST_HOST + PUSHERS {
            let principal = Principal {
                role: Role::Admin,
                name: format!("p{host}"),
            };
            let group = world.oracle.group();
            let pusher = Pusher {
                world: world.clone(),
                dice: world.dice(("pusher", host)),
                host,
                caller: Caller::new(world, &group, host, principal, "push"),
                links: links.clone(),
                sessions: BTreeMap::new(),
            };
            tasks.spawn(pusher.work(over.clone()));
        }
        Self { tasks, over }
    }

    /// Stops the pushers after their current round of operations.
    pub async fn finish(mut self) {
        self.over.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// A session on one shard, and the sequence of its next push.
#[derive(Debug, Clone, Copy)]
struct Session {
    id: SessionId,
    next: u64,
}

/// One process that pushes.
struct Pusher {
    world: Arc<World>,
    dice: Dice,
    host: Host,
    caller: Caller,
    links: Links,
    sessions: BTreeMap<ShardId, Session>,
}

impl Pusher {
    async fn work(mut self, over: Arc<AtomicBool>) {
        while !over.load(Ordering::Relaxed) {
            let table = self.world.oracle.any_table(&self.dice);
            let map = match table {
                Some(table) => self.map(table).await,
                None => None,
            };
            if let Some(mut map) = map {
                for _ in 0..self.dice.below(20) {
                    self.push(&mut map).await;
                    sleep(self.dice.millis(1, 40)).await;
                }
            }
            sleep(self.dice.millis(1, 60)).await;
        }
    }

    /// The map of a table that takes pushes.
    async fn map(&mut self, table: TableId) -> Option<TableMap> {
        let table = TableRef::Id(table);
        let get = CatalogueRequest::GetMap { table };
        match self.caller.ask(get, PATIENCE).await {
            Some(CatalogueResponse::Map(map)) => {
                let map = codec::decode::<TableMap>(&map).ok();
                map.filter(|map| map.state == TableState::Mutable)
            }
            _ => None,
        }
    }

    /// Pushes to a key that nobody pushed to before.
    async fn push(&mut self, map: &mut TableMap) {
        let key = self.dice.below(u64::MAX);
        let shard = ShardId {
            table: map.table,
            shard: ShardIndex(shard_of_key(key, map.spec.shards)),
        };
        let deadline = Instant::now() + DEADLINE;
        let mut is_in_doubt = false;
        while Instant::now() < deadline {
            match self.attempt(map, shard, key).await {
                Some(Answer::Applied) => {
                    if let Some(session) = self.sessions.get_mut(&shard) {
                        session.next += 1;
                    }
                    return;
                }
                Some(Answer::UnknownSession) => {
                    self.sessions.remove(&shard);
                    if is_in_doubt && self.world.fault != Some(Fault::DoubtForgotten) {
                        return; // under a second sequence it could take effect twice
                    }
                    continue;
                }
                Some(Answer::Waits) => {
                    is_in_doubt = true;
                    sleep(self.dice.millis(1, 20)).await;
                    continue;
                }
                Some(Answer::NotServed) => {}
                None => is_in_doubt = true,
            }
            let Some(newer) = self.map(map.table).await else {
                break;
            };
            *map = newer;
        }
        // A session cannot continue after a push that was given up.
        self.sessions.remove(&shard);
    }

    /// Sends a push once, in a session that is opened if there is none.
    async fn attempt(&mut self, map: &TableMap, shard: ShardId, key: u64) -> Option<Answer> {
        let entry = &map.shards[shard.shard.0 as usize];
        let (epoch, replica) = (entry.epoch, entry.primary());
        let Some(replica) = replica.filter(|replica| !replica.lost) else {
            return Some(Answer::NotServed);
        };
        let way = (self.host, process(&map.nodes[replica.node as usize]));
        let links = self.links.clone();
        if !self.sessions.contains_key(&shard) {
            let open = links.ask(way, (shard, epoch), ANSWER_WITHIN, move |node| {
                node.open_session(shard, epoch)
            });
            let Some(Some(id)) = open.await else {
                return Some(Answer::NotServed); // nothing was pushed
            };
            self.sessions.insert(shard, Session { id, next: 1 });
        }
        let Session { id, next } = self.sessions[&shard];
        let push = Push {
            session: id,
            sequence: next,
            key,
        };
        let sent = links.ask(way, (shard, push), ANSWER_WITHIN, move |node| {
            node.push(shard, epoch, push)
        });
        sent.await
    }
}

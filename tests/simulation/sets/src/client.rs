//! A client with one session. Each push adds 1 to a key of its own and to a key that all share, and
//! is repeated until it is acknowledged.

use mneme_proto::ids::{Epoch, NodeId, SessionId};
use mneme_proto::refusal::Refusal;
use rand::RngExt;

use super::World;
use super::catalogue::Catalogue;
use super::network::{Host, Message};

/// The key that all pushes share.
pub(super) const SHARED_KEY: u64 = 0;

/// One push, as its client numbers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Push {
    pub session: SessionId,
    pub sequence: u64,
    /// A key that no other push uses.
    pub key: u64,
}

pub(super) struct Client {
    id: usize,
    /// The epoch and the primary in the client's map, which may be old.
    map: Option<(Epoch, NodeId)>,
    session: Option<SessionId>,
    sequence: u64,
    /// Whether a push that was first sent after the last fault has been acknowledged.
    pub(super) is_done: bool,
    is_last: bool,
}

impl Client {
    pub(super) const fn new(id: usize) -> Self {
        Self {
            id,
            map: None,
            session: None,
            sequence: 1,
            is_done: false,
            is_last: false,
        }
    }

    fn push(&self) -> Option<Push> {
        Some(Push {
            session: self.session?,
            sequence: self.sequence,
            key: self.sequence << 8 | self.id as u64,
        })
    }

    pub(super) fn tick(&mut self, world: &mut World, catalogue: &Catalogue) {
        if world.network.rng.random_bool(0.3) {
            let set = catalogue.set();
            let current = set.primary().map(|primary| (set.epoch, primary.node));
            self.map = current.or(self.map);
        }
        let is_due = !self.is_done && world.network.rng.random_bool(0.5);
        if let Some((epoch, node)) = self.map.filter(|_| is_due) {
            let push = self.push().map(|push| Message::Push(epoch, push));
            let request = push.unwrap_or(Message::OpenSession(epoch));
            let from = Host::Client(self.id);
            world.network.send(from, Host::Node(node), request);
        }
    }

    pub(super) fn receive(&mut self, world: &mut World, message: Message) {
        match message {
            Message::Session(session) => drop(self.session.get_or_insert(session)),
            Message::Pushed(push, outcome) if Some(push) == self.push() => match outcome {
                Ok(()) => {
                    world.rules.acknowledged.push(push.key);
                    world.summary.pushes += 1;
                    self.sequence += 1;
                    self.is_done = self.is_last;
                    self.is_last = world.is_calm();
                }
                Err(Refusal::Unavailable { .. } | Refusal::WrongEpoch { .. }) => {}
                Err(refusal) => world.rules.broken(format!("I-2: {push:?}: {refusal}")),
            },
            _ => {}
        }
    }
}

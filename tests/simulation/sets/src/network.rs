//! The clock, and the messages in flight.

use std::collections::BTreeMap;

use mneme_meta::state::command::Command;
use mneme_proto::health::NodeHealth;
use mneme_proto::heartbeat::Assignments;
use mneme_proto::ids::{Epoch, Incarnation, NodeId, Revision, SessionId};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_server::replica::{Append, Reply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::STORM_MS;
use super::client::Push;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    Catalogue,
    Node(NodeId),
    Client(usize),
}

#[derive(Debug, Clone)]
pub(super) enum Message {
    Heartbeat {
        incarnation: Incarnation,
        assigned: Revision,
        health: NodeHealth,
        sent_ms: u64,
    },
    Alive {
        incarnation: Incarnation,
        revision: Revision,
        assignments: Assignments,
        probes: Vec<NodeId>,
        sent_ms: u64,
    },
    GetMap,
    Map(Box<TableMap>),
    /// A node's report that it serves its copy, or that it cannot.
    Report((Incarnation, Epoch), bool),
    /// A command that takes effect when it arrives.
    Command(Box<Command>),
    Append(Vec<u8>),
    Reply(Reply),
    /// A process's disk has synced this number of records.
    Synced(Incarnation, usize),
    OpenSession(Epoch),
    Session(SessionId),
    Push(Epoch, Push),
    Pushed(Push, Result<(), Refusal>),
}

pub(super) struct Network {
    pub(super) now_ms: u64,
    pub(super) rng: StdRng,
    /// Whether the history has no faults but prepared ones.
    pub(super) is_reliable: bool,
    /// By time of arrival and order of sending.
    in_flight: BTreeMap<(u64, u64), (Host, Host, Message)>,
    sent: u64,
    /// Until when nothing gets from the first host to the second.
    cuts: BTreeMap<(Host, Host), u64>,
    /// Until when nothing arrives at a paused host. Its messages wait for it.
    pauses: BTreeMap<Host, u64>,
    /// The messages between nodes so far, by receiver and epoch. Any of them may arrive again.
    history: BTreeMap<(Host, Epoch), Vec<(Host, Message)>>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now_ms: 0,
            rng: StdRng::seed_from_u64(seed),
            is_reliable: false,
            in_flight: BTreeMap::new(),
            sent: 0,
            cuts: BTreeMap::new(),
            pauses: BTreeMap::new(),
            history: BTreeMap::new(),
        }
    }

    pub(super) fn send(&mut self, from: Host, to: Host, message: Message) {
        let is_stormy = self.now_ms < STORM_MS && !self.is_reliable;
        let epoch = match &message {
            Message::Append(bytes) => Append::parse_all(bytes).map(|all| all[0].epoch),
            Message::Reply(reply) => Some(reply.epoch),
            _ => None,
        };
        if let Some(epoch) = epoch.filter(|_| is_stormy) {
            let history = self.history.entry((to, epoch)).or_default();
            history.push((from, message.clone()));
        }
        if self.is_cut(from, to) || is_stormy && self.rng.random_bool(0.02) {
            return;
        }
        let delay_ms = if is_stormy && self.rng.random_bool(0.03) {
            self.rng.random_range(100..4000)
        } else {
            self.rng.random_range(1..20)
        };
        self.deliver_in(delay_ms, from, to, message);
    }

    pub(super) fn deliver_in(&mut self, delay_ms: u64, from: Host, to: Host, message: Message) {
        self.sent += 1;
        let due = (self.now_ms + delay_ms, self.sent);
        self.in_flight.insert(due, (from, to, message));
    }

    /// Redelivers one old message of each epoch to `host`. It picks among the epoch's last eight,
    /// because those carry the entries that a fail-over left uncommitted.
    pub(super) fn repeat_to(&mut self, host: Host) {
        let epochs = self
            .history
            .range((host, Epoch(0))..=(host, Epoch(u64::MAX)));
        let pick = |(_, old): (_, &Vec<(Host, Message)>)| {
            old[self
                .rng
                .random_range(old.len().saturating_sub(8)..old.len())]
            .clone()
        };
        for (from, message) in Vec::from_iter(epochs.map(pick)) {
            let delay_ms = self.rng.random_range(0..20);
            self.deliver_in(delay_ms, from, host, message);
        }
    }

    /// Takes the next message that arrives by `until_ms`, and moves the clock on.
    pub(super) fn next_until(&mut self, until_ms: u64) -> Option<(Host, Host, Message)> {
        while let Some(next) = self
            .in_flight
            .first_entry()
            .filter(|e| e.key().0 <= until_ms)
        {
            let ((due_ms, _), (from, to, message)) = next.remove_entry();
            self.now_ms = due_ms;
            match self.pauses.get(&to).filter(|until_ms| **until_ms > due_ms) {
                Some(until_ms) => self.deliver_in(until_ms - due_ms, from, to, message),
                None => return Some((from, to, message)),
            }
        }
        self.now_ms = until_ms;
        None
    }

    pub(super) fn cut(&mut self, from: Host, to: Host, for_ms: u64) {
        self.cuts.insert((from, to), self.end_of(for_ms));
    }

    pub(super) fn pause(&mut self, host: Host, for_ms: u64) {
        self.pauses.insert(host, self.end_of(for_ms));
    }

    pub(super) fn is_cut(&self, from: Host, to: Host) -> bool {
        self.cuts.get(&(from, to)) > Some(&self.now_ms)
    }

    pub(super) fn is_paused(&self, host: Host) -> bool {
        self.pauses.get(&host) > Some(&self.now_ms)
    }

    /// No fault outlasts the storm.
    fn end_of(&self, for_ms: u64) -> u64 {
        (self.now_ms + for_ms).min(STORM_MS)
    }
}

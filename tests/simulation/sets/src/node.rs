//! A node with one copy: its process, its lease, and what it does with each message.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_meta::state::command::Command;
use mneme_proto::control::CopyRemoval;
use mneme_proto::frame::{PushMode, PushPart};
use mneme_proto::health::Sickness;
use mneme_proto::heartbeat::Assignments;
use mneme_proto::ids::{Epoch, Incarnation, NodeId, Revision, ShardIndex};
use mneme_proto::map::{ReplicaEntry, TableMap};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use mneme_server::limits::{CLIENT_LEASE, HEARTBEAT_INTERVAL, NODE_LEASE_HELD};
use mneme_server::replica::{Append, Fate, Member, Replica, Reply, Stage, Ticket, Verdict, evict};
use mneme_server::shard::session::Outcome;
use mneme_server::shard::work::{PartData, Work};
use mneme_server::shard::{PlainRows, Shard};
use rand::RngExt;
use zerocopy::IntoBytes;
use zerocopy::little_endian::{F32, U64};

use super::catalogue::Catalogue;
use super::client::Push;
use super::client::SHARED_KEY;
use super::files::Files;
use super::moves;
use super::network::{Host, Message};
use super::sickness::DiskFault;
use super::{Loose, ROWS_MAX, TABLE, World, loose};

/// A message to a backup is sent again after this time.
const RESEND_MS: u64 = 200;

pub(super) type SimulatedCopy = Replica<PlainRows, Files>;

pub(super) struct Node {
    pub(super) id: NodeId,
    /// The copy on disk, if the table has durability `disk` and the disk has not been lost.
    pub(super) files: Option<Files>,
    /// The id of the copy.
    pub(super) began: Epoch,
    /// The last process that the data directory records.
    pub(super) recorded: Option<Incarnation>,
    pub(super) process: Option<Process>,
    /// When a node that is down is started.
    pub(super) starts_ms: u64,
    /// The epoch of the last map that any process of the node has followed.
    last_epoch: Option<Epoch>,
    /// The last fault of its disk.
    pub(super) fault: Option<DiskFault>,
    /// The nodes that the catalogue wants probed.
    pub(super) probes: Vec<NodeId>,
}

#[derive(Default)]
pub(super) struct Process {
    incarnation: Incarnation,
    /// The start and the end of the lease.
    pub(super) lease_ms: (u64, u64),
    pub(super) copy: Option<SimulatedCopy>,
    /// The epoch and primary in the last applied map; `None` if a lease renewal has outdated them.
    view: Option<(Epoch, Option<NodeId>)>,
    backups: Vec<NodeId>,
    /// The revisions of the followed map and of the applied renewals.
    followed: Revision,
    assigned: Revision,
    /// The revision at the process's start. A real process never gets its predecessor's answers.
    started: Revision,
    next_heartbeat_ms: u64,
    /// When the message in flight to each backup times out.
    in_flight: BTreeMap<NodeId, u64>,
    /// Answers that wait for a commit.
    waiting: Vec<(Ticket, Host, Message)>,
    /// Replies that each wait until the given number of records is synced.
    unsynced: Vec<(usize, Host, Reply)>,
    is_syncing: bool,
    /// Whether the followed map shows the copy as a joiner: a new copy that a move is filling.
    pub(super) is_joiner: bool,
    /// Whether the joiner is a removed copy that catches up.
    pub(super) is_returning: bool,
    /// Whether the joiner has taken log entries while its rows were being copied.
    pub(super) has_met_pushes: bool,
}

impl Node {
    pub(super) const fn new(id: NodeId) -> Self {
        Self {
            id,
            files: None,
            began: Epoch(1),
            recorded: None,
            process: None,
            starts_ms: 0,
            last_epoch: None,
            fault: None,
            probes: Vec::new(),
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        self.recorded.unwrap_or_default()
    }

    pub(super) fn copy(&self) -> Option<&SimulatedCopy> {
        self.process.as_ref()?.copy.as_ref()
    }

    const fn host(&self) -> Host {
        Host::Node(self.id)
    }

    /// Starts a process, unless the catalogue refuses it for the present.
    pub(super) fn start(&mut self, world: &mut World, catalogue: &mut Catalogue) {
        let is_first = self.last_epoch.is_none();
        let pretends = !is_first && world.is(Loose::EmptyCopyCounts);
        let has_rows = self.files.is_some() || pretends;
        let goes_on = self.files.is_some() && world.is(Loose::RestartedPrimaryGoesOn);
        let registered = if goes_on {
            self.recorded
        } else {
            catalogue.register(
                world,
                self.id,
                self.recorded,
                has_rows.then_some(self.began),
            )
        };
        let Some(incarnation) = registered else {
            return;
        };
        let waits = self.recorded.is_some() && !world.is(Loose::ReturnedCopyLeadsAtOnce);
        let readers_ms = u64::from(waits) * CLIENT_LEASE.as_millis() as u64;
        let copy = match &self.files {
            Some(files) => Some(loose::recover(world, files)),
            None if is_first || pretends => Some(self.empty_copy(world)),
            None => None,
        };
        self.recorded = Some(incarnation);
        self.process = Some(Process {
            incarnation,
            lease_ms: (world.now_ms() + readers_ms, 0),
            copy,
            started: catalogue.revision(),
            ..Process::default()
        });
        world.network.repeat_to(self.host());
    }

    fn empty_copy(&mut self, world: &World) -> SimulatedCopy {
        let shard = Shard::new(Arc::clone(&world.table), 0, Epoch(1), PlainRows::default());
        let mut copy = Replica::new(shard);
        if world.durability == Durability::Disk {
            copy.set_store(self.files.insert(Files::default()).clone());
        }
        copy
    }

    /// Gives the copy the role that a map assigns, or deletes it.
    pub(super) fn follow(&mut self, world: &mut World, map: &TableMap) {
        let set = &map.shards[0];
        let node_of = |index: u32| &map.nodes[index as usize];
        let own = set
            .replicas
            .iter()
            .find(|r| node_of(r.node).node == self.id);
        let Some(process) = &mut self.process else {
            return;
        };
        let is_old = map.revision < process.followed.max(process.assigned).max(process.started);
        if is_old || own.is_some_and(|own| own.incarnation != process.incarnation) {
            return;
        }
        process.followed = map.revision;
        let last_epoch = self.last_epoch.replace(set.epoch);
        let has_missed = last_epoch.is_some_and(|epoch| epoch.0 + 1 < set.epoch.0);
        let is_other = own.is_some_and(|own| own.copy.0 != self.began.0);
        if is_other || has_missed && world.is(Loose::MissedEpochDiscardsCopy) {
            (process.copy, self.files) = (None, None);
        }
        match own {
            Some(_) => process.is_joiner = false,
            None => self.join_or_leave(world, map),
        }
        self.take_role(world, map, own);
    }

    fn take_role(&mut self, world: &mut World, map: &TableMap, own: Option<&ReplicaEntry>) {
        let (set, host) = (&map.shards[0], self.host());
        let node_of = |index: u32| &map.nodes[index as usize];
        let Some(process) = &mut self.process else {
            return;
        };
        if own.is_some_and(|own| !own.lost && (own.region.is_none() || process.copy.is_none())) {
            let report = Message::Report((process.incarnation, set.epoch), process.copy.is_some());
            world.network.send(host, Host::Catalogue, report);
        }
        let Some(copy) = process
            .copy
            .as_mut()
            .filter(|_| own.is_some() || process.is_joiner)
        else {
            return;
        };
        let primary = set.primary().map(|primary| node_of(primary.node).node);
        let view = Some((set.epoch, primary));
        let others = set
            .replicas
            .iter()
            .filter(|r| node_of(r.node).node != self.id);
        let members = others.map(|replica| Member {
            node: node_of(replica.node).node,
            is_dead: node_of(replica.node).dead,
            is_gone: replica.lost,
        });
        let members: Vec<_> = members.collect();
        if primary != Some(self.id) {
            copy.follow(set.epoch);
        } else {
            if set.epoch > Epoch(1) && (!copy.is_primary() || process.backups.is_empty()) {
                let is_new = u64::from(process.view != view && !members.is_empty());
                world.summary.fail_overs += is_new;
                world.summary.fail_overs_with_uncommitted +=
                    is_new * u64::from(copy.has_uncommitted());
            }
            copy.lead(set.epoch, &members, 1, world.now_ms());
            moves::begin(world, copy, map);
        }
        process.view = view;
        process.backups = members.iter().map(|member| member.node).collect();
        process
            .backups
            .extend(moves::joiner_in(map).filter(|node| *node != self.id));
        self.advance(world);
    }

    pub(super) fn tick(&mut self, world: &mut World, catalogue: &mut Catalogue) {
        let (host, now_ms, health) = (self.host(), world.now_ms(), self.health(world));
        let network = &mut world.network;
        if network.is_paused(host) {
            return;
        }
        let Some(process) = &mut self.process else {
            let reaches = !network.is_cut(host, Host::Catalogue);
            if now_ms >= self.starts_ms && reaches && !network.is_paused(Host::Catalogue) {
                self.start(world, catalogue);
            }
            return;
        };
        if now_ms >= process.next_heartbeat_ms {
            process.next_heartbeat_ms = now_ms + HEARTBEAT_INTERVAL.as_millis() as u64;
            let heartbeat = Message::Heartbeat {
                incarnation: process.incarnation,
                assigned: process.assigned,
                health,
                sent_ms: now_ms,
            };
            network.send(host, Host::Catalogue, heartbeat);
        }
        if network.rng.random_bool(0.2) {
            network.send(host, Host::Catalogue, Message::GetMap);
        }
        if let (Some(files), Some(copy)) = (&self.files, &process.copy)
            && network.rng.random_bool(0.03)
            && copy.stage() == Stage::Complete
        {
            loose::write_checkpoint(world, files, copy);
        }
        self.remove_rows(world);
        self.look_at_backups(world);
        self.settle_joiner(world);
        self.advance_move(world);
        self.advance(world);
    }

    /// Lets rows expire and evicts some, until the faults are over.
    fn remove_rows(&mut self, world: &World) {
        let serves = |p: &&mut Process| p.is_readable(world) && p.view.is_some();
        let copy = self
            .process
            .as_mut()
            .filter(serves)
            .and_then(|p| p.copy.as_mut());
        let (Some(copy), Some(policy)) = (copy, world.table.retention.evict) else {
            return;
        };
        if !world.is_calm() {
            let (now_ms, work) = (world.now_ms(), &mut Work::default());
            copy.expire_rows(now_ms, work);
            let (excess, copy) = (
                copy.pending_rows().saturating_sub(ROWS_MAX),
                RefCell::new(copy),
            );
            let lock = |_| RefMut::map(copy.borrow_mut(), |copy| &mut **copy);
            evict(
                (1, lock),
                (policy, excess, excess),
                &|_| false,
                now_ms,
                work,
            );
        }
    }

    fn look_at_backups(&mut self, world: &mut World) {
        let host = self.host();
        let Some(process) = self.process.as_mut().filter(|p| p.view.is_some()) else {
            return;
        };
        let Some(copy) = &mut process.copy else {
            return;
        };
        for &node in &process.backups {
            let removal = copy.check_backup(node, world.now_ms(), true);
            let is_kept = world.plague.is_some() && copy.awaits_verdict(node);
            if removal.is_some() && !is_kept && (world.is_calm() || !world.is_patient) {
                let id = world.rules.listed[&node];
                world.rules.given_up.insert((node, id));
                let (shard, epoch) = (ShardIndex(0), copy.epoch());
                let command = Command::RemoveCopies {
                    by: (self.id, process.incarnation),
                    table: TABLE,
                    copies: vec![CopyRemoval { shard, epoch, node }],
                };
                let command = Message::Command(command.into());
                world.network.send(host, Host::Catalogue, command);
            }
        }
    }

    pub(super) fn receive(&mut self, world: &mut World, from: Host, message: Message) {
        let (host, fault) = (self.host(), self.disk_fault(world));
        let Some(process) = &mut self.process else {
            return;
        };
        match (from, message) {
            (_, Message::Map(_)) if fault.is_some_and(|f| f.sickness == Sickness::DiskHung) => {}
            (_, synced @ Message::Synced(..)) if fault.is_some() => {
                let delay_ms = fault.expect("the guard has checked it").until_ms - world.now_ms();
                world.network.deliver_in(delay_ms, host, host, synced);
            }
            (_, Message::Map(map)) => self.follow(world, &map),
            (
                _,
                Message::Alive {
                    incarnation,
                    revision,
                    assignments,
                    probes,
                    sent_ms,
                },
            ) if incarnation == process.incarnation => {
                process.apply(revision, &assignments);
                self.probes = probes;
                let until_ms = sent_ms + NODE_LEASE_HELD.as_millis() as u64;
                process.lease_ms.1 = until_ms.max(process.lease_ms.1);
            }
            (_, Message::Synced(incarnation, records)) if incarnation == process.incarnation => {
                process.is_syncing = false;
                self.files.iter().for_each(|files| files.sync(records));
            }
            (Host::Node(primary), Message::Append(bytes)) => {
                let append = &Append::parse_all(&bytes).expect("a message")[0];
                if let Some(reply) = process.accept(world, primary, append) {
                    let records = self.files.as_ref().map_or(0, Files::records);
                    process.unsynced.push((records, from, reply));
                }
            }
            (Host::Node(backup), Message::Reply(reply)) => {
                if let Some(copy) = process.copy.as_mut().filter(|_| process.followed.0 > 0) {
                    if matches!(
                        reply.verdict,
                        Verdict::Holds { .. } | Verdict::Empty | Verdict::Kept(_)
                    ) {
                        process.in_flight.remove(&backup);
                    }
                    loose::confirm(world, copy, backup, reply);
                }
            }
            (_, request) => process.serve(world, host, from, request),
        }
        self.advance(world);
    }

    /// Commits, and sends whatever has become due.
    fn advance(&mut self, world: &mut World) {
        let (host, now_ms) = (self.host(), world.now_ms());
        let Some(process) = self.process.as_mut().filter(|p| p.followed.0 > 0) else {
            return;
        };
        let Some(copy) = &mut process.copy else {
            return;
        };
        copy.commit(&mut Work::default());
        for (ticket, to, answer) in std::mem::take(&mut process.waiting) {
            match copy.fate(ticket) {
                Fate::Waiting => process.waiting.push((ticket, to, answer)),
                Fate::Committed => world.network.send(host, to, answer),
                Fate::InDoubt => {}
            }
        }
        let files = self.files.as_ref();
        let (records, synced) = files.map_or((0, 0), |files| (files.records(), files.synced()));
        for (_, to, reply) in process.unsynced.extract_if(.., |r| r.0 <= synced) {
            world.network.send(host, to, Message::Reply(reply));
        }
        if records > synced && !std::mem::replace(&mut process.is_syncing, true) {
            let delay_ms = world.network.rng.random_range(1..60);
            let done = Message::Synced(process.incarnation, records);
            world.network.deliver_in(delay_ms, host, host, done);
        }
        for &backup in &process.backups {
            let is_due =
                copy.is_owed_by(backup) || copy.has_news_for(backup) || copy.copies_to(backup);
            if is_due && process.in_flight.get(&backup) <= Some(&now_ms) {
                process.in_flight.insert(backup, now_ms + RESEND_MS);
                let append = Message::Append(loose::write_append(world, copy, backup));
                world.network.send(host, Host::Node(backup), append);
            }
        }
    }
}

impl Process {
    /// Whether the process may answer reads, by frames or in place.
    pub(super) fn is_readable(&self, world: &World) -> bool {
        let is_open = |copy: &SimulatedCopy| {
            if world.is(Loose::ServesBeforeOpening) {
                copy.is_primary()
            } else {
                copy.is_serving() || copy.is_moving() && world.is(Loose::ServesWhileHandingOver)
            }
        };
        let has_lease = (self.lease_ms.0..self.lease_ms.1).contains(&world.now_ms());
        has_lease && self.followed.0 > 0 && self.copy.as_ref().is_some_and(is_open)
    }

    /// Forgets what waited for the files of a copy that was deleted.
    pub(super) fn forget_files(&mut self) {
        self.unsynced.clear();
        self.waiting.clear();
    }

    /// Applies the shard assignments in a lease renewal, before the renewal takes effect.
    fn apply(&mut self, revision: Revision, assignments: &Assignments) {
        if revision <= self.assigned {
            return;
        }
        self.assigned = revision;
        let listed = assignments.tables.first().map(|(_, kept)| kept.first());
        let kept = listed.or(assignments.complete.then_some(None));
        let is_news = revision > self.followed && self.followed.0 > 0 && !self.is_joiner;
        let (Some(kept), Some(copy)) = (kept.filter(|_| is_news), &mut self.copy) else {
            return;
        };
        match kept {
            Some(kept) if self.view.is_some_and(|view| view.0 == kept.epoch) => return,
            Some(kept) if kept.is_primary => copy.enter_alone(kept.epoch),
            Some(kept) => copy.follow(kept.epoch),
            None => copy.close(copy.epoch()),
        }
        self.view = None;
    }

    fn accept(&mut self, world: &mut World, primary: NodeId, append: &Append<'_>) -> Option<Reply> {
        let is_current = self.view == Some((append.epoch, Some(primary)));
        let has_map = self.followed.0 > 0;
        let verdict = loose::accept(world, self.copy.as_mut()?, append, is_current, has_map);
        if matches!(
            verdict,
            Verdict::Holds {
                stage: Stage::Rows(_),
                ..
            }
        ) && !append.entries.is_empty()
        {
            let is_first = !std::mem::replace(&mut self.has_met_pushes, true);
            world.summary.joins_with_pushes += u64::from(is_first);
        }
        if let Verdict::Unfit(_) | Verdict::Ahead = verdict {
            let rule = format!("I-1: a copy that met no fault answers {verdict:?}");
            world.rules.broken(rule);
        }
        Some(append.reply(verdict))
    }

    /// Orders a client's request. Its answer waits for the commit.
    fn serve(&mut self, world: &mut World, host: Host, client: Host, request: Message) {
        let is_readable = self.is_readable(world) && self.view.is_some();
        let Some(copy) = self.copy.as_mut().filter(|_| is_readable) else {
            return;
        };
        let now_ms = world.now_ms();
        let answer = match request {
            Message::OpenSession(epoch) => {
                let opened = copy.open_session(epoch, now_ms, || world.network.rng.random());
                let Ok(session) = opened else { return };
                Message::Session(session)
            }
            Message::Push(epoch, push) => {
                let before = copy.held();
                let outcome = order(copy, epoch, push, now_ms);
                let is_repeat = outcome.is_ok() && copy.held() == before && copy.has_uncommitted();
                if is_repeat && world.is(Loose::RepeatSoughtInCommittedOnly) {
                    let sequence = push.sequence + 1;
                    drop(order(copy, epoch, Push { sequence, ..push }, now_ms));
                }
                Message::Pushed(push, outcome)
            }
            _ => return,
        };
        match copy.ticket() {
            Some(ticket) => self.waiting.push((ticket, client, answer)),
            None => world.network.send(host, client, answer),
        }
    }
}

fn order(copy: &mut SimulatedCopy, epoch: Epoch, push: Push, now_ms: u64) -> Result<(), Refusal> {
    // If the table admits a key at its second push, let two pushes share each key.
    let key = if copy.rules().retention.filters_keys() {
        push.key | 1 << 8
    } else {
        push.key
    };
    let part = PushPart {
        shard: 0.into(),
        keys: 2.into(),
        epoch: epoch.0.into(),
        session: push.session.0.into(),
        sequence: push.sequence.into(),
    };
    let data = PartData {
        extras: Default::default(),
        mode: PushMode::Add,
        keys: &[SHARED_KEY, key].map(U64::new),
        payload: ONES.as_bytes(),
        step: 0,
    };
    match copy.push(&part, Ok(()), data, now_ms, &mut Work::default())? {
        Outcome::Applied { .. } => Ok(()),
        other => Err(Refusal::internal(format!("{other:?}"))),
    }
}

const ONES: [F32; 2] = [F32::new(1.0); 2];

//! A node's part in joins, hand-overs and planned stops. A *joiner* is a copy that a move fills.

use std::sync::Arc;

use mneme_meta::state::command::Command;
use mneme_proto::ids::{Epoch, NodeId, ShardIndex};
use mneme_proto::map::TableMap;
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::schema::Durability;
use mneme_server::replica::{Replica, Reply, Stage, Verdict};
use mneme_server::shard::rows::Capacity;
use mneme_server::shard::{PlainRows, Shard};
use rand::RngExt;

use super::files::Files;
use super::network::{Host, Message};
use super::node::{Node, Process, SimulatedCopy};
use super::{Loose, TABLE, World, loose};

/// The joiner of the move in a map.
pub(super) fn joiner_in(map: &TableMap) -> Option<NodeId> {
    Some(map.moves.moves.first()?.joiner.as_ref()?.node)
}

/// Begins the move in a primary's map.
pub(super) fn begin(world: &World, copy: &mut SimulatedCopy, map: &TableMap) {
    if let Some(entry) = map.moves.moves.first() {
        let epoch = map.shards[0].epoch;
        copy.begin_move(epoch, joiner_in(map), entry.hands_over, world.now_ms());
    }
}

impl Node {
    /// Applies a map whose replica set lacks this node. The copy is kept only if it is the joiner,
    /// or may catch up.
    pub(super) fn join_or_leave(&mut self, world: &mut World, map: &TableMap) {
        let (epoch, own) = (map.shards[0].epoch, (self.id, self.incarnation()));
        let Some(process) = &mut self.process else {
            return;
        };
        let joiner = map.moves.moves.first().and_then(|m| m.joiner.as_ref());
        let joins = joiner.is_some_and(|joiner| (joiner.node, joiner.incarnation) == own);
        if joins && process.is_joiner && self.began == epoch {
            return;
        }
        process.is_joiner = joins;
        process.forget_files();
        match (&mut process.copy, &self.files) {
            (Some(copy), Some(files)) if !map.moves.kept.is_empty() => {
                files.crash(files.records());
                if copy.is_mixed() {
                    *copy = loose::recover(world, files);
                    world.summary.interrupted_catch_ups += 1;
                }
                copy.follow(copy.epoch());
                copy.close(epoch);
            }
            _ => (process.copy, self.files) = (None, None),
        }
        if joins {
            world.rules.joiners.insert(epoch, own);
            (self.began, process.has_met_pushes) = (epoch, false);
            process.is_returning = true;
            if !process
                .copy
                .as_mut()
                .is_some_and(|copy| copy.begin_return(epoch))
            {
                self.join_empty(world);
            }
        }
    }

    fn join_empty(&mut self, world: &World) {
        let process = self.process.as_mut().expect("it runs");
        let shard = Shard::new(
            Arc::clone(&world.table),
            0,
            self.began,
            PlainRows::default(),
        );
        process.copy.insert(Replica::new(shard)).begin_joining();
        process.forget_files();
        (self.files, process.is_returning) = (None, false);
    }

    /// Writes a fully copied joiner's checkpoint, and finishes the join once that is synced.
    pub(super) fn settle_joiner(&mut self, world: &mut World) {
        let Some(Process {
            copy: Some(copy),
            is_joiner,
            is_returning,
            ..
        }) = &mut self.process
        else {
            return;
        };
        if *is_joiner && copy.is_turned_down() {
            return self.join_empty(world);
        }
        let is_early = world.is(Loose::JoinerCountsBeforeItsCheckpoint);
        let needs_files = world.durability == Durability::Disk && self.files.is_none();
        if copy.stage() >= Stage::Filled && needs_files && world.network.rng.random_bool(0.2) {
            let files = self.files.insert(Files::default());
            copy.set_store(files.clone());
            files.write_checkpoint(copy);
        } else if is_early || !needs_files && self.files.as_ref().is_none_or(Files::is_synced) {
            world.summary.catch_ups += u64::from(*is_returning && copy.stage() == Stage::Filled);
            copy.finish_joining();
        }
    }

    /// Advances a primary's move, and asks for its end.
    pub(super) fn advance_move(&mut self, world: &mut World) {
        let (by, now_ms) = ((self.id, self.incarnation()), world.now_ms());
        let process = self.process.as_mut();
        let leased = process.filter(|p| (p.lease_ms.0..p.lease_ms.1).contains(&now_ms));
        let Some(copy) = leased.and_then(|p| p.copy.as_mut()) else {
            return;
        };
        let Some(end) = copy.advance_move(now_ms) else {
            return;
        };
        let (shard, epoch) = (ShardIndex(0), copy.epoch());
        if end == MoveEnd::Ready && world.is(Loose::AskedJoinerStopsCounting) {
            confirm_for_joiner(world, copy, epoch);
        }
        let moves = vec![FinishedMove { shard, epoch, end }];
        let command = Command::FinishMoves {
            by,
            table: TABLE,
            moves,
        };
        let command = Message::Command(command.into());
        world
            .network
            .send(Host::Node(self.id), Host::Catalogue, command);
    }

    /// Stops serving for good, and reports that to the catalogue.
    pub(super) fn stop(&mut self, world: &mut World) {
        let (node, incarnation) = (self.id, self.incarnation());
        let Some(process) = &mut self.process else {
            return;
        };
        process.copy.iter_mut().for_each(Replica::stop_for_good);
        let command = Message::Command(Command::NodeStopped { node, incarnation }.into());
        world
            .network
            .send(Host::Node(node), Host::Catalogue, command);
    }
}

/// Lets a primary commit without its joiner.
fn confirm_for_joiner(world: &World, copy: &mut SimulatedCopy, epoch: Epoch) {
    let verdict = Verdict::Holds {
        last: copy.held().index,
        commit: copy.last(),
        granted: Capacity::NONE.map(|_| 1 << 20),
        shortage: None,
        stage: Stage::Complete,
    };
    let reply = Reply {
        shard: ShardIndex(0),
        epoch,
        verdict,
        pause_us: 0,
    };
    if let Some((joiner, _)) = world.rules.joiners.get(&epoch) {
        copy.confirm(*joiner, reply, world.now_ms());
    }
}

//! A primary's side of a move: it fills a *joiner* (the new copy), and stops for a hand-over.
//!
//! Once the joiner has made its empty shard, the primary treats it as a backup: no entry is
//! committed without it. The rows travel in the same messages as the entries, so nothing has to be
//! buffered for it. The joiner is not in the replica set, so the primary may drop it at any time,
//! until it has asked the catalogue to end the move. From then on it changes nothing before it sees
//! a later epoch, because it cannot know whether the request took effect (I-1, I-3).

use std::time::Duration;

use mneme_proto::ids::{Epoch, LogIndex, NodeId};
use mneme_proto::moves::MoveEnd;

use super::progress::Progress;
use super::{CopyPart, LogStore, Replica, Role, Stage, Verdict};
use crate::limits::{BACKUP_SILENCE, HAND_OVER_WAIT, JOINER_SILENCE};
use crate::shard::Shard;
use crate::shard::rows::Rows;
use crate::shard::work::Work;

/// The move of one epoch.
#[derive(Debug)]
pub(super) struct Move {
    joiner: Option<NodeId>,
    hands_over: bool,
    phase: Phase,
    source: Source,
    /// Why the joiner's removed copy cannot catch up, until that is logged.
    why_whole: Option<&'static str>,
    /// How far the joiner has confirmed the copy.
    stage: Stage,
    /// When the joiner last answered.
    heard_ms: u64,
    /// The rows that the joiner has confirmed, and those in the piece that it has not.
    rows: (u64, u64),
    work: Work,
    bytes: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// The joiner has yet to make its shard.
    Probing,
    /// Commits now wait for the joiner. The entries up to this index were ordered without it, and
    /// may be marked on disk as needing no other copy.
    Copying(LogIndex),
    /// The primary has stopped at this time, and waits for its last entries.
    Stopping(u64),
    /// The catalogue is being asked to end the move.
    Ended(MoveEnd),
}

/// What a joiner gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    AllRows,
    /// All rows, once the joiner's node has set aside its removed copy, which cannot catch up.
    AllRowsAgain,
    /// The changes since this entry.
    Changes(LogIndex),
}

impl Move {
    /// Whether `node` is the joiner and has more of the copy to take or to confirm.
    fn copies_to(&self, node: NodeId) -> bool {
        let is_copying = matches!(self.phase, Phase::Probing | Phase::Copying(_));
        is_copying && self.joiner == Some(node) && self.stage < Stage::Complete
    }

    /// The part of the copy that the next message to `node` carries: about `bytes_max` of rows.
    pub(super) fn part<R: Rows>(
        &mut self,
        shard: &Shard<R>,
        node: NodeId,
        bytes_max: usize,
    ) -> CopyPart<'_> {
        if !self.copies_to(node) {
            return CopyPart::None;
        }
        self.bytes.clear();
        let Phase::Copying(held) = self.phase else {
            return match self.source {
                Source::AllRowsAgain => CopyPart::StartOver,
                _ => CopyPart::Probe,
            };
        };
        match self.stage {
            // The head cannot change, because nothing commits until the joiner has confirmed it.
            Stage::Empty => {
                shard.copy_head(&mut self.bytes);
                match self.source {
                    Source::Changes(base) => CopyPart::Resume(base, &self.bytes),
                    _ => CopyPart::Head(&self.bytes),
                }
            }
            Stage::Rows(from) if bytes_max > 0 => {
                let most = shard.rows_in(bytes_max);
                let next = match self.source {
                    // A replay applies the entries up to `held` at once, so no older rows may
                    // follow them.
                    Source::Changes(_) if shard.last() < held || !shard.has_changes_for(node) => {
                        return CopyPart::None;
                    }
                    Source::Changes(_) => shard.copy_changes(node, from, most, &mut self.work),
                    _ => shard.copy_rows(from, most, &mut self.work),
                };
                self.rows.1 = self.work.entry.effects.len() as u64;
                self.work.entry.encode(&mut self.bytes);
                let piece = &self.bytes;
                CopyPart::Rows { from, next, piece }
            }
            _ => CopyPart::None,
        }
    }
}

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// Begins the move of `epoch`, unless it has begun. Call it after [`Replica::lead`].
    pub fn begin_move(
        &mut self,
        epoch: Epoch,
        joiner: Option<NodeId>,
        hands_over: bool,
        now_ms: u64,
    ) {
        if self.moving.is_none() && self.is_primary() && epoch == self.shard.epoch() {
            self.moving = Some(Box::new(Move {
                joiner,
                hands_over,
                phase: Phase::Probing,
                source: Source::AllRows,
                why_whole: None,
                stage: Stage::Empty,
                heard_ms: now_ms,
                rows: (0, 0),
                work: Work::default(),
                bytes: Vec::new(),
            }));
        }
    }

    /// Whether the copy is a primary with a move in its epoch.
    pub const fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    /// The number of rows that the joiner has confirmed.
    pub fn rows_copied(&self) -> u64 {
        self.moving.as_ref().map_or(0, |moving| moving.rows.0)
    }

    /// Takes the reason why the joiner's removed copy cannot catch up. Only one call returns it.
    pub fn take_why_whole(&mut self) -> Option<&'static str> {
        self.moving.as_mut()?.why_whole.take()
    }

    /// Whether the joiner on `node` needs messages although no entry is due.
    pub fn copies_to(&self, node: NodeId) -> bool {
        self.moving.as_ref().is_some_and(|m| m.copies_to(node))
    }

    /// Whether entries wait for the joiner on `node` to confirm the head of its copy.
    pub(super) fn owes_head(&self, node: NodeId) -> bool {
        self.moving.as_ref().is_some_and(|moving| {
            moving.copies_to(node) && moving.phase != Phase::Probing && moving.stage == Stage::Empty
        })
    }

    /// Takes a reply of the current epoch, if it is the joiner's.
    pub(super) fn confirm_joiner(&mut self, node: NodeId, verdict: &Verdict, now_ms: u64) {
        let is_serving = self.is_serving();
        let held = self.shard.held().index;
        let Some(moving) = self.moving.as_mut().filter(|m| m.joiner == Some(node)) else {
            return;
        };
        moving.heard_ms = now_ms;
        let may_begin = moving.phase == Phase::Probing && is_serving;
        match verdict {
            Verdict::Empty if may_begin => {
                moving.phase = Phase::Copying(held);
                self.backups.push(Progress {
                    is_joiner: true,
                    ..Progress::new(node)
                });
            }
            Verdict::Kept(entries) if may_begin && moving.source == Source::AllRows => {
                match self.shard.begin_catch_up(node, entries) {
                    Ok(base) => {
                        moving.source = Source::Changes(base);
                        self.confirm_joiner(node, &Verdict::Empty, now_ms);
                    }
                    Err(why) => {
                        moving.source = Source::AllRowsAgain;
                        moving.why_whole = Some(why);
                    }
                }
            }
            // Fail the move: a joiner that is short of memory would make the primary refuse pushes.
            // A copy that returns may be as full as it was.
            Verdict::Holds {
                shortage: Some(refusal),
                ..
            } if !matches!(moving.source, Source::Changes(_)) => self.give_up(refusal.to_string()),
            Verdict::Holds { stage, .. } if *stage > moving.stage => {
                moving.stage = *stage;
                moving.rows = (moving.rows.0 + moving.rows.1, 0);
            }
            _ => {}
        }
    }

    /// Fails the move and drops the joiner, unless the move is already being completed.
    pub fn give_up(&mut self, why: String) {
        if let Some(moving) = &mut self.moving
            && matches!(moving.phase, Phase::Probing | Phase::Copying(_))
        {
            moving.phase = Phase::Ended(MoveEnd::Failed(why));
            self.backups.retain(|backup| !backup.is_joiner);
        }
    }

    /// Advances the move; call it at every `MOVE_LOOK_INTERVAL`. Once the move has a result for the
    /// catalogue, every call returns it, until [`Replica::lead`] or [`Replica::follow`] brings a
    /// later epoch. If the copy has stopped serving, fence RDMA readers before reporting the
    /// result.
    pub fn advance_move(&mut self, now_ms: u64) -> Option<MoveEnd> {
        let moving = self.moving.as_ref()?;
        let joiner = self.backups.iter().find(|backup| backup.is_joiner);
        let is_silent = now_ms >= moving.heard_ms + JOINER_SILENCE.as_millis() as u64;
        let needs_changes =
            matches!(moving.source, Source::Changes(_)) && moving.stage < Stage::Filled;
        let has_changes = |node| self.shard.has_changes_for(node);
        if needs_changes && !moving.joiner.is_some_and(has_changes) {
            self.give_up("it has missed too much to catch up".into());
        } else if let Some(removal) = joiner.and_then(|joiner| joiner.removal.as_ref()) {
            self.give_up(removal.to_string());
        } else if is_silent && moving.joiner.is_some_and(|node| moving.copies_to(node)) {
            self.give_up("it does not answer".into());
        }
        self.commit(&mut Work::default());
        let is_serving = self.is_serving();
        let is_quiet = self.is_quiet();
        let is_absent = (self.backups.iter()).any(|b| b.is_joiner && b.absence.is_some());
        let moving = self.moving.as_mut()?;
        let is_copied = match moving.phase {
            Phase::Probing => moving.joiner.is_none(),
            Phase::Copying(held) => moving.stage == Stage::Complete && held <= self.shard.last(),
            Phase::Stopping(since_ms) => {
                let waited = Duration::from_millis(now_ms.saturating_sub(since_ms));
                // The successor may become the only copy, so it must not be one that has failed.
                let has_answered = moving.joiner.is_none() || moving.heard_ms > since_ms;
                if !is_absent && (is_quiet || has_answered && waited >= HAND_OVER_WAIT) {
                    moving.phase = Phase::Ended(MoveEnd::Ready);
                } else if waited >= BACKUP_SILENCE {
                    moving.phase = Phase::Ended(MoveEnd::Failed("it does not answer".into()));
                }
                false
            }
            Phase::Ended(_) => false,
        };
        if is_copied && is_serving && moving.hands_over {
            moving.phase = Phase::Stopping(now_ms);
            self.stop_serving();
            return self.advance_move(now_ms);
        } else if is_copied && is_serving {
            moving.phase = Phase::Ended(MoveEnd::Ready);
        }
        match &moving.phase {
            Phase::Ended(end) => Some(end.clone()),
            _ => None,
        }
    }

    /// Whether every entry is committed and every live backup knows the commit point. A successor
    /// can then serve at once.
    pub fn is_quiet(&self) -> bool {
        let knows = |b: &Progress| b.told >= self.shard.last() || b.absence.is_some();
        !self.is_primary() || !self.shard.has_uncommitted() && self.backups.iter().all(knows)
    }

    /// Keeps the copy from serving ever again, because its process is about to end. As a primary it
    /// still commits what it has ordered.
    pub fn stop_for_good(&mut self) {
        self.has_stopped = true;
        if self.is_serving() {
            self.stop_serving();
        }
    }

    pub(super) fn stop_serving(&mut self) {
        self.role = Role::Stopped;
        self.shard.set_served(false);
    }
}

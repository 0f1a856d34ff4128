//! Loose readings of the replication protocol: deliberate bugs that the simulation must find. Each
//! is planted around the production code, by changing a copy's inputs or what is done with it. A
//! *tail* is a log's uncommitted entries. A *joiner* is a new copy that a move fills; it is
//! *listed* once the catalogue has added it to the replica set.

use mneme_proto::ids::{LogIndex, NodeId};
use mneme_server::replica::{Append, Replica, Reply, Stage, Verdict};
use mneme_server::shard::entry::{Entry, EntryId};
use mneme_server::shard::work::Work;
use rand::RngExt;

use super::World;
use super::files::Files;
use super::node::SimulatedCopy;

/// A joiner gets five rows at a time.
const PIECE_BYTES: usize = 60;

const ALL: LogIndex = LogIndex(u64::MAX);

/// A rule of the protocol that is read too loosely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loose {
    /// A primary sends its tail under its own epoch.
    TailRelabelled,
    /// A recovery commits the whole log.
    RecoveryCommitsAll,
    /// A checkpoint holds uncommitted entries.
    CheckpointHoldsTail,
    /// A new primary serves before its opening entry is committed.
    ServesBeforeOpening,
    /// A copy drops its uncommitted entries at the first message of an epoch.
    TailDroppedInNewEpoch,
    /// A copy truncates its log after the last entry of every message.
    TruncatedBehindMessage,
    /// A primary sends only its last entry, and a copy checks only the predecessor's index.
    PredecessorUnchecked,
    /// A copy takes messages of older epochs.
    OlderEpochsTaken,
    /// After a restart a copy knows only the epoch of its last entry.
    EpochForgottenAtRestart,
    /// A reply confirms the copy's whole log instead of the message.
    ReplyConfirmsWholeLog,
    /// A confirmation counts in a later epoch.
    ConfirmationOutlivesEpoch,
    /// A predecessor below the commit point counts as not held.
    CommittedPredecessorNotHeld,
    /// A repeated push is looked for among committed entries only.
    RepeatSoughtInCommittedOnly,
    /// A registration ends the lease of the node's last process.
    LeaseEndsAtRegistration,
    /// A restarted primary goes on in its epoch.
    RestartedPrimaryGoesOn,
    /// A copy that is back with its log becomes the primary at once.
    ReturnedCopyLeadsAtOnce,
    /// The controller removes the copies of dead nodes.
    ControllerRemovesDeadCopies,
    /// A lease that has ended is never renewed.
    EndedLeaseNeverRenewed,
    /// A copy that has missed an epoch is thrown away.
    MissedEpochDiscardsCopy,
    /// The controller looks for a new primary only at the moment of a death.
    DeathHandledOnce,
    /// A node that has lost its copy counts as holding it.
    EmptyCopyCounts,
    /// A joiner is listed before it has all rows.
    JoinerCountsBeforeItsRows,
    /// A joiner is listed before its rows are on its disk.
    JoinerCountsBeforeItsCheckpoint,
    /// A primary commits without a joiner after asking the catalogue to list that joiner.
    AskedJoinerStopsCounting,
    /// A late request lists a joiner whose move has ended.
    JoinerListedAfterItsEnd,
    /// A primary that has asked for a hand-over goes on serving reads.
    ServesWhileHandingOver,
    /// A copy is promoted before the sick primary has heard that it is deposed.
    DeposedPrimaryNotAwaited,
}

impl Loose {
    /// Every reading.
    pub const ALL: [Self; 27] = [
        Self::TailRelabelled,
        Self::RecoveryCommitsAll,
        Self::CheckpointHoldsTail,
        Self::ServesBeforeOpening,
        Self::TailDroppedInNewEpoch,
        Self::TruncatedBehindMessage,
        Self::PredecessorUnchecked,
        Self::OlderEpochsTaken,
        Self::EpochForgottenAtRestart,
        Self::ReplyConfirmsWholeLog,
        Self::ConfirmationOutlivesEpoch,
        Self::CommittedPredecessorNotHeld,
        Self::RepeatSoughtInCommittedOnly,
        Self::LeaseEndsAtRegistration,
        Self::RestartedPrimaryGoesOn,
        Self::ReturnedCopyLeadsAtOnce,
        Self::ControllerRemovesDeadCopies,
        Self::EndedLeaseNeverRenewed,
        Self::MissedEpochDiscardsCopy,
        Self::DeathHandledOnce,
        Self::EmptyCopyCounts,
        Self::JoinerCountsBeforeItsRows,
        Self::JoinerCountsBeforeItsCheckpoint,
        Self::AskedJoinerStopsCounting,
        Self::JoinerListedAfterItsEnd,
        Self::ServesWhileHandingOver,
        Self::DeposedPrimaryNotAwaited,
    ];

    /// Whether this bug can show only in a run with moves.
    pub(super) const fn is_about_moves(self) -> bool {
        self as u8 > Self::EmptyCopyCounts as u8
    }
}

pub(super) fn recover(world: &World, files: &Files) -> SimulatedCopy {
    let committed = if world.is(Loose::RecoveryCommitsAll) {
        ALL
    } else {
        LogIndex(0)
    };
    let mut copy = Replica::new(files.read(&world.table, committed));
    copy.recovered_from(files.clone());
    copy
}

pub(super) fn write_checkpoint(world: &World, files: &Files, copy: &SimulatedCopy) {
    if world.is(Loose::CheckpointHoldsTail) {
        files.write_checkpoint(&files.read(&world.table, ALL))
    } else {
        files.write_checkpoint(copy)
    }
}

/// The primary's next message to a backup. Half of the messages have at most one entry.
pub(super) fn write_append(world: &mut World, copy: &mut SimulatedCopy, backup: NodeId) -> Vec<u8> {
    let is_short = world.network.rng.random_bool(0.5) && !world.is(Loose::PredecessorUnchecked);
    let mut bytes = Vec::new();
    let sizes = (if is_short { 0 } else { usize::MAX }, PIECE_BYTES);
    copy.write_append_with_rows(backup, sizes, &mut bytes);
    let mut append = Append::parse_all(&bytes).expect("a message").remove(0);
    let mut entries: Vec<_> = append.entries.iter().copied().map(decode).collect();
    match world.loose {
        Some(Loose::TailRelabelled) => entries.iter_mut().for_each(|e| e.epoch = append.epoch),
        Some(Loose::PredecessorUnchecked) if entries.len() > 1 && world.network.rng.random() => {
            append.previous = entries[entries.len() - 2].id();
            entries.drain(..entries.len() - 1);
        }
        _ => return bytes,
    }
    let mut changed = Vec::new();
    append.write_with(entries.iter(), usize::MAX, &mut changed);
    changed
}

fn decode(bytes: &[u8]) -> Entry {
    let mut entry = Entry::default();
    entry.decode(bytes).expect("an entry");
    entry
}

/// Hands a message to a backup. `is_current` says that the backup's map names the sender as the
/// primary of the message's epoch.
pub(super) fn accept(
    world: &mut World,
    copy: &mut SimulatedCopy,
    append: &Append<'_>,
    is_current: bool,
    has_map: bool,
) -> Verdict {
    let (mut append, unready) = (append.clone(), Verdict::Unready(String::new()));
    let (previous, held) = (append.previous, copy.held());
    match world.loose {
        Some(Loose::OlderEpochsTaken) if append.epoch < copy.epoch() => append.epoch = copy.epoch(),
        Some(Loose::EpochForgottenAtRestart) if !has_map && append.epoch >= held.epoch => {
            copy.unlogged().enter(append.epoch);
            copy.follow(append.epoch);
        }
        _ if !is_current => return unready,
        Some(Loose::TailDroppedInNewEpoch) if held.epoch < append.epoch => {
            truncate_behind(copy, previous.index);
        }
        Some(Loose::PredecessorUnchecked) if previous.index > held.index => return unready,
        Some(Loose::PredecessorUnchecked) => {
            append.previous = copy.uncommitted(previous.index).map_or(previous, Entry::id);
        }
        Some(Loose::CommittedPredecessorNotHeld) if previous.index < copy.last() => {
            return Verdict::Unfit("it lacks the predecessor".into());
        }
        _ => {}
    }
    let mut verdict = copy.accept(&append, &mut Work::default());
    world.summary.truncations += u64::from(!holds(copy, held));
    match (&mut verdict, world.loose) {
        (Verdict::Holds { last, .. }, Some(Loose::ReplyConfirmsWholeLog)) => {
            *last = copy.held().index;
        }
        (Verdict::Holds { stage, .. }, Some(Loose::JoinerCountsBeforeItsRows)) => {
            *stage = Stage::Complete
        }
        (Verdict::Holds { last, .. }, Some(Loose::TruncatedBehindMessage)) => {
            truncate_behind(copy, *last);
        }
        _ => {}
    }
    verdict
}

/// Whether a copy has this entry, or has committed one at its index.
pub(super) fn holds(copy: &SimulatedCopy, entry: EntryId) -> bool {
    entry.index <= copy.last() || copy.uncommitted(entry.index).map(Entry::id) == Some(entry)
}

fn truncate_behind(copy: &mut SimulatedCopy, last: LogIndex) {
    let tail = copy.uncommitted_after(LogIndex(0));
    let kept = tail.take_while(|entry| entry.index <= last).map(|entry| {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        decode(&bytes)
    });
    let (kept, mut work) = (Vec::from_iter(kept), Work::default());
    copy.unlogged().drop_waiting();
    for entry in kept {
        work.entry = entry;
        copy.unlogged().receive(&mut work).expect("the next entry");
    }
}

pub(super) fn confirm(world: &World, copy: &mut SimulatedCopy, backup: NodeId, mut reply: Reply) {
    if world.is(Loose::ConfirmationOutlivesEpoch) {
        reply.epoch = copy.epoch();
    }
    copy.confirm(backup, reply, world.now_ms());
}

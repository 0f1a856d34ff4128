//! Commands and outcomes: what Raft's log carries and what applying it answers. An *incarnation* is
//! one run of a node's process, and a *set* is a shard's replica set.
//!
//! A command holds everything that its outcome depends on. Where the leader knows something that
//! the state does not (which nodes are alive, how full they are), it writes it into the command,
//! so that every member decides the same. Variants and fields are positional on disk:
//! `log_store/format.rs` says how they may grow.

use mneme_proto::bundle::{BundleEdit, BundleName};
use mneme_proto::control::{CopyRemoval, NodeRegistration, SealedReplica, ShardReport, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, Revision, ShardId, ShardIndex,
    TableGeneration, TableId,
};
use mneme_proto::maintenance::{Maintenance, Versions};
use mneme_proto::moves::FinishedMove;
use mneme_proto::publish::{EraseStep, Source, Switch, VersionNote};
use mneme_proto::recovery::CopyPosition;
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::RepositoryChange;
use mneme_proto::revocation::Revocation;
use mneme_proto::schema::TableSpec;
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::TenantEdit;
use serde::{Deserialize, Serialize};

use crate::state::backup::Restoration;
use crate::state::fail_over::Promotion;
use crate::state::history::HistoryChange;
use crate::state::maintenance::Announcer;
use crate::state::moves::MovePlan;
use crate::state::rebuild::Rebuilt;
use crate::state::replica_set::SetChange;
use crate::state::sickness::Diagnosis;
use crate::state::snapshots::NotedSnapshot;
use crate::state::stored_spec;

/// A node that may take shards, as the leader saw it when the command was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Free space in the node's pools.
    pub free_bytes: u64,
}

/// A shard, and the node that it goes to.
pub type Move = (ShardIndex, NodeId);

/// A change of the catalogue's state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "commands are few, and each is moved only into the log"
)]
pub enum Command {
    /// Sets the cluster's id. It has no effect if the cluster has one.
    Found {
        /// Drawn at random by whoever initialised the catalogue.
        cluster: ClusterId,
    },
    /// The form of [`Command::Register`] in logs up to format 3. Unlike that command, it drops a
    /// table's previous version if the node no longer holds its shards of that version.
    RegisterV3(NodeRegistration),
    /// A node takes a block of region generations.
    TakeGenerations {
        /// Which node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// How many.
        count: u32,
    },
    /// A node reports the status of shards.
    Report {
        /// Which node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// The status of each shard.
        shards: Vec<ShardReport>,
    },
    /// Makes a table and places its shards.
    CreateTable {
        /// The client that becomes the table's admin; `None` if a cluster admin creates it.
        creator: Option<String>,
        /// A random number of the caller's; a repeat is answered with the same table.
        request: u64,
        /// The table's specification.
        #[serde(with = "stored_spec")]
        spec: TableSpec,
        /// Whether it has no rows until a generation is published.
        loading: bool,
        /// Where its shards may go, unless they are `placed`.
        candidates: Vec<Candidate>,
        /// The nodes of each shard, one shard after the other, and the primary first.
        #[serde(deserialize_with = "mneme_proto::since::version::<3, _, _>")]
        placed: Vec<NodeId>,
        /// The table's settings beside its spec.
        #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
        options: TableOptions,
    },
    /// Removes a table whose shards could not be created. It has no effect once the table serves.
    AbandonTable {
        /// The table.
        table: TableId,
    },
    /// Removes a table and its rows.
    DropTable {
        /// The table.
        table: TableRef,
    },
    /// Empties a mutable or lost table.
    ResetTable {
        /// The table.
        table: TableRef,
        /// New nodes for the replica sets that lack copies or have copies on dead nodes.
        #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
        moves: Vec<Move>,
        /// Unless it is 0, the table is also marked as incomplete, with this id.
        #[serde(
            deserialize_with = "mneme_proto::since::version::<8, _, _>",
            skip_serializing_if = "mneme_proto::since::omits::<8, _>"
        )]
        restore_id: u64,
        /// Whether the nodes keep the rows of a whole table for as long as it is marked.
        #[serde(
            deserialize_with = "mneme_proto::since::version::<9, _, _>",
            skip_serializing_if = "mneme_proto::since::omits::<9, _>"
        )]
        keeps_rows: bool,
    },
    /// Allocates a table generation to load, or to seal into.
    BeginLoad {
        /// The table.
        table: TableRef,
        /// The live nodes onto which the shards of dead nodes are loaded.
        #[serde(deserialize_with = "mneme_proto::since::version::<3, _, _>")]
        stand_ins: Vec<Move>,
    },
    /// Switches a table to a sealed generation, if every replica matches `replicas` (I-8).
    Publish {
        /// The table.
        table: TableId,
        /// The generation.
        generation: TableGeneration,
        /// Every replica of every shard.
        replicas: Vec<SealedReplica>,
        /// Whether mutable rows that the version replaces are kept. Formats before 4 dropped them.
        #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
        keep_mutable: bool,
    },
    /// Changes options of a table's optimizer.
    SetTable {
        /// The table.
        table: TableRef,
        /// Names and values.
        options: Vec<(String, String)>,
    },
    /// Sets a client's access level for a table.
    Grant {
        /// The table.
        table: TableRef,
        /// The client.
        principal: String,
        /// The new level; `None` removes the grant.
        level: Option<Level>,
    },
    /// A node was silent for its lease.
    NodeDied {
        /// Which node.
        node: NodeId,
        /// The incarnation whose lease has expired.
        incarnation: Incarnation,
    },
    /// A node that was declared dead is heard from again.
    NodeReturned {
        /// Which node.
        node: NodeId,
        /// The incarnation that was declared dead.
        incarnation: Incarnation,
    },
    /// Installs the state that was rebuilt from the nodes' records of a lost catalogue.
    Rebuild(Rebuilt),
    /// A command that its caller may repeat: a repeat changes nothing and is answered the same.
    Once {
        /// Who asked.
        caller: String,
        /// The identity of the caller's request.
        number: u64,
        /// What to do.
        command: Box<Command>,
    },
    /// Revokes certificates.
    Revoke {
        /// The certificates to revoke.
        revocation: Revocation,
        /// The leader's time. Revocations whose certificates have all expired by then are dropped.
        now_ms: u64,
    },
    /// Takes all revocations of a name back.
    Unrevoke {
        /// The name.
        name: String,
    },
    /// Changes a shard's replica set.
    ChangeSet(SetChange),
    /// Moves the shards of a table that is being created from dead nodes to live ones.
    MoveShards {
        /// The table.
        table: TableId,
        /// Where they go.
        moves: Vec<Move>,
    },
    /// Releases the previous version, which a rollback would restore.
    ReleasePrevious {
        /// The table.
        table: TableRef,
    },
    /// Forgets a dead node, and the rows that only it held.
    RemoveNode {
        /// The node's name.
        name: String,
    },
    /// Turns a sealed table back into the mutable table that it replaced.
    RestoreMutable {
        /// The table.
        table: TableRef,
    },
    /// Deletes the mutable rows that a sealed version replaced.
    ReleaseMutable {
        /// The table.
        table: TableRef,
    },
    /// A node enters with a new incarnation.
    Register(NodeRegistration),
    /// A node reports the log positions of its mutable copies.
    ReportPositions {
        /// The node.
        node: NodeId,
        /// The node's running process.
        incarnation: Incarnation,
        /// The copies that have changed since its last report.
        positions: Vec<CopyPosition>,
    },
    /// Gives a dead node another name.
    RenameNode {
        /// The node's name.
        from: String,
        /// The new name.
        to: String,
    },
    /// Recreates the lost shards of dead nodes as empty shards on live nodes.
    ReplaceLostShards {
        /// The table.
        table: TableRef,
        /// Where shards of dead nodes may go.
        moves: Vec<Move>,
    },
    /// Gives shards that have no primary a new one. The last primary's lease is over.
    Promote(Vec<Promotion>),
    /// A primary removes copies from its sets.
    RemoveCopies {
        /// The primary's node, and its running process.
        by: (NodeId, Incarnation),
        /// The table.
        table: TableId,
        /// The copies.
        copies: Vec<CopyRemoval>,
    },
    /// Adds or removes a repository, or changes a grant on it.
    ChangeRepository(RepositoryChange),
    /// Begins moves in the sets that are still in these epochs.
    StartMoves(Vec<(ShardId, Epoch, MovePlan)>),
    /// Ends moves, at the request of a shard's primary or of its new copy.
    FinishMoves {
        /// The requesting node and its incarnation.
        by: (NodeId, Incarnation),
        /// The table.
        table: TableId,
        /// The moves.
        moves: Vec<FinishedMove>,
    },
    /// Cancels the moves that began in these epochs.
    CancelMoves(Vec<(ShardId, Epoch)>),
    /// Makes previously removed copies the only copies of their replica sets.
    RestoreRemoved {
        /// The table.
        table: TableRef,
        /// The copies.
        copies: Vec<CopyRemoval>,
    },
    /// A process has stopped serving mutable rows for good.
    NodeStopped {
        /// Which node.
        node: NodeId,
        /// The process.
        incarnation: Incarnation,
    },
    /// Begins or ends an operator's task.
    Maintain {
        /// What changes.
        change: Maintenance,
        /// The members of the catalogue.
        members: Vec<u64>,
    },
    /// Records the versions that a process speaks.
    Announce {
        /// The process.
        who: Announcer,
        /// Its versions.
        versions: Versions,
    },
    /// Creates, changes or drops a tenant.
    EditTenant(TenantEdit),
    /// Changes the catalogue's history, or what it knows of nodes that followed another.
    History(#[serde(serialize_with = "mneme_proto::since::needs::<5, _, _>")] HistoryChange),
    /// Records the health of a node, or deposes sick primaries.
    Diagnose(#[serde(serialize_with = "mneme_proto::since::needs::<5, _, _>")] Diagnosis),
    /// Fills a new catalogue from the nodes' records, from a backup, or from both.
    Restore(#[serde(serialize_with = "mneme_proto::since::needs::<5, _, _>")] Box<Restoration>),
    /// Sets whether the repository of this name is read-only.
    SetReadOnly(
        #[serde(serialize_with = "mneme_proto::since::needs::<5, _, _>")] String,
        bool,
    ),
    /// Records the time of a snapshot.
    NoteSnapshot(#[serde(serialize_with = "mneme_proto::since::needs::<5, _, _>")] NotedSnapshot),
    /// Applies commands in order. Each takes effect or is refused by itself.
    Batch(#[serde(serialize_with = "mneme_proto::since::needs::<6, _, _>")] Vec<Command>),
    /// [`Command::Publish`] for several tables, all or none, if each has the expected version.
    PublishAll(#[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] Vec<Switch>),
    /// Records the note and the sources of a version that is being loaded.
    NoteVersion(
        #[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] TableId,
        TableGeneration,
        VersionNote,
        #[serde(
            deserialize_with = "mneme_proto::since::version::<8, _, _>",
            skip_serializing_if = "mneme_proto::since::omits::<8, _>"
        )]
        Vec<Source>,
    ),
    /// A command with the leader's time, in milliseconds since 1970, for the versions that it
    /// makes.
    Dated(
        #[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] u64,
        Box<Command>,
    ),
    /// Changes a bundle. The string is the client that asks; `None` for a cluster admin. The list
    /// is the result of `State::at_stake` at the time of the access check.
    EditBundle(
        #[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] BundleName,
        Option<String>,
        BundleEdit,
        Option<Vec<TableId>>,
    ),
    /// Sets whether the primaries are evened out after a node has returned.
    EvenPrimaries(#[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] bool),
    /// Takes a step of an erasure. A load has these stand-ins.
    Erase(
        #[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] TableRef,
        EraseStep,
        Vec<Move>,
    ),
}

impl Command {
    /// Whether the command may use the reserve of a full disk: it frees space, or keeps rows
    /// served.
    pub(crate) fn may_use_reserve(&self) -> bool {
        match self {
            Self::Once { command, .. } | Self::Dated(_, command) => command.may_use_reserve(),
            Self::EditBundle(_, _, edit, _) => matches!(
                edit,
                BundleEdit::Label { .. }
                    | BundleEdit::Discard { .. }
                    | BundleEdit::Drop { .. }
                    | BundleEdit::DropAll
            ),
            Self::Batch(commands) => commands.iter().all(Self::may_use_reserve),
            // A table is dropped only after its protection is lifted.
            Self::SetTable { .. }
            | Self::DropTable { .. }
            | Self::ResetTable { .. }
            | Self::Publish { .. }
            | Self::PublishAll(_)
            | Self::Erase(..)
            | Self::AbandonTable { .. }
            | Self::ReleasePrevious { .. }
            | Self::ReleaseMutable { .. }
            | Self::Register(_)
            | Self::Announce { .. }
            | Self::TakeGenerations { .. }
            | Self::Report { .. }
            | Self::NodeDied { .. }
            | Self::NodeReturned { .. }
            | Self::NodeStopped { .. }
            | Self::Diagnose(_)
            | Self::Promote(_)
            | Self::RemoveCopies { .. }
            | Self::FinishMoves { .. }
            | Self::CancelMoves(_)
            | Self::History(_) => true,
            _ => false,
        }
    }
}

/// What applying a command answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// The outcome of Raft's internal entries.
    Nothing,
    /// Done, at this revision.
    Done {
        /// The state's revision.
        revision: Revision,
    },
    /// A node is registered.
    Registered {
        /// The node's id: the same for the same name.
        node: NodeId,
        /// The node's new incarnation.
        incarnation: Incarnation,
        /// The node's first block of region generations.
        generations: GenerationBlock,
        /// The state's revision.
        revision: Revision,
    },
    /// A block of region generations.
    Generations(GenerationBlock),
    /// The table that was made or reset.
    Table {
        /// The table's id.
        table: TableId,
        /// The state's revision.
        revision: Revision,
    },
    /// A load may begin.
    Load {
        /// The table.
        table: TableId,
        /// The generation to load.
        generation: TableGeneration,
        /// The state's revision.
        revision: Revision,
    },
    /// The command was refused, and the state is unchanged.
    Refused(Refusal),
    /// The outcome of each command of a batch.
    Batch(#[serde(serialize_with = "mneme_proto::since::needs::<6, _, _>")] Vec<Outcome>),
    /// The number of the bundle's version that was begun.
    BundleBegun(#[serde(serialize_with = "mneme_proto::since::needs::<7, _, _>")] u64),
}

/// The region generations `first..first + count`, with which one node numbers its memory regions.
/// They are never given out again (I-6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationBlock {
    /// The first of them.
    pub first: Generation,
    /// How many.
    pub count: u32,
}

//! Nodes: registration, what a new incarnation still holds, blocks of region generations. An
//! *incarnation* is one run of a node's process, and a *set* is a shard's replica set.

use std::collections::BTreeMap;

use mneme_proto::control::{Change, Held, HeldShard, NodeRegistration, PoolReport};
use mneme_proto::ids::{
    CopyId, Epoch, Incarnation, NodeId, Revision, ShardId, ShardIndex, TableGeneration,
};
use mneme_proto::map::{Medium, NodeEntry, TableState};
use mneme_proto::recovery::LogPosition;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, validate_name};

use crate::limits::{
    GENERATIONS_AT_REGISTRATION, GENERATIONS_BLOCK_MAX, PATHS_MAX, POOLS_MAX, TEXT_BYTES_MAX,
};
use crate::state::command::Outcome;
use crate::state::record::{MUTABLE, NodeRecord, ReplicaRecord, ShardRecord, TableRecord, Vacancy};
use crate::state::{State, check_limit};

/// What a node reports holding, by shard. A sealed shard may be held in several generations.
type HeldByShard = BTreeMap<ShardId, Vec<Held>>;

impl State {
    /// Registers a node. A known name gets a new incarnation, which fences the old one, and its
    /// replicas keep the contents that the new process still holds. The old incarnation must have
    /// ended or be declared dead: otherwise two processes would serve (I-3), and rows would be
    /// dropped that nobody gave up.
    ///
    /// With `keeps_previous` a previous version stays on record while the node lacks its part: the
    /// node may have been started over the wrong directory.
    pub(super) fn register(
        &mut self,
        node: NodeRegistration,
        keeps_previous: bool,
    ) -> Result<Outcome, Refusal> {
        check_registration(&node)?;
        let known = self.nodes.admit(&node)?;
        let revision = self.advance();
        let id = known.unwrap_or_else(|| {
            self.given.node.0 += 1;
            self.given.node
        });
        self.given.incarnation.0 += 1;
        let incarnation = self.given.incarnation;
        let generations = self.given.take_generations(GENERATIONS_AT_REGISTRATION);
        let held = by_shard(node.held);
        let entry = NodeEntry {
            node: id,
            incarnation,
            name: node.name,
            address: node.address,
            domain: node.domain,
            dead: false,
            media: node.media,
        };
        let record = NodeRecord::new(entry, node.pools, generations.first);
        self.nodes.register(record);
        self.note(Change::Node(id));
        self.rejoin_tables(id, incarnation, &held, keeps_previous);
        if self.upkeep.has_second_version() {
            self.note_forgotten_copies(id, &held);
        }
        Ok(Outcome::Registered {
            node: id,
            incarnation,
            generations,
            revision,
        })
    }

    /// Records a node's new incarnation in every replica set that lists the node.
    fn rejoin_tables(
        &mut self,
        id: NodeId,
        incarnation: Incarnation,
        held: &HeldByShard,
        keeps_previous: bool,
    ) {
        let mut without_previous = Vec::new();
        let has_second_version = self.upkeep.has_second_version();
        for table in self.tables.filter_mut(|t| t.is_on(id)) {
            let previous = table.previous;
            let mut unused = table.unused_sets(id);
            // Release 0.3.0 restarts no replica set, and all catalogue members must decide alike.
            unused.retain(|_| has_second_version);
            if !table.rejoin(id, incarnation, held) && !keeps_previous {
                table.forget_previous();
            }
            table.begin_short_sets(&unused);
            without_previous.extend((table.previous != previous).then_some(table.id));
        }
        // Tell the other nodes, so that they release their parts of the previous version.
        for table in without_previous {
            self.note(Change::Table(table));
        }
    }

    /// Finds copies on `node` that a catalogue rebuild missed because the node was down. If their
    /// sets are under-replicated, records them as removed copies for `table recover`. Sets that
    /// were reset since the rebuild are skipped: all their copy ids are from the current term.
    fn note_forgotten_copies(&mut self, node: NodeId, held: &HeldByShard) {
        let term = self.term;
        let mut found = BTreeMap::<_, Vec<_>>::new();
        let is_earlier = |copy: CopyId| Revision(copy.0).term() < term;
        for (id, held) in held {
            let table = self.tables.get(id.table).filter(|t| t.is_replicated());
            let set = table.and_then(|table| table.replica_set(id.shard));
            let (Some(table), Some(set), Some(copy)) = (table, set, mutable_copy(held)) else {
                continue;
            };
            let live = set.members().filter(|copy| self.is_live(copy)).count();
            if live < table.options.copies() as usize
                && is_earlier(copy)
                && set.members().any(|member| is_earlier(member.copy))
                && set.replica(node).is_none()
                && table.removed_from(id.shard).all(|other| other != node)
            {
                let copy = ReplicaRecord::new(node, Incarnation::default(), copy);
                found.entry(id.table).or_default().push((id.shard, copy));
            }
        }
        for (id, copies) in found {
            self.reshape(id, |table| {
                for (shard, copy) in &copies {
                    table.note_removed(*shard, copy);
                }
            });
        }
    }

    /// Marks a node dead after its lease has expired. The shards whose primary it is get new
    /// epochs, so that what it serves later cannot be mistaken for what it served before, and those
    /// with other copies wait for a promotion. Its copies stay in their sets.
    pub(super) fn node_died(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(node, incarnation)?;
        self.set_dead(node, true);
        Ok(self.done())
    }

    /// Marks a node alive again: the process that was declared dead is back and has not been
    /// replaced.
    pub(super) fn node_returned(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<Outcome, Refusal> {
        if self.check_incarnation(node, incarnation)?.has_stopped {
            let why = "the node's process has said that it stops";
            return Err(Refusal::unavailable(why));
        }
        self.set_dead(node, false);
        for table in Vec::from_iter(self.tables().map(|table| table.id)) {
            self.release_removed(table);
        }
        Ok(self.done())
    }

    /// Marks a node dead at its own request. It has already ended its lease and its readers'
    /// leases, so other copies are promoted without waiting (I-3).
    pub(super) fn node_stopped(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<Outcome, Refusal> {
        self.node_died(node, incarnation)?;
        self.nodes[node].has_stopped = true;
        Ok(self.done())
    }

    fn set_dead(&mut self, node: NodeId, dead: bool) {
        if self.is_dead(node) == dead {
            return;
        }
        self.nodes[node].entry.dead = dead;
        self.advance();
        self.note(Change::Node(node));
        let is_affected =
            |table: &TableRecord| (dead || table.is_replicated()) && table.is_on(node);
        for table in self.tables.filter_mut(is_affected) {
            table.set_node_dead(node, dead);
        }
    }

    pub(super) fn take_generations(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        count: u32,
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(node, incarnation)?;
        if !(1..=GENERATIONS_BLOCK_MAX).contains(&count) {
            let what = "region generations at once";
            let limit = GENERATIONS_BLOCK_MAX.into();
            return Err(Refusal::too_large(what, count.into(), limit));
        }
        self.advance();
        Ok(Outcome::Generations(self.given.take_generations(count)))
    }
}

impl TableRecord {
    /// Moves a node's replicas of this table to its new incarnation. Copies that the new process
    /// does not hold are marked gone, never served as if empty. Other nodes' copies are unchanged.
    /// Where the old process was the primary, a new epoch fences its unfinished work (I-3). Returns
    /// whether the node holds its part of the previous version.
    fn rejoin(&mut self, node: NodeId, incarnation: Incarnation, held: &HeldByShard) -> bool {
        let table = self.id;
        let current = self.generation;
        let previous = self.previous;
        let takes_pushes = self.takes_pushes();
        let is_replicated = self.is_replicated();
        let rules = RowRules {
            may_return: self.spec.durability == Durability::Disk,
            is_touched: is_replicated && takes_pushes,
            is_cache: self.is_cache(),
        };
        let mut previous_held = true;
        let ids = (0..).map(ShardIndex).map(|shard| ShardId { table, shard });
        for (id, shard) in ids.zip(&mut self.shards) {
            let led = shard.is_led_by(node);
            let next = Epoch(shard.epoch.0 + 1);
            let Some(replica) = shard.replica_mut(node) else {
                continue;
            };
            let held = held.get(&id).map_or(&[][..], Vec::as_slice);
            let vacancy = Vacancy {
                leased_to: Some((node, replica.incarnation)),
            };
            replica.incarnation = incarnation;
            replica.failed = None;
            if is_replicated {
                replica.loads_missed = self.allocated;
            }
            if replica.stand_in {
                replica.contents.clear();
                continue;
            }
            if current == MUTABLE {
                let kept = replica.keep_rows(held, CopyId(next.0), rules);
                if led {
                    shard.end_primary(takes_pushes, vacancy);
                }
                if !kept {
                    shard.epoch = next;
                }
                continue;
            }
            let holds = |generation: TableGeneration, digest| {
                held.contains(&Held::Sealed { generation, digest })
            };
            replica.contents.retain(|generation, contents| {
                contents.region = None;
                *generation == current || *generation == previous
            });
            let digest = |generation| replica.contents.get(&generation).map(|c| c.digest);
            replica.gone = !digest(current).is_some_and(|d| holds(current, d));
            previous_held &= digest(previous).is_some_and(|d| holds(previous, d));
            if led {
                shard.end_primary(takes_pushes, vacancy);
            }
        }
        self.count();
        previous_held
    }

    /// While a table is being created or reset, returns the shards whose copy on `node` was never
    /// reported. They cannot have committed a push: that copy has not served, and no copy is
    /// removed during creation. Other shards may have, as older clients push before a reset ends.
    fn unused_sets(&self, node: NodeId) -> Vec<usize> {
        let is_unmade = |copy: &ReplicaRecord| !copy.gone && !copy.contents.contains_key(&MUTABLE);
        let is_unused = |set: &ShardRecord| set.replica(node).is_some_and(is_unmade);
        let all = (0..self.shards.len()).filter(|_| self.state() == TableState::Creating);
        all.filter(|index| is_unused(&self.shards[*index]))
            .collect()
    }

    /// Restarts each of the `unused` replica sets with empty copies if it has lost a copy.
    fn begin_short_sets(&mut self, unused: &[usize]) {
        for index in unused {
            let set = &mut self.shards[*index];
            if set.members().any(|copy| copy.gone) {
                set.begin();
            }
        }
        self.count();
    }

    /// Ends the primaries of a node that has died, or notes the loads that a returned one missed.
    fn set_node_dead(&mut self, node: NodeId, dead: bool) {
        let takes_pushes = self.takes_pushes();
        for shard in &mut self.shards {
            if dead && shard.is_led_by(node) {
                // Keep an existing vacancy: the lease of the node's previous process may still
                // run (I-3).
                shard.end_primary(takes_pushes, shard.vacancy.unwrap_or_default());
            } else if !dead && let Some(copy) = shard.replica_mut(node) {
                copy.loads_missed = self.allocated;
            }
        }
        self.count();
    }
}

/// How a table's mutable copies are judged when their node restarts.
#[derive(Clone, Copy)]
struct RowRules {
    /// Whether a lost copy keeps its id and may return, so that a start in the wrong directory
    /// loses no rows. True for copies on disk. It is safe because no push commits without them.
    may_return: bool,
    /// Whether a missing copy must be assumed to have had rows. True for replicated tables, whose
    /// copies receive pushes without reporting it. An empty copy must not count as complete (I-1).
    is_touched: bool,
    /// Set for a cache, whose shards are empty instead of gone.
    is_cache: bool,
}

impl ReplicaRecord {
    /// Updates a mutable copy after its node restarts, and returns whether the node still holds the
    /// rows. If not, the copy is marked gone unless it was empty or is a cache's. It gets the id
    /// `next` unless it is gone and may return. A copy that was never reported was empty, because a
    /// node serves only after reporting.
    fn keep_rows(&mut self, held: &[Held], next: CopyId, rules: RowRules) -> bool {
        let began = Epoch(self.copy.0);
        let kept = held.contains(&Held::Rows { began });
        if !kept {
            let had_rows = self.contents.contains_key(&MUTABLE);
            // A node that calls a shard untouched after it reported pushes has an older directory.
            let untouched = held.contains(&Held::Untouched) && self.position.index.0 == 0;
            self.gone |= rules.is_touched || had_rows && !untouched && !rules.is_cache;
            if !(self.gone && rules.may_return) {
                self.copy = next;
                self.position = LogPosition::default();
            }
        } else if self.gone && rules.may_return {
            self.restore();
        }
        self.contents.retain(|generation, contents| {
            contents.region = None;
            kept && *generation == MUTABLE
        });
        kept
    }
}

/// The id of the newest mutable copy among what a node holds of a shard.
pub(super) fn mutable_copy<'a>(held: impl IntoIterator<Item = &'a Held>) -> Option<CopyId> {
    let id = |held: &Held| match held {
        Held::Rows { began } => Some(CopyId(began.0)),
        _ => None,
    };
    held.into_iter().filter_map(id).max()
}

fn by_shard(held: Vec<HeldShard>) -> HeldByShard {
    let mut map = HeldByShard::new();
    for HeldShard { shard, held } in held {
        map.entry(shard).or_default().push(held);
    }
    map
}

fn check_registration(node: &NodeRegistration) -> Result<(), Refusal> {
    validate_name("node", &node.name)?;
    check_text("address", &node.address)?;
    check_text("domain", &node.domain)?;
    if node.address.is_empty() {
        return Err(Refusal::schema("address", "it is empty"));
    }
    check_pools(&node.pools)?;
    check_media(&node.media)
}

fn check_media(media: &[Medium]) -> Result<(), Refusal> {
    // The last one is the node's disk.
    check_limit("media of one node", media.len(), 0, POOLS_MAX + 1)?;
    for medium in media {
        check_limit("paths to one pool", medium.paths.len(), 0, PATHS_MAX)?;
        let mut locators = medium.paths.iter().map(|path| &path.locator);
        locators.try_for_each(|locator| check_text("path", locator))?;
    }
    Ok(())
}

/// Checks a node's description of its memory against the limits.
///
/// # Errors
/// [`Refusal::Limit`], [`Refusal::Schema`].
pub(crate) fn check_pools(pools: &[PoolReport]) -> Result<(), Refusal> {
    check_limit("pools of one node", pools.len(), 0, POOLS_MAX)?;
    pools.iter().try_for_each(|p| check_text("pool", &p.spec))
}

fn check_text(field: &str, text: &str) -> Result<(), Refusal> {
    if text.len() <= TEXT_BYTES_MAX {
        return Ok(());
    }
    let why = format!("{} B are over the limit of {TEXT_BYTES_MAX} B", text.len());
    Err(Refusal::schema(field, why))
}

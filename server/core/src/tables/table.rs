//! One table as requests find it: an immutable view, replaced as a whole when the catalogue's map
//! changes. It says which rows a request reads, and refuses those that it cannot serve.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use mneme_memory::SealedShard;
use mneme_memory::sealed::disk::BadBlock;
use mneme_proto::control::{ShardReport, ShardStatus};
use mneme_proto::ids::{
    Epoch, Generation, Incarnation, RegionId, Revision, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::map::{LOADING_REMEDY, TableState};
use mneme_proto::readable::bytes;
use mneme_proto::refusal::{OUT_OF_SERVICE, POOL_BYTES, Refusal};
use mneme_proto::refusal_code::BLOCK_NOT_REPLACED;
use mneme_proto::retention::RetentionReport;
use mneme_proto::schema::TableSpec;

use super::access::Grants;
use super::mutable_shard::MutableShard;
use super::row_limit::Allowance;
use crate::clock::now_ms;
use crate::limits::WITHDRAWN_AFTER_MS;
use crate::log::LogError;
use crate::replica::{Member, not_serving};
use crate::shard::rules::TableRules;

/// What this node knows and holds of one shard.
#[derive(Debug, Clone, Default)]
pub struct LocalShard {
    /// The shard's epoch in the newest map that the node has seen.
    pub epoch: Epoch,
    /// Whether a lease renewal has raised `epoch` ahead of the map. The node may have been dead and
    /// missed a change of options or grants, so it fetches the map before it serves the shard.
    pub is_ahead_of_map: bool,
    /// The epoch in which the shard's mutable rows were created.
    pub began: Epoch,
    /// Whether a replica of it belongs here.
    pub mine: bool,
    /// Whether its rows are lost.
    pub lost: bool,
    /// The shard's mutable rows.
    pub mutable: Option<Arc<MutableShard>>,
    /// Why rows that are on this node's disk are not served.
    pub outage: Option<Outage>,
    /// The role of this node's copy of mutable rows.
    pub role: ShardRole,
    /// This node's part in the shard's move, if it has one in this epoch.
    pub moving: Option<Arc<MoveRole>>,
    /// The new copy that a move is filling on this node, once it is created.
    pub joiner: Option<JoinerSlot>,
    /// Whether the move only evens out the primaries, so that it can wait.
    pub is_move_optional: bool,
    /// The id of a removed copy that this node keeps until the replica set is complete.
    pub kept: Option<Epoch>,
    /// Whether that copy has no live one to catch up with.
    pub is_kept_alone: bool,
}

/// The role of a copy in its replica set, as the catalogue has assigned it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardRole {
    /// The primary, with the other copies of the replica set.
    Primary(Vec<Peer>),
    /// A backup, with the name of the primary's node while there is a primary.
    Backup(Option<String>),
}

impl Default for ShardRole {
    fn default() -> Self {
        Self::Primary(Vec::new())
    }
}

/// Holds the shard of a *joiner*, a new copy that a move fills, once that shard is created.
pub type JoinerSlot = Arc<OnceLock<Arc<MutableShard>>>;

/// A node's part in a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveRole {
    /// The node has a copy in the replica set.
    Member {
        /// The node that gets a new copy.
        joiner: Option<Peer>,
        /// Whether another copy becomes the primary.
        hands_over: bool,
    },
    /// The node receives a new copy.
    Joiner {
        /// The live copies, in order of preference as sources of a sealed shard.
        sources: Vec<Peer>,
    },
}

/// Another copy, and how its node is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The backup's state in the catalogue.
    pub member: Member,
    /// The node's running process.
    pub incarnation: Incarnation,
    /// The node's name, as in its certificate.
    pub name: String,
    /// The node's `host:port`.
    pub address: String,
}

impl LocalShard {
    /// Whether this node has the shard's primary copy.
    #[must_use]
    pub const fn is_primary(&self) -> bool {
        self.mine && matches!(self.role, ShardRole::Primary(_))
    }

    /// Whether the node has yet to make the mutable copy that the map lists here.
    pub(crate) const fn is_being_made(&self) -> bool {
        self.is_ahead_of_map && self.mutable.is_none() && self.outage.is_none()
    }

    /// Whether a move is copying the shard to this node.
    #[must_use]
    pub fn joins(&self) -> bool {
        matches!(self.moving.as_deref(), Some(MoveRole::Joiner { .. }))
    }

    /// The node that receives a new copy of the shard, and may fetch it from this node.
    #[must_use]
    pub fn joining_peer(&self) -> Option<&Peer> {
        match self.moving.as_deref()? {
            MoveRole::Member { joiner, .. } => joiner.as_ref(),
            MoveRole::Joiner { .. } => None,
        }
    }
}

/// Why a shard that belongs on this node is not in memory.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Outage {
    /// The node has just started.
    #[error("being recovered from disk: try again later")]
    Recovering,
    /// It could not be loaded or recovered. Its files are kept.
    #[error("{OUT_OF_SERVICE}: {0}: {remedy}", remedy = .0.remedy())]
    Failed(Arc<LogError>),
}

impl Outage {
    /// The reason and the remedies, for a shard of this table.
    pub fn explain(&self, table: &str, is_sealed: bool) -> String {
        let Self::Failed(error) = self else {
            return self.to_string();
        };
        let restore = "restore the node's newest files and start it again";
        match &**error {
            // Replace the refusal's own message, which advises dropping tables.
            LogError::Memory(Refusal::Limit {
                what,
                asked,
                used,
                limit,
            }) if what == POOL_BYTES => format!(
                "{OUT_OF_SERVICE}: it needs {} of memory, and {} of {} are free: {}",
                bytes(*asked),
                bytes(limit.saturating_sub(*used)),
                bytes(*limit),
                error.remedy()
            ),
            _ if !error.is_damage() => self.to_string(),
            _ if is_sealed => {
                format!("{OUT_OF_SERVICE}: {error}: {restore}, or import the table again")
            }
            _ => format!(
                "{OUT_OF_SERVICE}: {error}: {restore}, or keep what can be read with `mneme table \
                 recover {table}`, or reset the table"
            ),
        }
    }
}

/// The shards of one sealed generation on this node, by shard index.
pub type SealedSet = BTreeMap<ShardIndex, Arc<SealedShard>>;

/// A table.
#[derive(Debug, Clone)]
pub struct Table {
    /// The table's id.
    pub id: TableId,
    /// The table's specification.
    pub spec: Arc<TableSpec>,
    /// The table's row sizes, update rule and placement of keys.
    pub rules: Arc<TableRules>,
    /// The clients' access levels.
    pub grants: Arc<Grants>,
    /// This node's share of the row limit. All snapshots of the table share it.
    pub allowance: Arc<Allowance>,
    /// The number (*generation*) of the published version; 0 while mutable.
    pub generation: TableGeneration,
    /// Whether it has no rows until a generation is published.
    pub loading: bool,
    /// The previous version, which is kept for a rollback.
    pub previous: TableGeneration,
    /// Whether some shard has lost all its copies.
    pub is_lost: bool,
    /// Whether its shards may have several copies.
    pub is_replicated: bool,
    /// Whether some shard has fewer live copies than it should.
    pub lacks_copies: bool,
    /// The copies that each shard should have.
    pub copies: u32,
    /// The revision of the map.
    pub revision: Revision,
    /// When this node first heard that `generation` is published.
    pub published_ms: u64,
    /// When this node last heard that a restore or an import has completed the table, or 0.
    pub completed_ms: u64,
    /// When the node's lease was last renewed before it expired; `u64::MAX` if it has not expired
    /// since this map was fetched.
    pub lapsed_ms: Arc<AtomicU64>,
    /// Whether this node has a part in a move of any shard.
    pub is_moving: bool,
    /// Shards whose region generation is lower than this must move to new regions.
    pub regions_from: Generation,
    /// The number of copies that a shard needs to take pushes.
    pub min_copies: u32,
    /// This node's state of each shard, by shard index.
    pub places: Vec<LocalShard>,
    /// Sealed generations that may be read: the published one and the one before.
    pub sealed: BTreeMap<TableGeneration, Arc<SealedSet>>,
}

/// Where a pull's rows come from.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// A mutable shard.
    Mutable(&'a MutableShard),
    /// A shard of a sealed generation.
    Sealed(&'a SealedShard),
}

impl Table {
    /// Whether the table is sealed.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.generation.0 != 0
    }

    /// Whether its rows can be changed: it is neither sealed nor waiting for its first generation.
    #[must_use]
    pub fn is_mutable(&self) -> bool {
        !self.is_sealed() && !self.loading
    }

    /// Whether the rows of a sealed version belong on disk, and not in memory.
    pub fn keeps_on_disk(&self, generation: TableGeneration) -> bool {
        self.rules.on_disk || self.rules.previous_on_disk && generation == self.previous
    }

    /// Whether the node knows this generation. If not, the request may come from a newer map than
    /// the node's.
    #[must_use]
    pub fn knows_generation(&self, asked: TableGeneration) -> bool {
        asked == self.generation || self.sealed.contains_key(&asked)
    }

    /// Whether a request for `shard` at `epoch` can be answered without waiting. False if the node
    /// may need a newer map for it, or if the shard is still being recovered.
    #[must_use]
    pub fn knows_epoch(&self, shard: u32, epoch: u64) -> bool {
        self.places.get(shard as usize).is_none_or(|p| {
            let is_recovering = matches!(p.outage, Some(Outage::Recovering));
            let is_known = epoch < p.epoch.0 || p.mine && epoch == p.epoch.0;
            is_known && !p.is_ahead_of_map && !is_recovering
        })
    }

    /// Like [`Table::knows_epoch`], for a primary's message. A joiner takes that too, and a copy
    /// that is being recovered refuses it at once.
    #[must_use]
    pub fn knows_set(&self, shard: u32, epoch: Epoch) -> bool {
        let local = self.places.get(shard as usize);
        let answers = |p: &LocalShard| p.joins() || matches!(p.outage, Some(Outage::Recovering));
        local.is_some_and(|p| answers(p) && p.epoch == epoch) || self.knows_epoch(shard, epoch.0)
    }

    /// The rows that a pull of `shard` reads: those of the generation that it names (I-8), or of
    /// the mutable shard at the epoch that it names (I-3).
    ///
    /// # Errors
    /// [`Refusal::GenerationGone`], [`Refusal::NotServed`], [`Refusal::WrongEpoch`],
    /// [`Refusal::TableLost`]; [`Refusal::TableState`] while nothing is published.
    #[inline(always)]
    pub fn source(
        &self,
        asked: TableGeneration,
        shard: u32,
        epoch: Epoch,
    ) -> Result<Source<'_>, Refusal> {
        if asked.0 == 0 && !self.is_sealed() {
            self.check_mutable()?;
            return self.mutable(shard, epoch).map(Source::Mutable);
        }
        let current = self.generation;
        let set = self.sealed.get(&asked);
        if asked.0 == 0 || !self.is_sealed() || (set.is_none() && asked != current) {
            return Err(Refusal::GenerationGone { asked, current });
        }
        // Sealed rows stay right after their copy has left the replica set.
        if let Some(sealed) = set.and_then(|set| set.get(&ShardIndex(shard))) {
            return Ok(Source::Sealed(sealed));
        }
        Err(match self.local_shard(shard)? {
            local if local.outage.is_some() && asked == current => self.unavailable(shard, local),
            local if local.lost && (!self.is_replicated || self.is_lost) => self.lost(),
            _ => Refusal::NotServed {
                shard: ShardIndex(shard),
            },
        })
    }

    /// Refuses the previous version once its readers have had time to get the new map.
    pub(crate) fn check_not_withdrawn(&self, asked: TableGeneration) -> Result<(), Refusal> {
        let current = self.generation;
        if asked == self.previous
            && asked.0 != 0
            && now_ms() >= self.published_ms + WITHDRAWN_AFTER_MS
        {
            Err(Refusal::GenerationGone { asked, current })
        } else {
            Ok(())
        }
    }

    /// The regions that clients must no longer read in place or by RDMA.
    pub fn withdrawn_regions(&self) -> Vec<RegionId> {
        let is_withdrawn = self.check_not_withdrawn(self.previous).is_err();
        let set = self.sealed.get(&self.previous).filter(|_| is_withdrawn);
        let shards = set.into_iter().flat_map(|set| set.values());
        shards.map(|shard| shard.header().region).collect()
    }

    /// The epoch of a shard in the newest map that the node has seen.
    pub fn epoch_of(&self, shard: ShardIndex) -> Epoch {
        let local = self.places.get(shard.0 as usize);
        local.map(|local| local.epoch).unwrap_or_default()
    }

    /// The report to the catalogue on this node's copy of a shard of `generation`.
    pub fn report(
        &self,
        shard: ShardIndex,
        generation: TableGeneration,
        status: ShardStatus,
    ) -> ShardReport {
        ShardReport {
            shard: self.rules.shard_id(shard.0),
            epoch: self.epoch_of(shard),
            generation,
            status,
        }
    }

    /// The shards whose replica sets list this node.
    pub fn own_shards(&self) -> impl Iterator<Item = (ShardIndex, &LocalShard)> {
        let all = (0..).map(ShardIndex).zip(&self.places);
        all.filter(|(_, local)| local.mine)
    }

    /// Whether the table has this shard, and its replica set lists this node.
    pub fn owns(&self, shard: ShardIndex) -> bool {
        self.local_shard(shard.0).is_ok()
    }

    /// [`Table::source`] for a request that names no epoch.
    pub(crate) fn current_source(
        &self,
        asked: TableGeneration,
        shard: ShardIndex,
    ) -> Result<Source<'_>, Refusal> {
        self.source(asked, shard.0, self.epoch_of(shard))
    }

    /// The mutable shard of a request, if this node serves it as primary (I-3).
    ///
    /// # Errors
    /// As [`Table::source`].
    #[inline(always)]
    pub fn mutable(&self, shard: u32, asked: Epoch) -> Result<&MutableShard, Refusal> {
        Ok(self.shared_mutable(shard, asked)?)
    }

    #[inline(always)]
    pub(crate) fn shared_mutable(
        &self,
        shard: u32,
        asked: Epoch,
    ) -> Result<&Arc<MutableShard>, Refusal> {
        let local = self.local_shard(shard)?;
        let index = ShardIndex(shard);
        // Another copy may take over from a lost one, and the client then finds it in the map.
        if local.lost && (!self.is_replicated || self.is_lost) {
            return Err(self.lost());
        }
        if asked != local.epoch {
            return Err(Refusal::WrongEpoch {
                shard: index,
                asked,
                current: local.epoch,
            });
        }
        match &local.mutable {
            _ if !local.is_primary() => Err(not_serving(&self.rules.name, index)),
            Some(mutable) if mutable.is_serving() => Ok(mutable),
            Some(_) => Err(not_serving(&self.rules.name, index)),
            None => Err(self.unavailable(shard, local)),
        }
    }

    /// Whether the node can answer a request for `shard` that names no epoch. If not, a newer map
    /// may have made it the primary.
    #[must_use]
    pub fn knows_role(&self, shard: u32) -> bool {
        let is_primary = |local: &LocalShard| local.is_primary() && !local.is_ahead_of_map;
        let local = self.places.get(shard as usize);
        let may_change = self.is_replicated || local.is_some_and(|local| !local.mine);
        !(may_change && self.is_mutable()) || local.is_none_or(is_primary)
    }

    #[cold]
    fn unavailable(&self, shard: u32, local: &LocalShard) -> Refusal {
        let name = &self.spec.full_name();
        let why = match &local.outage {
            Some(outage) => self.outage_line(shard, outage),
            None => format!("shard {shard} of '{name}' is being made"),
        };
        Refusal::unavailable(why)
    }

    /// The refusal of a read that hit a bad block. Clients retry while the block is repaired.
    pub fn bad_block(&self, shard: u32, bad: &BadBlock) -> Refusal {
        let name = &self.spec.full_name();
        let why = if bad.is_lasting {
            format!(
                "some rows of shard {shard} of '{name}' are {OUT_OF_SERVICE}: {bad}, and \
                 {BLOCK_NOT_REPLACED}: put the node's file back, or import the table again; \
                 `mneme export {name} FILE --partial` saves the other rows"
            )
        } else {
            format!("shard {shard} of '{name}': {bad}, and is being mended")
        };
        Refusal::unavailable(why)
    }

    /// Says why a shard is not served, and how to restore it.
    pub fn outage_line(&self, shard: u32, outage: &Outage) -> String {
        let name = &self.spec.full_name();
        let state = outage.explain(name, self.is_sealed());
        format!("shard {shard} of '{name}' is {state}")
    }

    /// Refuses an operation on all rows while some shards are on disk but not in memory.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`].
    pub fn check_in_service(&self) -> Result<(), Refusal> {
        let out = (0..).zip(&self.places).find(|(_, p)| p.outage.is_some());
        out.map_or(Ok(()), |(shard, local)| Err(self.unavailable(shard, local)))
    }

    /// Refuses pushes to a table that is sealed, or waits for its first generation.
    ///
    /// # Errors
    /// [`Refusal::TableState`].
    #[inline]
    pub fn check_mutable(&self) -> Result<(), Refusal> {
        let (state, remedy) = if self.is_sealed() {
            let remedy = "its rows never change; import a new version of them";
            (TableState::Sealed, remedy)
        } else if self.loading {
            (TableState::Loading, LOADING_REMEDY)
        } else {
            return Ok(());
        };
        Err(Refusal::table_state(&self.spec.name, state.word(), remedy))
    }

    /// Refuses to serve a table whose restore has not ended.
    ///
    /// # Errors
    /// [`Refusal::TableState`].
    #[inline]
    pub fn check_restored(&self) -> Result<(), Refusal> {
        if self.rules.is_restoring {
            Err(Refusal::half_restored(&self.spec))
        } else {
            Ok(())
        }
    }

    /// The refusal for a table whose rows were lost with an earlier process of the node.
    #[must_use]
    #[cold]
    pub fn lost(&self) -> Refusal {
        Refusal::TableLost {
            table: self.spec.name.clone(),
        }
    }

    /// Counts this node's copies that await repair: those that are lost, out of service or removed
    /// from their replica sets. Returns 0 for an unreplicated or lost table, which has no repair.
    #[must_use]
    pub fn awaited_copies(&self) -> usize {
        let is_awaited = |local: &&LocalShard| {
            if local.mine {
                local.lost || local.outage.is_some() || local.is_being_made()
            } else {
                local.kept.is_some()
            }
        };
        if self.is_replicated && !self.is_lost {
            self.places.iter().filter(is_awaited).count()
        } else {
            0
        }
    }

    /// Rows that this node serves. Those of mutable backups are not counted.
    #[must_use]
    pub fn rows(&self) -> u64 {
        match self.sealed.get(&self.generation) {
            Some(set) => set.values().map(|s| s.rows()).sum(),
            None => self.primaries().map(|(_, m)| m.reader.rows()).sum(),
        }
    }

    /// Bytes held on this node, all generations together.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let sealed = self.sealed.values().flat_map(|set| set.values());
        let mutable = self.shards().map(|(_, m)| m.core().rows().bytes());
        sealed.map(|s| s.bytes()).sum::<u64>() + mutable.sum::<u64>()
    }

    /// What the primaries on this node have admitted and removed.
    #[must_use]
    pub fn retention_report(&self) -> RetentionReport {
        self.primaries()
            .map(|(_, shard)| shard.core().retention_report())
            .sum()
    }

    /// Mutable shards whose primary is here.
    pub fn primaries(&self) -> impl Iterator<Item = (ShardIndex, &Arc<MutableShard>)> {
        self.shards()
            .filter(|(index, _)| self.places[index.0 as usize].is_primary())
    }

    /// Mutable shards that are here, backups included.
    pub fn shards(&self) -> impl Iterator<Item = (ShardIndex, &Arc<MutableShard>)> {
        let held = self.places.iter().enumerate();
        held.filter_map(|(i, p)| p.mutable.as_ref().map(|m| (ShardIndex(i as u32), m)))
    }

    /// This node's mutable copy of a shard, in any role.
    pub(crate) fn mutable_copy(&self, shard: u32) -> Option<&MutableShard> {
        self.places.get(shard as usize)?.mutable.as_deref()
    }

    fn local_shard(&self, shard: u32) -> Result<&LocalShard, Refusal> {
        match self.places.get(shard as usize) {
            Some(local) if local.mine => Ok(local),
            _ => Err(Refusal::NotServed {
                shard: ShardIndex(shard),
            }),
        }
    }
}

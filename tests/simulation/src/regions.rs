//! What one node process holds: regions, their memory, and the leases of clients that read them
//! directly. It mirrors `mneme_server::sharing` and uses the same [`ClientLeases`], without a clock
//! or I/O.

use std::collections::BTreeMap;

use mneme_proto::ids::{Epoch, RegionId, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_server::sharing::client_leases::{ClientLeases, Renewal, SessionNumber};
use tokio::time::Instant;

use crate::memory::{Mapping, Memory};
use crate::pushes::Log;

/// The generation of mutable rows.
pub const MUTABLE: TableGeneration = TableGeneration(0);

/// The rows of a shard in one of the table's generations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rows {
    /// The shard.
    pub shard: ShardId,
    /// [`MUTABLE`], or the sealed generation.
    pub generation: TableGeneration,
}

impl Rows {
    /// A shard's mutable rows.
    #[must_use]
    pub const fn mutable(shard: ShardId) -> Self {
        Self {
            shard,
            generation: MUTABLE,
        }
    }
}

/// A region that the node holds.
#[derive(Debug, Clone)]
pub struct Region {
    /// The region's id, which is also its generation. Ids are never reused.
    pub id: RegionId,
    /// The epoch in which its shard is served.
    pub epoch: Epoch,
    /// The epoch in which its rows began.
    pub began: Epoch,
    /// The epoch in which the region was last reported to the catalogue.
    pub reported: Option<Epoch>,
    /// Since when the region has been served in this epoch. `None` until the catalogue knows of it.
    pub served: Option<Instant>,
    mapping: Mapping,
    announced: bool,
}

impl Region {
    /// Moves the region to `epoch`, keeping its rows.
    pub fn enter(&mut self, epoch: Epoch) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.served = self.served.map(|_| Instant::now());
        }
    }
}

/// The time on a node's clock, and what is left of its own lease.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Now, in ms.
    pub now_ms: u64,
    /// The remaining time of the node's lease, in ms. Mutable rows are served only while it is
    /// positive (I-3).
    pub own_ms: u64,
}

/// A region handed to a reader.
#[derive(Debug, Clone)]
pub struct Attached {
    /// The number of the node's latest list of recalled regions at the time of attaching.
    pub drained: u64,
    /// The region's id.
    pub region: RegionId,
    /// The mapping of the region's memory.
    pub mapping: Mapping,
}

/// Regions that are served, and those that still may be read.
#[derive(Debug, Default)]
pub struct Regions {
    leases: ClientLeases,
    memory: Memory,
    held: BTreeMap<Rows, Region>,
    /// The logs of the mutable shards.
    logs: BTreeMap<ShardId, Log>,
}

impl Regions {
    /// Puts rows into a region of their own.
    pub fn add(&mut self, rows: Rows, id: RegionId, (epoch, began): (Epoch, Epoch)) {
        let region = Region {
            id,
            epoch,
            began,
            reported: None,
            served: None,
            mapping: self.memory.take(id),
            announced: false,
        };
        self.held.insert(rows, region);
    }

    /// The region of some rows.
    #[must_use]
    pub fn get(&self, rows: Rows) -> Option<&Region> {
        self.held.get(&rows)
    }

    /// The region of some rows.
    pub fn get_mut(&mut self, rows: Rows) -> Option<&mut Region> {
        self.held.get_mut(&rows)
    }

    /// Gives a shard's mutable rows an empty log.
    pub fn begin_log(&mut self, log: Log) {
        self.logs.insert(log.shard(), log);
    }

    /// The log of a shard's mutable rows.
    pub fn log(&mut self, shard: ShardId) -> Option<&mut Log> {
        self.logs.get_mut(&shard)
    }

    /// The logs of all mutable rows.
    pub fn logs(&mut self) -> impl Iterator<Item = &mut Log> {
        self.logs.values_mut()
    }

    /// All of a table's shards and generations that the node holds.
    pub fn of(&self, table: TableId) -> impl Iterator<Item = Rows> {
        let shard = ShardIndex(0);
        let first = Rows::mutable(ShardId { table, shard });
        let from = self.held.range(first..).map(|(rows, _)| *rows);
        from.take_while(move |rows| rows.shard.table == table)
    }

    /// The tables of which anything is held.
    #[must_use]
    pub fn tables(&self) -> Vec<TableId> {
        let mut tables: Vec<_> = self.held.keys().map(|rows| rows.shard.table).collect();
        tables.dedup();
        tables
    }

    /// Stops serving `rows`. Their memory is released once no client can be reading it (I-6).
    /// `at_once` plants the bug of releasing it immediately.
    pub fn retire(&mut self, rows: Rows, now_ms: u64, at_once: bool) {
        let Some(Region { id, .. }) = self.held.remove(&rows) else {
            return;
        };
        if rows.generation == MUTABLE {
            self.logs.remove(&rows.shard);
        }
        self.memory.close(id);
        if self.leases.drain(rows.shard.table, id, now_ms) || at_once {
            self.memory.release(id);
        }
    }

    /// Releases what nobody can be reading any more.
    pub fn release(&mut self, now_ms: u64) {
        for region in self.leases.released(now_ms) {
            self.memory.release(region);
        }
    }

    /// The mutable shards that have started to be served since the last call.
    pub fn newly_served(&mut self) -> Vec<(ShardId, RegionId)> {
        let mutable = |(rows, region): &(&Rows, &mut Region)| {
            rows.generation == MUTABLE && region.served.is_some() && !region.announced
        };
        let new = self.held.iter_mut().filter(mutable);
        new.map(|(rows, region)| {
            region.announced = true;
            (rows.shard, region.id)
        })
        .collect()
    }

    /// The region that serves `rows` to a client whose map has this `epoch`.
    #[must_use]
    pub fn source(&self, rows: Rows, epoch: Epoch, moment: Moment) -> Option<&Region> {
        let region = self.held.get(&rows).filter(|r| r.served.is_some())?;
        let mutable = moment.own_ms > 0 && region.epoch == epoch;
        (rows.generation != MUTABLE || mutable).then_some(region)
    }

    /// Lets a session directly read the region that [`Regions::source`] returns.
    pub fn attach(
        &mut self,
        session: SessionNumber,
        rows: Rows,
        epoch: Epoch,
        moment: Moment,
    ) -> Option<Attached> {
        let region = self.source(rows, epoch, moment)?;
        let attached = Attached {
            drained: self.leases.drained(),
            region: region.id,
            mapping: region.mapping.clone(),
        };
        let table = rows.shard.table;
        self.leases.attach(session, table, attached.region);
        Some(attached)
    }

    /// Renews a session's lease. Everybody may read every table that is here.
    pub fn renew(&mut self, session: SessionNumber, applied: u64, moment: Moment) -> Renewal {
        let held = &self.held;
        let may_read = |table| held.keys().any(|rows| rows.shard.table == table);
        let Moment { now_ms, own_ms } = moment;
        self.leases
            .renew(session, applied, now_ms, own_ms, may_read)
    }
}

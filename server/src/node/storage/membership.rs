//! Shards whose replica set does not list this node: new copies (*joiners*) whose move has ended,
//! and copies that were removed or have moved away.

use mneme_memory::sealed::disk::checksum_path;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};

use super::copies::{Event, Wanted};
use super::sealed::Versions;
use super::{HeldTable, Storage};
use crate::sharing::Dropped;
use crate::tables::Table;

impl Storage {
    /// Adds the copies of ended moves to the table's shards, and drops whatever the map does not
    /// want here. A removed copy that the map wants kept is closed, and waits to be saved.
    pub(crate) fn follow_membership(&self, table: &Table, held: &mut HeldTable) {
        self.end_moves(table.id, held, |index, epoch| {
            let local = &table.places[index.0 as usize];
            !local.joins() || local.epoch != epoch
        });
        let places = (0..).map(ShardIndex).zip(&table.places);
        for (index, local) in places.filter(|(_, local)| !local.mine) {
            let kept = local.kept.filter(|_| table.is_mutable());
            let joiner = held.joins.get(&index).map(|join| join.epoch);
            let event = Event::Mapped(Wanted::Unlisted { kept, joiner }, local.epoch);
            self.change(table.id, held, index, event);
            self.drop_foreign_sealed(table, &mut held.versions, index);
        }
    }

    /// Aborts the tasks of the moves that have ended. The map then keeps or drops their copies.
    pub(super) fn end_moves(
        &self,
        table: TableId,
        held: &mut HeldTable,
        has_ended: impl Fn(ShardIndex, Epoch) -> bool,
    ) {
        let joins = std::mem::take(&mut held.joins).into_iter();
        let (ended, running) = joins.partition(|(index, join)| has_ended(*index, join.epoch));
        held.joins = running;
        for (index, join) in ended {
            join.task.abort();
            self.change(table, held, index, Event::MoveEnded(join.epoch));
            for (generation, shard) in join.sealed {
                held.versions.add(generation, index, shard);
            }
        }
    }

    /// Drops all sealed versions of a shard. A joiner's versions are not among them yet.
    fn drop_foreign_sealed(&self, table: &Table, versions: &mut Versions, index: ShardIndex) {
        let mut paths = Vec::new();
        for (generation, set) in &mut versions.sealed {
            if let Some(shard) = set.remove(&index) {
                let digest = shard.digests().combined;
                let directory = &self.directory;
                paths.push(directory.sealed_file(table.id, *generation, index, digest));
                self.sharing.retire(table.id, Dropped::Sealed(shard));
            }
        }
        for set in versions.files.values_mut() {
            paths.extend(set.remove(&index).map(|file| file.path));
        }
        versions.unloaded.retain(|(_, shard), _| *shard != index);
        for path in paths {
            // Only a shard that was on disk has this file.
            let _ = std::fs::remove_file(checksum_path(&path));
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::warn!(
                    path = %path.display(), %error,
                    "cannot delete a moved shard's file"
                );
            }
        }
    }
}

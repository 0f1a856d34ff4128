//! Writes one *lane*, a group of a node's shards, into its `.rows` and `.index` files. Rows arrive
//! in batches (*pieces*): *walked* rows from the scan of a shard, and *saved* rows that were copied
//! before a push changed them. A shard's *base* is that shard in an earlier snapshot.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{LogIndex, ShardIndex};
use mneme_proto::limits::{ID_BYTES_MAX, SNAPSHOT_CHUNK_BYTES};
use mneme_proto::retention::AgeClock;
use mneme_proto::snapshot::{
    FileId, Piece, PieceKind, RowBatch, RowShape, SnapshotId, StoredFile, StoredShard, Written,
};
use mneme_proto::string_ids::IdList;
use zerocopy::IntoBytes;

use crate::Error;
use crate::chunk::{ChunkWriter, Kind};
use crate::index::{Index, Layer, RowHashes, RowsChunk};
use crate::limits::{BASE_BYTES_PER_ROW, CURRENT_ROWS_ONE_IN, EARLIER_FILES_MAX, HASHES_PER_CHUNK};
use crate::place::announcement_of;
use crate::store::Store;

/// The files of a lane that is being written. They are removed if it is dropped unfinished.
///
/// The hashes of written rows go out with each chunk. Only the shard that is being walked is
/// compared with its base, so only that base is in memory. The saved rows of other shards are all
/// written: a push has just changed each of them, so most differ from the base anyway.
#[derive(Debug)]
pub struct LaneWriter<'a> {
    store: &'a Store,
    file: FileId,
    bases: Vec<StoredShard>,
    to: LaneFiles,
    open: BTreeMap<ShardIndex, OpenShard>,
    ended: Vec<StoredShard>,
    needs: BTreeSet<SnapshotId>,
}

#[derive(Debug)]
struct LaneFiles {
    shape: RowShape,
    rows: ChunkWriter,
    indexes: ChunkWriter,
}

/// A shard whose last piece has not arrived yet.
#[derive(Debug, Default)]
struct OpenShard {
    chunks: Vec<RowsChunk>,
    /// The shard's index so far: the hashes of the rows in `chunks`, without layers.
    index: Index,
    /// Rows that differ from the base, with their hashes, until they fill a chunk.
    changed: (RowBatch, Vec<RowHashes>),
    id_bytes: u64,
    base: Option<Base>,
}

/// A shard in the earlier snapshot.
#[derive(Debug)]
struct Base {
    index: Index,
    hashes: Vec<RowHashes>,
    /// A hash table (linear probing) of the reusable rows. A slot holds a position in `hashes` plus
    /// 1, or 0 if empty. It is keyed by the row's hash, since only equal rows are sought.
    slots: Vec<u32>,
    /// For each position, whether the row has turned out to be unchanged.
    is_unchanged: Vec<bool>,
}

impl Base {
    fn read<E: From<Error>>(
        store: &Store,
        shard: &StoredShard,
        shape: RowShape,
        mut between: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        let index = Index::read(store, shard)?;
        let hashes = index.read_hashes_with(store, shard, shape, &mut between)?;
        let mut layers = Vec::new();
        let mut first = 0;
        for layer in &index.layers {
            let rows = layer.current_rows();
            if rows * CURRENT_ROWS_ONE_IN >= layer.written_rows {
                check_end(store, layer)?;
                between()?;
                layers.push(first..first + rows as usize);
            }
            first += rows as usize;
        }
        layers.sort_by_key(|rows| Reverse(rows.len()));
        layers.truncate(EARLIER_FILES_MAX);
        let mut base = Self {
            is_unchanged: vec![false; hashes.len()],
            slots: vec![0; hashes.len() * 3 / 2 + 1],
            index,
            hashes,
        };
        for at in layers.into_iter().flatten() {
            let slot = base.slot_of(base.hashes[at]);
            // A row beyond the positions that a slot can hold is written again.
            base.slots[slot] = u32::try_from(at + 1).unwrap_or(0);
            if (at + 1) % HASHES_PER_CHUNK == 0 {
                between()?;
            }
        }
        Ok(base)
    }

    /// The slot that holds exactly this row, or else the empty one that would.
    fn slot_of(&self, row: RowHashes) -> usize {
        let mut slot = ((u128::from(row.row) * self.slots.len() as u128) >> 64) as usize;
        while let Some(at) = self.slots[slot].checked_sub(1)
            && self.hashes[at as usize] != row
        {
            slot = if slot + 1 < self.slots.len() {
                slot + 1
            } else {
                0
            };
        }
        slot
    }

    /// Returns whether the base has exactly this row, and if so keeps it for the new snapshot.
    fn keeps(&mut self, row: RowHashes) -> bool {
        let same = self.slots[self.slot_of(row)].checked_sub(1);
        same.inspect(|at| self.is_unchanged[*at as usize] = true)
            .is_some()
    }
}

/// Reads a layer's last chunk, so that no snapshot builds on a file that is missing or cut off.
fn check_end(store: &Store, layer: &Layer) -> Result<(), Error> {
    let last = Vec::from_iter(layer.chunks.last().map(|chunk| chunk.at));
    let file = StoredFile::Rows(layer.file);
    crate::read::read_chunks(store, &file, &last, Kind::Rows, |_, _| Ok(()))
}

impl OpenShard {
    fn append(
        &mut self,
        rows: &RowBatch,
        hashes: &[RowHashes],
        to: &mut LaneFiles,
    ) -> Result<(), Error> {
        if !rows.keys.is_empty() {
            let payload = [rows.keys.as_bytes(), &rows.records, &rows.ids];
            self.chunks.push(RowsChunk {
                at: to.rows.append(Kind::Rows, &payload)?,
                rows: rows.keys.len() as u32,
                current: Vec::new(),
            });
        }
        self.index.append_hashes(hashes, to.shape, &mut to.indexes)
    }

    fn append_changed(&mut self, to: &mut LaneFiles) -> Result<(), Error> {
        let (rows, hashes) = std::mem::take(&mut self.changed);
        self.append(&rows, &hashes, to)
    }

    fn add(&mut self, rows: &RowBatch, to: &mut LaneFiles) -> Result<(), Error> {
        self.id_bytes += rows.ids.len() as u64;
        let shape = to.shape;
        let records = rows
            .keys
            .iter()
            .zip(rows.records.chunks_exact(shape.record_bytes()));
        let hashed =
            records.map(|(key, record)| (RowHashes::of_shape(*key, record, shape), record));
        if self.base.is_none() {
            return self.append(rows, &Vec::from_iter(hashed.map(|row| row.0)), to);
        }
        let mut ids = IdList(&rows.ids);
        for (hashes, record) in hashed {
            let id = ids.next();
            if !self.base.as_mut().is_some_and(|base| base.keeps(hashes)) {
                self.changed.0.push(hashes.key, record, &[], id);
                self.changed.1.push(hashes);
                if self.changed.0.is_full() {
                    self.append_changed(to)?;
                }
            }
        }
        Ok(())
    }
}

impl<'a> LaneWriter<'a> {
    /// Begins the files for `rows` rows. `bases` are the lane's shards in an earlier snapshot with
    /// the same shape and shard count, or empty for a full snapshot.
    ///
    /// # Errors
    /// [`Error::Refused`] unless the snapshot is announced in this place; [`Error::Io`].
    pub fn new(
        store: &'a Store,
        file: FileId,
        (shape, rows): (RowShape, u64),
        bases: Vec<StoredShard>,
    ) -> Result<Self, Error> {
        store.announced(file.snapshot)?;
        // At worst each row has a chunk of its own, with a header and an entry in the index.
        let most = |row_bytes: usize| rows * (row_bytes as u64 + 64) + (64 << 10);
        let id_bytes = if shape.has_ids { ID_BYTES_MAX } else { 0 };
        let rows = most(shape.record_bytes() + id_bytes);
        let indexes = most(size_of::<RowHashes>());
        Ok(Self {
            to: LaneFiles {
                shape,
                rows: ChunkWriter::create(store, &StoredFile::Rows(file), rows)?,
                indexes: ChunkWriter::create(store, &StoredFile::Index(file), indexes)?,
            },
            store,
            file,
            bases,
            open: BTreeMap::new(),
            ended: Vec::new(),
            needs: BTreeSet::new(),
        })
    }

    /// The memory that comparing a shard with its base takes, from its first walked piece to its
    /// end; 0 if it has no base.
    #[must_use]
    pub fn base_bytes(&self, shard: ShardIndex) -> u64 {
        let Some(base) = self.bases.iter().find(|base| base.shard == shard) else {
            return 0;
        };
        let changed_bytes = 2 * SNAPSHOT_CHUNK_BYTES as u64;
        let hashes_bytes = base.rows.saturating_mul(BASE_BYTES_PER_ROW);
        hashes_bytes.saturating_add(changed_bytes)
    }

    /// Removes and returns a shard's base. If it was not read yet, the shard is written in full.
    pub fn take_base(&mut self, shard: ShardIndex) -> Option<StoredShard> {
        let at = self.bases.iter().position(|base| base.shard == shard)?;
        Some(self.bases.swap_remove(at))
    }

    /// Loads a shard's base now, instead of when the shard's first walked piece arrives. That may
    /// take long, so `between` is called periodically, and may add saved rows.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Damaged`], or that of `between`.
    pub fn read_base<E: From<Error>>(
        &mut self,
        shard: ShardIndex,
        mut between: impl FnMut(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        if let Some(stored) = self.take_base(shard) {
            let base = Base::read(self.store, &stored, self.to.shape, || between(self))?;
            self.open.entry(shard).or_default().base = Some(base);
        }
        Ok(())
    }

    /// Takes the lane's next piece.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Damaged`] if the base is damaged; [`Error::Refused`] if the pieces
    /// of a shard do not add up to its rows.
    pub fn add(&mut self, piece: &Piece) -> Result<(), Error> {
        let rows = &piece.rows;
        if rows.records.len() != rows.keys.len() * self.to.shape.record_bytes() {
            return Err(Error::Refused("a node sent rows of the wrong size".into()));
        }
        if let PieceKind::End {
            rows,
            log_index,
            clock,
        } = piece.kind
        {
            return self.end(piece.shard, rows, log_index, clock);
        }
        if piece.kind == PieceKind::Walked {
            self.read_base(piece.shard, |_| Ok::<_, Error>(()))?;
        }
        let shard = self.open.entry(piece.shard).or_default();
        shard.add(rows, &mut self.to)
    }

    fn end(
        &mut self,
        shard: ShardIndex,
        rows: u64,
        log_index: LogIndex,
        clock: AgeClock,
    ) -> Result<(), Error> {
        let mut open = self.open.remove(&shard).unwrap_or_default();
        open.append_changed(&mut self.to)?;
        let mut index = open.index;
        let to = &mut self.to.indexes;
        let written_rows = open.chunks.iter().map(|chunk| u64::from(chunk.rows)).sum();
        if written_rows > 0 {
            index.layers.push(Layer {
                file: self.file,
                written_rows,
                chunks: open.chunks,
            });
        }
        if let Some(mut base) = open.base {
            base.index.retain(&base.is_unchanged);
            let mut is_unchanged = base.is_unchanged.iter();
            base.hashes.retain(|_| is_unchanged.next() == Some(&true));
            index.append_hashes(&base.hashes, self.to.shape, to)?;
            let earlier = base.index.layers.iter().map(|layer| layer.file.snapshot);
            self.needs.extend(earlier);
            index.layers.append(&mut base.index.layers);
        }
        let arrived = index.rows();
        if arrived != rows {
            let why = format!("shard {shard} had {rows} rows, but {arrived} arrived");
            return Err(Error::Refused(why));
        }
        self.ended.push(StoredShard {
            shard,
            rows,
            written_rows,
            id_bytes: open.id_bytes,
            log_index,
            clock,
            file: self.file,
            index: index.write(to)?,
        });
        Ok(())
    }

    /// Makes both files durable.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Refused`] if the snapshot was abandoned meanwhile.
    pub fn finish(self) -> Result<Written, Error> {
        let bytes = self.to.rows.finish()? + self.to.indexes.finish()?;
        // Whoever has abandoned the snapshot may have listed its files before these appeared.
        let id = self.file.snapshot;
        if let Err(gone @ Error::Refused(_)) = self.store.announced(id)
            && self.store.check_gone(&announcement_of(id)).is_ok()
        {
            self.store.discard(self.file);
            return Err(gone);
        }
        Ok(Written {
            bytes,
            shards: self.ended,
            needs: self.needs.into_iter().collect(),
        })
    }
}

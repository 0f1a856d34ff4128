//! Writes the pieces of one lane into its `.rows` and `.index` files.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{LogIndex, ShardIndex};
use mneme_proto::retention::AgeClock;
use mneme_proto::snapshot::{
    FileId, Piece, PieceKind, RowBatch, RowShape, SnapshotId, StoredFile, StoredShard, Written,
};
use mneme_proto::string_ids::IdList;
use rustc_hash::FxHashMap;
use zerocopy::IntoBytes;

use crate::Error;
use crate::chunk::{ChunkWriter, Kind};
use crate::index::{Index, Layer, RowHashes, RowsChunk};
use crate::limits::{CURRENT_ROWS_ONE_IN, EARLIER_FILES_MAX};
use crate::store::Store;

/// The files of a lane that is being written. They are removed if it is dropped unfinished.
///
/// Only the shard that is being walked is compared with its base, so that the hashes of only one
/// shard are in memory. The saved rows of other shards are all written: a push has just changed
/// each of them, so most differ from the base anyway.
#[derive(Debug)]
pub struct LaneWriter<'a> {
    store: &'a Store,
    file: FileId,
    shape: RowShape,
    bases: Vec<StoredShard>,
    rows: ChunkWriter,
    indexes: ChunkWriter,
    open: BTreeMap<ShardIndex, OpenShard>,
    ended: Vec<StoredShard>,
    needs: BTreeSet<SnapshotId>,
}

/// A shard whose end has not come yet.
#[derive(Debug, Default)]
struct OpenShard {
    chunks: Vec<RowsChunk>,
    /// The hashes of the rows in `chunks`, and then of those in `changed`.
    hashes: Vec<RowHashes>,
    /// Rows that differ from the base, until they fill a chunk.
    changed: RowBatch,
    id_bytes: u64,
    base: Option<Base>,
}

/// A shard in the earlier snapshot.
#[derive(Debug)]
struct Base {
    index: Index,
    hashes: Vec<RowHashes>,
    /// The position in `hashes` of each key whose stored row may be used again.
    positions: FxHashMap<u64, usize>,
    /// For each position, whether the row has turned out to be unchanged.
    is_unchanged: Vec<bool>,
}

impl Base {
    fn read(store: &Store, shard: &StoredShard, shape: RowShape) -> Result<Self, Error> {
        let index = Index::read(store, shard)?;
        let hashes = index.read_hashes(store, shard, shape)?;
        let (mut layers, mut first) = (Vec::new(), 0);
        for layer in &index.layers {
            let rows = layer.current_rows();
            if rows * CURRENT_ROWS_ONE_IN >= layer.written_rows {
                check_end(store, layer)?;
                layers.push(first..first + rows as usize);
            }
            first += rows as usize;
        }
        layers.sort_by_key(|rows| Reverse(rows.len()));
        layers.truncate(EARLIER_FILES_MAX);
        let mut positions = FxHashMap::default();
        positions.reserve(layers.iter().map(ExactSizeIterator::len).sum());
        positions.extend(layers.into_iter().flatten().map(|at| (hashes[at].key, at)));
        Ok(Self {
            is_unchanged: vec![false; hashes.len()],
            index,
            hashes,
            positions,
        })
    }

    /// Returns whether the base has exactly this row, and if so keeps it for the new snapshot.
    fn keeps(&mut self, row: RowHashes) -> bool {
        let found = self.positions.get(&row.key).copied();
        let same = found.filter(|at| self.hashes[*at] == row);
        same.inspect(|at| self.is_unchanged[*at] = true).is_some()
    }
}

/// Reads a layer's last chunk, so that no snapshot builds on a file that is missing or cut off.
fn check_end(store: &Store, layer: &Layer) -> Result<(), Error> {
    let last = Vec::from_iter(layer.chunks.last().map(|chunk| chunk.at));
    let file = StoredFile::Rows(layer.file);
    crate::read::read_chunks(store, &file, &last, Kind::Rows, |_, _| Ok(()))
}

impl OpenShard {
    fn append(&mut self, rows: &RowBatch, to: &mut ChunkWriter) -> Result<(), Error> {
        if !rows.keys.is_empty() {
            let payload = [rows.keys.as_bytes(), &rows.records, &rows.ids];
            self.chunks.push(RowsChunk {
                at: to.append(Kind::Rows, &payload)?,
                rows: rows.keys.len() as u32,
                current: Vec::new(),
            });
        }
        Ok(())
    }

    fn append_changed(&mut self, to: &mut ChunkWriter) -> Result<(), Error> {
        let changed = std::mem::take(&mut self.changed);
        self.append(&changed, to)
    }

    fn add(&mut self, rows: &RowBatch, shape: RowShape, to: &mut ChunkWriter) -> Result<(), Error> {
        self.id_bytes += rows.ids.len() as u64;
        let records = rows.records.chunks_exact(shape.record_bytes());
        let mut ids = IdList(&rows.ids);
        for (key, record) in rows.keys.iter().zip(records) {
            let (hashes, id) = (RowHashes::of_shape(*key, record, shape), ids.next());
            let Some(base) = &mut self.base else {
                self.hashes.push(hashes);
                continue;
            };
            if !base.keeps(hashes) {
                self.hashes.push(hashes);
                self.changed.push(*key, record, &[], id);
                if self.changed.is_full() {
                    self.append_changed(to)?;
                }
            }
        }
        match self.base {
            None => self.append(rows, to),
            Some(_) => Ok(()),
        }
    }
}

impl<'a> LaneWriter<'a> {
    /// Begins the files. `bases` are the lane's shards in an earlier snapshot with the same shape
    /// and shard count, or empty for a full snapshot.
    ///
    /// # Errors
    /// [`Error::Refused`] unless the snapshot is announced in this place; [`Error::Io`].
    pub fn new(
        store: &'a Store,
        file: FileId,
        shape: RowShape,
        bases: Vec<StoredShard>,
    ) -> Result<Self, Error> {
        store.announced(file.snapshot)?;
        Ok(Self {
            rows: ChunkWriter::create(store, &StoredFile::Rows(file))?,
            indexes: ChunkWriter::create(store, &StoredFile::Index(file))?,
            store,
            file,
            shape,
            bases,
            open: BTreeMap::new(),
            ended: Vec::new(),
            needs: BTreeSet::new(),
        })
    }

    /// Takes the lane's next piece.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Damaged`] if the base is; [`Error::Refused`] if the pieces of a
    /// shard do not add up to its rows.
    pub fn add(&mut self, piece: &Piece) -> Result<(), Error> {
        let rows = &piece.rows;
        if rows.records.len() != rows.keys.len() * self.shape.record_bytes() {
            return Err(Error::Refused("a node sent rows of another size".into()));
        }
        if let PieceKind::End {
            rows,
            log_index,
            clock,
        } = piece.kind
        {
            return self.end(piece.shard, rows, (log_index, clock));
        }
        let shard = self.open.entry(piece.shard).or_default();
        if piece.kind == PieceKind::Walked && shard.base.is_none() {
            let base = self.bases.iter().find(|base| base.shard == piece.shard);
            let base = base.map(|base| Base::read(self.store, base, self.shape));
            shard.base = base.transpose()?;
        }
        shard.add(rows, self.shape, &mut self.rows)
    }

    fn end(
        &mut self,
        shard: ShardIndex,
        rows: u64,
        (log_index, clock): (LogIndex, AgeClock),
    ) -> Result<(), Error> {
        let mut open = self.open.remove(&shard).unwrap_or_default();
        open.append_changed(&mut self.rows)?;
        let (mut layers, mut kept) = (Vec::new(), Vec::new());
        if let Some(mut base) = open.base {
            base.index.retain(&base.is_unchanged);
            let mut is_unchanged = base.is_unchanged.iter();
            base.hashes.retain(|_| is_unchanged.next() == Some(&true));
            (layers, kept) = (base.index.layers, base.hashes);
        }
        let found = (kept.len() + open.hashes.len()) as u64;
        if found != rows {
            let why = format!("shard {shard} had {rows} rows, but {found} arrived");
            return Err(Error::Refused(why));
        }
        let earlier = layers.iter().map(|layer| layer.file.snapshot);
        self.needs.extend(earlier);
        let written_rows = open.hashes.len() as u64;
        if written_rows > 0 {
            layers.push(Layer {
                file: self.file,
                written_rows,
                chunks: open.chunks,
            });
        }
        let hashes = kept.into_iter().chain(open.hashes);
        self.ended.push(StoredShard {
            shard,
            rows,
            written_rows,
            id_bytes: open.id_bytes,
            log_index,
            clock,
            file: self.file,
            index: Index::write(layers, hashes, self.shape, &mut self.indexes)?,
        });
        Ok(())
    }

    /// Makes both files durable.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn finish(self) -> Result<Written, Error> {
        Ok(Written {
            bytes: self.rows.finish()? + self.indexes.finish()?,
            shards: self.ended,
            needs: self.needs.into_iter().collect(),
        })
    }
}

//! Reads and checks the rows of a snapshot.

use std::ops::Range;

use mneme_proto::conversion::Conversion;
use mneme_proto::dense::DenseLayout;
use mneme_proto::limits::SHARDS_MAX;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::retention::{AgeClock, Usage};
use mneme_proto::snapshot::{ChunkRef, RowShape, StoredFile, StoredShard, Survey};
use mneme_proto::string_ids::IdList;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

use crate::Error;
use crate::chunk::{Kind, payload_of};
use crate::index::{Index, RowHashes, RowsChunk};
use crate::limits::{GAP_BYTES_MAX, MANIFEST_BYTES_MAX, S3_PART_BYTES};
use crate::store::{Store, name_of};

/// The files of a *place* (a directory or repository), read directly or through a node.
pub trait Files {
    /// Why a read fails.
    type Error: From<Error>;

    /// The place's name in errors.
    fn place(&self) -> &str;

    /// The size up to which nearby chunks are worth reading at once.
    fn batch_bytes(&self) -> u64;

    /// Reads a part of a file. The result is shorter where the file ends, and `None` if there is no
    /// such file.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(
        &self,
        file: &StoredFile,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<Vec<u8>>, Self::Error>;

    /// A file's name in errors.
    fn path(&self, file: &StoredFile) -> String {
        format!("{}/{}", self.place(), name_of(file).unwrap_or_default())
    }

    /// The error for a chunk with a correct checksum but invalid contents.
    fn invalid(&self, file: &StoredFile, chunk: ChunkRef) -> Error {
        let offset = chunk.offset;
        let why = format!("the chunk at offset {offset} contradicts the manifest");
        Error::damaged(self.path(file), why)
    }
}

impl Files for Store {
    type Error = Error;

    fn place(&self) -> &str {
        &self.place
    }

    fn batch_bytes(&self) -> u64 {
        self.backend.batch_bytes()
    }

    fn read(&self, file: &StoredFile, offset: u64, bytes: u64) -> Result<Option<Vec<u8>>, Error> {
        mneme_host::progress::note();
        self.read_named(&name_of(file)?, offset, bytes)
    }
}

/// One row of a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    /// The key, which is a row id in a dense table.
    pub key: u64,
    /// The row, followed by its optimizer state and its usage, as far as the snapshot has them.
    pub record: &'a [u8],
    /// The string id, if the table has them.
    pub id: Option<&'a str>,
}

impl Row<'_> {
    /// Converts the row, without what follows it in its record. The error names the key.
    pub fn converted<'c>(&self, conversion: &'c mut Conversion) -> Result<&'c [u8], String> {
        let row = &self.record[..conversion.from.row_bytes() as usize];
        conversion.convert(row).map_err(|why| match self.id {
            Some(id) => format!("key '{id}' {why}"),
            None => format!("key {} {why}", self.key),
        })
    }

    /// Appends the record to an assign push. `clock` is the shard's, if records carry a row's age.
    pub fn append_to(&self, payload: &mut Vec<u8>, clock: Option<AgeClock>) {
        payload.extend_from_slice(self.record);
        if let Some((clock, usage)) = clock.zip(payload.last_chunk_mut()) {
            let portable = clock.portable(Usage::at_end_of(self.record));
            *usage = portable.0.to_le_bytes();
        }
    }
}

/// Reads a small file whose CRC32C is in a manifest.
pub(crate) fn read_checked<F: Files + ?Sized>(
    files: &F,
    file: &StoredFile,
    checksum: u32,
) -> Result<Vec<u8>, F::Error> {
    let why = match files.read(file, 0, MANIFEST_BYTES_MAX as u64)? {
        Some(bytes) if crc32c::crc32c(&bytes) == checksum => return Ok(bytes),
        Some(_) => "it fails its checksum",
        None => "it is missing",
    };
    Err(Error::damaged(files.path(file), why).into())
}

/// Calls `each` with the position in `chunks` and the checked payload of each chunk of a file.
pub(crate) fn read_chunks<F: Files + ?Sized>(
    files: &F,
    file: &StoredFile,
    chunks: &[ChunkRef],
    kind: Kind,
    mut each: impl FnMut(usize, &[u8]) -> Result<(), F::Error>,
) -> Result<(), F::Error> {
    // The bytes that were read last, and their offset.
    let mut held = Vec::new();
    let mut start = 0;
    for (at, chunk) in chunks.iter().enumerate() {
        let inside = chunk
            .offset
            .checked_sub(start)
            .filter(|at| *at < held.len() as u64);
        if inside.is_none() || end_of(chunk) - start > held.len() as u64 {
            let kept = inside.map_or(Vec::new(), |at| held[at as usize..].to_vec());
            drop(held);
            let from = chunk.offset.saturating_add(kept.len() as u64);
            let until = end_of_read(&chunks[at..], files.batch_bytes());
            let Some(more) = files.read(file, from, until - from)? else {
                return Err(Error::damaged(files.path(file), "it is missing").into());
            };
            held = if kept.is_empty() {
                more
            } else {
                [kept, more].concat()
            };
            start = chunk.offset;
        }
        let payload = payload_of(&held[(chunk.offset - start) as usize..], *chunk, kind)
            .map_err(|why| Error::damaged(files.path(file), why))?;
        each(at, payload)?;
    }
    Ok(())
}

pub(crate) const fn end_of(chunk: &ChunkRef) -> u64 {
    chunk.offset.saturating_add(chunk.bytes as u64)
}

/// Returns where a read should end that covers the first of `chunks` and its close successors. An
/// S3 read stops at the end of an upload part, even mid-chunk, because servers load whole parts.
fn end_of_read(chunks: &[ChunkRef], batch_bytes: u64) -> u64 {
    let first = &chunks[0];
    let is_aligned = batch_bytes == S3_PART_BYTES;
    let limit = if is_aligned {
        end_of(first).checked_next_multiple_of(batch_bytes)
    } else {
        first.offset.checked_add(batch_bytes)
    };
    let limit = limit.unwrap_or(0).max(end_of(first));
    let is_joined = |pair: &&[ChunkRef]| {
        let gap = pair[1].offset.checked_sub(end_of(&pair[0]));
        let fits = end_of(&pair[1]) <= limit || is_aligned && pair[1].offset < limit;
        gap.is_some_and(|gap| gap <= GAP_BYTES_MAX) && fits
    };
    end_of(&chunks[chunks.windows(2).take_while(is_joined).count()]).min(limit)
}

/// Calls `each` with the rows of each of the index's chunks whose number is in `chunks`.
///
/// # Errors
/// [`Error::Damaged`], or the error of `files` or of `each`.
pub fn read_rows<F: Files + ?Sized>(
    files: &F,
    index: &Index,
    shape: RowShape,
    chunks: Range<u64>,
    mut each: impl FnMut(&mut [Row<'_>]) -> Result<(), F::Error>,
) -> Result<(), F::Error> {
    let mut numbers = 0_u64..;
    for layer in &index.layers {
        let file = StoredFile::Rows(layer.file);
        let numbered = layer.chunks.iter().zip(numbers.by_ref());
        let wanted = numbered.filter_map(|(chunk, at)| chunks.contains(&at).then_some(chunk));
        let wanted: Vec<&RowsChunk> = wanted.collect();
        let places: Vec<ChunkRef> = wanted.iter().map(|chunk| chunk.at).collect();
        read_chunks(files, &file, &places, Kind::Rows, |at, payload| {
            let rows = current_rows(payload, wanted[at], shape);
            each(&mut rows.ok_or_else(|| files.invalid(&file, places[at]))?)
        })?;
    }
    Ok(())
}

/// The rows of a chunk that belong to the snapshot, or `None` if the payload has another shape.
fn current_rows<'a>(payload: &'a [u8], chunk: &RowsChunk, shape: RowShape) -> Option<Vec<Row<'a>>> {
    let rows = chunk.rows as usize;
    let stride = shape.record_bytes().max(1);
    let (keys, rest) = <[U64]>::ref_from_prefix_with_elems(payload, rows).ok()?;
    let (records, ids) = rest.split_at_checked(rows.checked_mul(stride)?)?;
    let mut ids = if shape.has_ids {
        IdList::of_keys(ids, keys.iter().map(|key| key.get()))?
    } else {
        ids.is_empty().then(IdList::default)?
    };
    let mut current = Vec::with_capacity(rows);
    for (at, (key, record)) in keys.iter().zip(records.chunks_exact(stride)).enumerate() {
        let key = key.get();
        let id = ids.next();
        if chunk.is_current(at) {
            current.push(Row { key, record, id });
        }
    }
    Some(current)
}

/// Sorts the rows of a dense table, and splits them into runs of consecutive ids within one block.
pub fn runs<'r, 'a>(
    rows: &'r mut [Row<'a>],
    layout: &DenseLayout,
) -> impl Iterator<Item = &'r [Row<'a>]> + use<'r, 'a> {
    rows.sort_unstable_by_key(|row| row.key);
    let block_rows = layout.block_rows();
    rows.chunk_by(move |a, b| b.key.wrapping_sub(a.key) == 1 && b.key % block_rows != 0)
}

/// Reads a whole shard, and checks each row against its hashes.
pub(crate) fn verify(store: &Store, shard: &StoredShard, shape: RowShape) -> Result<(), Error> {
    let index = Index::read(store, shard)?;
    let mut groups = index.hashes(store, shard, shape);
    let mut some = Vec::new().into_iter();
    let mut expect = |wanted: Option<RowHashes>| {
        while some.len() == 0
            && let Some(next) = groups.next()
        {
            some = next?.into_iter();
        }
        if some.next() == wanted {
            Ok(())
        } else {
            Err(store.invalid(&StoredFile::Index(shard.file), shard.index))
        }
    };
    read_rows(store, &index, shape, 0..index.chunks(), |rows| {
        let mut found = rows
            .iter()
            .map(|r| RowHashes::of_shape(r.key, r.record, shape));
        found.try_for_each(|hashes| expect(Some(hashes)))
    })?;
    expect(None)
}

/// Answers a [`Survey`].
///
/// # Errors
/// [`Error::Damaged`], the error of `files`, or [`Error::Unfit`] for a row that does not fit.
pub fn survey<F: Files>(files: &F, asked: Survey) -> Result<Vec<(u32, u64)>, F::Error> {
    let Survey {
        shard,
        shape,
        shards,
        schemas,
    } = asked;
    if !shards.is_power_of_two() || shards > SHARDS_MAX {
        return Err(Error::Refused(format!("no table has {shards} shards")).into());
    }
    let index = Index::read(files, &shard)?;
    if let Some((from, to)) = schemas {
        let is_needed = !from.is_stored_like(&to);
        let mut conversion = Conversion::checked(from, to, shape.row_bytes)
            .map_err(|why| Error::Refused(why.to_string()))?;
        read_rows(files, &index, shape, 0..index.chunks(), |rows| {
            for row in rows.iter().filter(|_| is_needed) {
                row.converted(&mut conversion).map_err(Error::Unfit)?;
            }
            Ok(())
        })?;
    }
    let mut counts = vec![0; shards as usize];
    for some in index.hashes(files, &shard, shape) {
        for row in some? {
            counts[shard_of_key(row.key, shards) as usize] += 1;
        }
    }
    Ok((0..).zip(counts).filter(|(_, rows)| *rows > 0).collect())
}

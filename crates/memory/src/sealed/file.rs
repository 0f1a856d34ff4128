//! A sealed shard in a file of the node's data directory.
//!
//! | offset | what |
//! |---|---|
//! | 0 | the region's header page, 4096 bytes (`header`) |
//! | 4096 | head, 64 bytes, see below |
//! | 4160 | CRC32C u32 of each 64 MiB chunk of the content |
//! | next multiple of 4096 | the slab: `rows` slots |
//! | behind the slab | string ids, if any: their list, then its CRC32C u32 |
//!
//! The head: magic `mnemesea` u64, version u32, CRC32C u32 over head (this field zero) and chunk
//! digests, rows u64, row bytes u32, keyed u32, content bytes u64, combined digest u64, chunks u64,
//! bytes of string ids u64. All little-endian. Like the header page, it may be extended by fields
//! in which 0 means absent, or by a new version if a reader for this one stays.
//!
//! A file is written under a temporary name, fsynced and renamed, and then its directory is
//! fsynced, so that the final name never refers to a partial file. Loading checks the length and
//! the digests, and its errors name the file and the chunk.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_host::{disk, yielding};
use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId};
use mneme_proto::limits::{DIGEST_CHUNK_BYTES, ROW_BYTES_MAX};
use mneme_proto::string_ids::{self, IdList, string_key};
use rustix::fs::Advice;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::disk::{BadBlock, advise, with_suffix};
pub use super::error::SealedFileError;
use super::error::{damaged, io_at};
use super::{Digests, HEAD_BYTES, SealedBuilder, SealedShard, SealedSpec, content_offset};
use crate::ids::StringIds;
use crate::layout::header::{LayoutKind, RegionHeader};
use crate::layout::plan;
use crate::limits::{CHECKED_BYTES_AT_ONCE, HEADER_PAGE_BYTES, SLOTS_MAX, WRITE_BACK_BYTES};
use crate::pool::Pool;

const MAGIC: u64 = u64::from_le_bytes(*b"mnemesea");
const VERSION: u32 = 1;
const _: () = assert!(size_of::<Head>() as u64 == HEAD_BYTES);

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Head {
    magic: U64,
    version: U32,
    crc: U32,
    rows: U64,
    row_bytes: U32,
    keyed: U32,
    content_bytes: U64,
    combined: U64,
    chunks: U64,
    ids_bytes: U64,
}

/// The identity of a shard that is loaded from a file. It gets a new region id and generation,
/// because neither is ever reused (I-6).
#[derive(Debug, Clone, Copy)]
pub struct LoadAs {
    /// The cluster that the file must belong to.
    pub cluster: ClusterId,
    /// The shard that the file must hold.
    pub shard: ShardId,
    /// The new region.
    pub region: RegionId,
    /// The new region's generation.
    pub generation: Generation,
    /// Seed of the new index.
    pub seed: u64,
}

impl LoadAs {
    /// The identity of a file that is only checked, and gets no region.
    pub(super) const fn to_check(cluster: ClusterId, shard: ShardId) -> Self {
        Self {
            cluster,
            shard,
            region: RegionId(0),
            generation: Generation(0),
            seed: 0,
        }
    }
}

impl Digests {
    /// Compares the CRC32C that a chunk of the file `path` has with the one that was sealed.
    pub(super) fn check_chunk(
        &self,
        path: &Path,
        chunk: usize,
        computed: u32,
    ) -> Result<(), SealedFileError> {
        match self.chunks[chunk] {
            expected if expected == computed => Ok(()),
            expected => Err(SealedFileError::Chunk {
                path: path.to_owned(),
                chunk: chunk as u64,
                expected,
                computed,
            }),
        }
    }
}

/// Drops a file's clean pages from the page cache, and starts the write-back of its dirty pages.
pub(super) fn evict(file: &File) {
    advise(file, 0..0, Advice::DontNeed);
}

fn head_crc(mut head: Head, chunks: &[u8]) -> u32 {
    head.crc = 0.into();
    crc32c::crc32c_append(crc32c::crc32c(head.as_bytes()), chunks)
}

/// Gives the bytes of a shard's file from the shard's rows and string ids, a piece at a time.
#[derive(Debug)]
pub struct FileImage {
    head: Vec<u8>,
    slab_bytes: u64,
    ids_bytes: u64,
    ids: Mutex<IdWindow>,
    /// The chunk that was checked last, and whether it is intact.
    checked: Mutex<Option<(u64, bool)>>,
}

/// A part of the list of string ids. The last part ends with the list's CRC32C.
#[derive(Debug, Default)]
struct IdWindow {
    offset: u64,
    bytes: Vec<u8>,
    next_key: u64,
    crc: u32,
    /// Whether an id up to here does not hash to its key.
    is_damaged: bool,
}

impl IdWindow {
    /// Returns bytes from `offset` on, which must be within the list.
    fn at(&mut self, ids: &StringIds, offset: u64) -> &[u8] {
        if offset < self.offset {
            *self = Self::default();
        }
        while offset >= self.offset + self.bytes.len() as u64 {
            self.offset += self.bytes.len() as u64;
            self.bytes.clear();
            let mut left = ids.iter_from(self.next_key);
            while self.bytes.len() < CHECKED_BYTES_AT_ONCE as usize
                && let Some((key, id)) = left.next()
            {
                self.is_damaged |= string_key(id) != key;
                string_ids::append(&mut self.bytes, id);
            }
            self.crc = crc32c::crc32c_append(self.crc, &self.bytes);
            match left.next() {
                Some((key, _)) => self.next_key = key,
                None => self.bytes.extend(self.crc.to_le_bytes()),
            }
        }
        &self.bytes[(offset - self.offset) as usize..]
    }
}

impl FileImage {
    /// The length of the file.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.head.len() as u64 + self.slab_bytes + self.ids_bytes
    }

    /// Up to `bytes_max` bytes of the file from `offset` on. `shard` is the one that this image was
    /// made of. The piece is empty at the file's end.
    ///
    /// # Errors
    /// [`BadBlock`], if the rows are on disk.
    pub fn piece<'a>(
        &'a self,
        shard: &'a SealedShard,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Cow<'a, [u8]>, BadBlock> {
        let rest = match offset.checked_sub(self.head.len() as u64) {
            None => &self.head[offset as usize..],
            Some(at) if at < self.slab_bytes => {
                return shard.slab_bytes(at..self.slab_bytes.min(at + bytes_max as u64));
            }
            Some(at) if offset < self.bytes() => {
                let mut window = lock(&self.ids);
                let rest = window.at(shard.ids(), at - self.slab_bytes);
                return Ok(rest[..bytes_max.min(rest.len())].to_vec().into());
            }
            Some(_) => &[],
        };
        Ok(rest[..bytes_max.min(rest.len())].into())
    }

    /// Checks the memory behind the `bytes` at `offset` that [`FileImage::piece`] has just
    /// returned. For the first piece of a chunk, the whole chunk is checked.
    pub fn is_intact(&self, shard: &SealedShard, offset: u64, bytes: usize) -> bool {
        let at = match offset.checked_sub(self.head.len() as u64) {
            Some(at) if at >= self.slab_bytes => return !lock(&self.ids).is_damaged,
            Some(at) if shard.disk().is_none() => at,
            _ => return true,
        };
        let mut checked = lock(&self.checked);
        let check = |chunk| {
            let mut chunks = shard.inner.content().chunks(DIGEST_CHUNK_BYTES as usize);
            chunks.nth(chunk).map(crc32c::crc32c) == Some(shard.digests().chunks[chunk])
        };
        (at / DIGEST_CHUNK_BYTES..(at + bytes as u64).div_ceil(DIGEST_CHUNK_BYTES)).all(|chunk| {
            checked.take_if(|(last, _)| *last != chunk);
            checked
                .get_or_insert_with(|| (chunk, check(chunk as usize)))
                .1
        })
    }

    /// Calls `write` with consecutive slices of the file. Its second argument is true once per
    /// `WRITE_BACK_BYTES`, when it should start a write-back to the disk.
    ///
    /// # Errors
    /// Those of `write` and of [`FileImage::piece`].
    pub fn each_piece(
        &self,
        shard: &SealedShard,
        write: impl FnMut(&[u8], bool) -> io::Result<()>,
    ) -> io::Result<()> {
        self.each_piece_from(0, shard, write)
    }

    fn each_piece_from(
        &self,
        mut offset: u64,
        shard: &SealedShard,
        mut write: impl FnMut(&[u8], bool) -> io::Result<()>,
    ) -> io::Result<()> {
        while offset < self.bytes() {
            let piece = self.piece(shard, offset, yielding::PIECE_BYTES);
            let piece = piece.map_err(io::Error::other)?;
            offset += piece.len() as u64;
            write(&piece, offset as usize % WRITE_BACK_BYTES < piece.len())?;
            yielding::count(piece.len());
            mneme_host::progress::note();
        }
        Ok(())
    }
}

impl SealedShard {
    /// Writes the shard, header first, to `out`.
    ///
    /// # Errors
    /// If a write to `out` fails.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.image()
            .each_piece(self, |piece, _| out.write_all(piece))
    }

    /// Verifies all rows and string ids in memory, and returns the image of the shard's file, or
    /// `None` if any are damaged. Rows on disk are verified later, as they are read.
    #[must_use]
    pub fn checked_image(&self) -> Option<FileImage> {
        let are_rows_intact = self.disk().is_some() || self.verify();
        (are_rows_intact && self.inner.ids.are_intact()).then(|| self.image())
    }

    /// The image of the shard's file. Nothing is verified.
    #[must_use]
    pub fn image(&self) -> FileImage {
        let inner = &*self.inner;
        let digests = Vec::from_iter(inner.digests.chunks.iter().copied().map(U32::new));
        let ids_bytes = match inner.ids.list_bytes() {
            0 => 0,
            list => list + 4,
        };
        let slab_bytes = self.rows() * inner.stride as u64;
        let mut head = Head {
            magic: MAGIC.into(),
            version: VERSION.into(),
            crc: 0.into(),
            rows: self.rows().into(),
            row_bytes: (inner.row_bytes as u32).into(),
            keyed: u32::from(inner.keyed).into(),
            content_bytes: slab_bytes.into(),
            combined: inner.digests.combined.into(),
            chunks: (digests.len() as u64).into(),
            ids_bytes: ids_bytes.into(),
        };
        head.crc = head_crc(head, digests.as_bytes()).into();
        let page = self.header().encode();
        let mut head = [page.as_slice(), head.as_bytes(), digests.as_bytes()].concat();
        head.resize(content_offset(digests.len() as u64) as usize, 0);
        FileImage {
            head,
            slab_bytes,
            ids_bytes,
            ids: Mutex::default(),
            checked: Mutex::default(),
        }
    }

    /// Saves the shard as `path`: writes a temporary file beside it, fsyncs and renames that, and
    /// fsyncs the directory. The file is durable when this returns. A failure before the rename
    /// leaves an existing file unchanged. A shard that was loaded to disk has its temporary file
    /// already, and can be saved once.
    ///
    /// # Errors
    /// [`SealedFileError::Io`].
    pub fn save(&self, path: &Path) -> Result<(), SealedFileError> {
        let partial = with_suffix(path, ".partial");
        let result = self.save_through(&partial, path);
        if result.is_err() {
            // Ignore a second error: the next save overwrites a leftover file.
            let _ = fs::remove_file(&partial);
        }
        result
    }

    /// Writes the shard to `file`, with a write-back every few megabytes. Disk writes thus overlap
    /// the copying, and rows that are in memory anyway do not fill the page cache.
    fn write_file(&self, mut file: &File) -> io::Result<()> {
        self.image().each_piece(self, |piece, is_due| {
            if is_due {
                evict(file);
            }
            file.write_all(piece)
        })
    }

    fn save_through(&self, partial: &Path, path: &Path) -> Result<(), SealedFileError> {
        let image = self.image();
        // Writes the head, and all that follows the first `written` bytes of the slab.
        let complete = |file: &File, written: u64| {
            disk::write_at(file, 0, &[&image.head])?;
            let mut end = image.head.len() as u64 + written;
            image.each_piece_from(end, self, |piece, is_due| {
                if is_due {
                    evict(file);
                }
                end += piece.len() as u64;
                disk::write_at(file, end - piece.len() as u64, &[piece])
            })
        };
        let early = lock(&self.inner.early_file).take();
        if let Some(rows) = self.disk() {
            rows.save(|file| complete(file, image.slab_bytes), path)
                .map_err(io_at("writing", path))?;
        } else if let Some(early) = early.filter(|early| early.name.0.exists()) {
            complete(&early.file, early.bytes as u64)
                .and_then(|()| disk::sync_all(&early.file))
                .map_err(io_at("writing", path))?;
            evict(&early.file);
            fs::rename(&early.name.0, path).map_err(io_at("renaming to", path))?;
        } else {
            let mut options = File::options();
            options.write(true).create(true).truncate(true).mode(0o600);
            let file = options.open(partial).map_err(io_at("creating", partial))?;
            self.write_file(&file).map_err(io_at("writing", partial))?;
            disk::sync_all(&file).map_err(io_at("fsync of", partial))?;
            evict(&file);
            fs::rename(partial, path).map_err(io_at("renaming to", path))?;
        }
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        disk::sync_folder(directory).map_err(io_at("fsync of", directory))
    }

    /// The number of rows in a file that [`SealedShard::save`] wrote.
    ///
    /// # Errors
    /// [`SealedFileError`], if its head cannot be used.
    pub fn rows_of(path: &Path, load: &LoadAs) -> Result<u64, SealedFileError> {
        Ok(SealedInfo::open(path, load)?.0.spec.rows)
    }

    /// Loads a file that [`SealedShard::save`] wrote, as a new region. Length and digests are
    /// checked before memory is taken, each chunk while it is read.
    ///
    /// # Errors
    /// [`SealedFileError`] naming the file, and the chunk where one is damaged; no memory is kept.
    pub fn load(path: &Path, pool: &Arc<Pool>, load: &LoadAs) -> Result<Self, SealedFileError> {
        let (info, mut file) = SealedInfo::open(path, load)?;
        let ids = info.read_ids(&file, path, pool)?;
        let mut builder = SealedBuilder::new(pool, &info.spec)?;
        *builder.ids_mut() = ids;
        let chunks = builder
            .content_mut()
            .chunks_mut(DIGEST_CHUNK_BYTES as usize);
        for (chunk, bytes) in chunks.enumerate() {
            let mut crc = 0;
            for piece in bytes.chunks_mut(yielding::PIECE_BYTES) {
                file.read_exact(piece).map_err(io_at("reading", path))?;
                crc = crc32c::crc32c_append(crc, piece);
                yielding::count(piece.len());
            }
            info.digests.check_chunk(path, chunk, crc)?;
        }
        builder.finish().map_err(|source| SealedFileError::Seal {
            path: path.to_owned(),
            source,
        })
    }
}

/// The metadata that precedes a sealed file's content.
#[derive(Debug)]
pub(super) struct SealedInfo {
    /// The parameters of the shard that the file becomes.
    pub(super) spec: SealedSpec,
    pub(super) digests: Digests,
    /// The byte range of the string ids in the file.
    pub(super) ids: Range<u64>,
}

impl SealedInfo {
    /// Reads and checks the metadata. The returned file is positioned at its content.
    pub(super) fn open(path: &Path, load: &LoadAs) -> Result<(Self, File), SealedFileError> {
        let mut file = File::open(path).map_err(io_at("opening", path))?;
        let length = file.metadata().map_err(io_at("reading", path))?.len();
        let header = read_header(&mut file, path, length)?;
        if header.cluster != load.cluster || header.shard != load.shard {
            return Err(SealedFileError::OtherShard {
                path: path.to_owned(),
                found: header.shard,
                cluster: header.cluster,
                expected: load.shard,
            });
        }
        let (head, digests) = read_head(&mut file, path, length, &header)?;
        let spec = SealedSpec {
            cluster: load.cluster,
            shard: load.shard,
            region: load.region,
            generation: load.generation,
            row_bytes: head.row_bytes.get(),
            rows: head.rows.get(),
            keyed: head.keyed.get() == 1,
            seed: load.seed,
            planes: header.planes,
        };
        let ids = length - head.ids_bytes.get()..length;
        Ok((Self { spec, digests, ids }, file))
    }

    /// Reads and checks the string ids.
    pub(super) fn read_ids(
        &self,
        file: &File,
        path: &Path,
        pool: &Arc<Pool>,
    ) -> Result<StringIds, SealedFileError> {
        let mut ids = StringIds::new(pool);
        let mut bytes = Vec::new();
        let mut crc = 0;
        let mut offset = self.ids.start;
        while offset < self.ids.end {
            let left = self.ids.end - offset;
            bytes.resize(left.min(CHECKED_BYTES_AT_ONCE) as usize, 0);
            file.read_exact_at(&mut bytes, offset)
                .map_err(io_at("reading", path))?;
            if bytes == u32::to_le_bytes(crc) {
                break;
            }
            // The next read begins with the id that is cut off, or with the checksum.
            let list = IdList(&bytes[..bytes.len().saturating_sub(4)]);
            let mut rest = list;
            if rest.by_ref().count() == 0 {
                return Err(damaged(path, "its string ids are damaged"));
            }
            ids.add(list)?;
            let whole = &bytes[..list.0.len() - rest.0.len()];
            crc = crc32c::crc32c_append(crc, whole);
            offset += whole.len() as u64;
        }
        Ok(ids)
    }
}

fn read_header(file: &mut File, path: &Path, length: u64) -> Result<RegionHeader, SealedFileError> {
    let least = content_offset(0);
    if length < least {
        return Err(SealedFileError::Length {
            path: path.to_owned(),
            found: length,
            expected: least,
            chunk: 0,
        });
    }
    let mut page = [0; HEADER_PAGE_BYTES as usize];
    file.read_exact(&mut page).map_err(io_at("reading", path))?;
    RegionHeader::decode(&page).map_err(|source| SealedFileError::Header {
        path: path.to_owned(),
        source,
    })
}

/// Reads the head and the digests, and leaves `file` positioned at its content. Sizes in the head
/// are checked against the file's length before anything is allocated (I-12).
fn read_head(
    file: &mut File,
    path: &Path,
    length: u64,
    header: &RegionHeader,
) -> Result<(Head, Digests), SealedFileError> {
    let mut head = Head::new_zeroed();
    file.read_exact(head.as_mut_bytes())
        .map_err(io_at("reading", path))?;
    if head.magic.get() != MAGIC {
        let why = "not a sealed shard: its head is not 'mnemesea'";
        return Err(damaged(path, why));
    }
    if head.version.get() != VERSION {
        return Err(SealedFileError::Version {
            path: path.to_owned(),
            found: head.version.get(),
            known: VERSION,
        });
    }
    let rows = head.rows.get();
    let row_bytes = head.row_bytes.get();
    let keyed = head.keyed.get();
    let content = head.content_bytes.get();
    let stride = plan::sealed_stride(row_bytes, keyed == 1);
    let kind = LayoutKind::sealed(keyed == 1);
    let sound = keyed <= 1
        && (1..=ROW_BYTES_MAX).contains(&row_bytes)
        && rows <= SLOTS_MAX
        && rows * stride == content
        && head.chunks.get() == content.div_ceil(DIGEST_CHUNK_BYTES)
        && (header.kind, header.rows, header.stride_bytes) == (kind, rows, stride);
    if !sound {
        let why = "its head contradicts itself or the header page";
        return Err(damaged(path, why));
    }
    let offset = content_offset(head.chunks.get());
    let expected = (offset + content).saturating_add(head.ids_bytes.get());
    if length != expected {
        let whole = length.min(offset + content).saturating_sub(offset) / DIGEST_CHUNK_BYTES;
        return Err(SealedFileError::Length {
            path: path.to_owned(),
            found: length,
            expected,
            chunk: whole.min(head.chunks.get().saturating_sub(1)),
        });
    }
    let digests = read_digests(file, path, head)?;
    Ok((head, digests))
}

/// Reads the chunk digests with their padding, and checks them and the head. The caller has checked
/// the head against the file's length, so the allocation is smaller than the file.
fn read_digests(file: &mut File, path: &Path, head: Head) -> Result<Digests, SealedFileError> {
    let offset = content_offset(head.chunks.get());
    let mut rest = vec![0; (offset - HEADER_PAGE_BYTES - HEAD_BYTES) as usize];
    file.read_exact(&mut rest).map_err(io_at("reading", path))?;
    let digests = &rest[..head.chunks.get() as usize * 4];
    let found = head.crc.get();
    let computed = head_crc(head, digests);
    if found != computed {
        let why = format!(
            "head or chunk digests are damaged: CRC32C is {found:08x}, bytes give {computed:08x}"
        );
        return Err(damaged(path, why));
    }
    let (crcs, _) = digests.as_chunks();
    let chunks = crcs.iter().copied().map(u32::from_le_bytes).collect();
    let keyed = head.keyed.get() == 1;
    let stride = plan::sealed_stride(head.row_bytes.get(), keyed);
    let digests = Digests::of_chunks(chunks, head.rows.get(), stride, keyed);
    if digests.combined != head.combined.get() {
        let why = "its combined digest is not that of its chunks";
        return Err(damaged(path, why));
    }
    Ok(digests)
}

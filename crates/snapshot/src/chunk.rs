//! Chunks: the checksummed units of which `.rows` and `.index` files consist.

use mneme_proto::snapshot::{ChunkRef, StoredFile};
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::store::{Store, Upload};
use crate::{Error, FORMAT_VERSION};

const MAGIC: [u8; 4] = *b"MNSC";

/// What a chunk holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Rows = 1,
    Hashes = 2,
    Index = 3,
}

#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    magic: [u8; 4],
    version: U16,
    kind: U16,
    payload_bytes: U32,
    /// CRC32C of the fields before it and of the payload.
    checksum: U32,
}

impl Header {
    fn checksum_with(&self, payload: &[&[u8]]) -> u32 {
        let fields = &self.as_bytes()[..size_of::<Self>() - size_of::<U32>()];
        let append = |crc, part: &&[u8]| crc32c::crc32c_append(crc, part);
        payload.iter().fold(crc32c::crc32c(fields), append)
    }
}

/// Checks the bytes that were read for a chunk, and returns its payload.
///
/// # Errors
/// What is wrong, in words that name the chunk.
pub(crate) fn payload_of(bytes: &[u8], chunk: ChunkRef, kind: Kind) -> Result<&[u8], String> {
    let offset = chunk.offset;
    let whole = bytes.get(..chunk.bytes as usize);
    let Some((header, payload)) = whole.and_then(|all| Header::ref_from_prefix(all).ok()) else {
        return Err(format!("it ends within the chunk at offset {offset}"));
    };
    let checksum = header.checksum_with(&[payload]);
    if checksum != header.checksum.get() || checksum != chunk.checksum {
        return Err(format!("the chunk at offset {offset} fails its checksum"));
    }
    let found = (header.magic, header.version.get(), header.kind.get());
    if found != (MAGIC, FORMAT_VERSION, kind as u16) {
        return Err(format!("the chunk at offset {offset} is of another kind"));
    }
    Ok(payload)
}

/// A file of chunks that is being written. It is removed if it is dropped unfinished.
#[derive(Debug)]
pub(crate) struct ChunkWriter {
    upload: Box<dyn Upload>,
    /// The file's name in errors.
    file: String,
    offset: u64,
}

impl ChunkWriter {
    pub(crate) fn create(store: &Store, file: &StoredFile, bytes_max: u64) -> Result<Self, Error> {
        let name = crate::store::name_of(file)?;
        Ok(Self {
            upload: store.create(&name, bytes_max)?,
            file: store.describe(&name),
            offset: 0,
        })
    }

    /// Appends a chunk whose payload is these parts, one after the other.
    pub(crate) fn append(&mut self, kind: Kind, payload: &[&[u8]]) -> Result<ChunkRef, Error> {
        let payload_bytes: usize = payload.iter().map(|part| part.len()).sum();
        let bytes = u32::try_from(size_of::<Header>() + payload_bytes)
            .map_err(|_| Error::Refused(format!("{}: a chunk is larger than 4 GiB", self.file)))?;
        let mut header = Header {
            magic: MAGIC,
            version: FORMAT_VERSION.into(),
            kind: (kind as u16).into(),
            payload_bytes: (payload_bytes as u32).into(),
            checksum: 0.into(),
        };
        header.checksum = header.checksum_with(payload).into();
        for part in [header.as_bytes()].iter().chain(payload) {
            self.upload.write(part).map_err(|cause| Error::Io {
                file: format!("{}, chunk at offset {}", self.file, self.offset),
                cause,
            })?;
        }
        let chunk = ChunkRef {
            offset: self.offset,
            bytes,
            checksum: header.checksum.get(),
        };
        self.offset += u64::from(bytes);
        Ok(chunk)
    }

    /// Makes the file durable under its name, and returns its size.
    pub(crate) fn finish(self) -> Result<u64, Error> {
        let file = self.file;
        let finished = self.upload.finish();
        finished.map_err(|cause| Error::Io { file, cause })?;
        Ok(self.offset)
    }
}

//! A list of keys, each perhaps with its row, that overflows into an unnamed temporary file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mneme_proto::string_ids::{KeyType, string_key};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::limits::{SPOOL_READ_BYTES, SPOOL_WRITE_BYTES};
use crate::{FileError, KeyColumn, RowKeys};

/// One key of a [`Spool`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The integer key, or the hash of the string id.
    pub key: u64,
    /// The string id. It is empty where keys are integers.
    pub id: &'a str,
    /// What goes with the key, such as its row.
    pub payload: &'a [u8],
}

/// What precedes an entry's id and payload.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    key: u64,
    id_bytes: u32,
    payload_bytes: u32,
}

impl From<u64> for Entry<'_> {
    fn from(key: u64) -> Self {
        Self {
            key,
            id: "",
            payload: &[],
        }
    }
}

impl<'a> From<&'a str> for Entry<'a> {
    fn from(id: &'a str) -> Self {
        Self {
            id,
            ..string_key(id).into()
        }
    }
}

impl<'a> Entry<'a> {
    /// The same key with this payload.
    #[must_use]
    pub const fn with(self, payload: &'a [u8]) -> Self {
        Self { payload, ..self }
    }

    pub(crate) fn encode(self, to: &mut Vec<u8>) {
        let header = Header {
            key: self.key,
            id_bytes: self.id.len() as u32,
            payload_bytes: self.payload.len() as u32,
        };
        to.extend_from_slice(header.as_bytes());
        to.extend_from_slice(self.id.as_bytes());
        to.extend_from_slice(self.payload);
    }

    /// The key, the id and the payload at the start of `bytes`, unless they are cut off.
    pub(crate) fn split(bytes: &[u8]) -> Option<(u64, &[u8], &[u8])> {
        let (header, rest) = Header::read_from_prefix(bytes).ok()?;
        let (id, rest) = rest.split_at_checked(header.id_bytes as usize)?;
        Some((header.key, id, rest.get(..header.payload_bytes as usize)?))
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (key, id, payload) = Self::split(bytes)?;
        let id = if id.is_empty() {
            ""
        } else {
            str::from_utf8(id).ok()?
        };
        Some(Self { key, id, payload })
    }
}

/// Entries in the order of their arrival. It can be read any number of times.
///
/// Its methods fail with [`FileError::Io`] if the temporary file cannot be written or read.
#[derive(Debug)]
pub struct Spool {
    key_type: KeyType,
    /// The folder of the temporary file, if that is not `TMPDIR`.
    folder: Option<PathBuf>,
    file: Option<File>,
    file_bytes: u64,
    /// The entries that follow those in the file.
    tail: Vec<u8>,
    tail_bytes_max: usize,
    count: u64,
    id_bytes: u64,
    longest_id: usize,
}

#[allow(clippy::missing_errors_doc)]
impl Spool {
    /// An empty spool in `TMPDIR`.
    #[must_use]
    pub const fn new(key_type: KeyType) -> Self {
        Self {
            key_type,
            folder: None,
            file: None,
            file_bytes: 0,
            tail: Vec::new(),
            tail_bytes_max: SPOOL_WRITE_BYTES,
            count: 0,
            id_bytes: 0,
            longest_id: 0,
        }
    }

    /// An empty spool in the folder of a file that is about to be written.
    #[must_use]
    pub fn beside(file: &Path, key_type: KeyType) -> Self {
        let file = crate::pending::behind_links(file).unwrap_or_else(|_| file.to_owned());
        let folder = Some(crate::pending::folder_of(&file).to_owned());
        Self {
            folder,
            ..Self::new(key_type)
        }
    }

    /// An empty spool in the same folder, for the same type of keys.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self {
            folder: self.folder.clone(),
            ..Self::new(self.key_type)
        }
    }

    /// A spool of these entries.
    pub fn of<'a>(
        key_type: KeyType,
        entries: impl IntoIterator<Item = impl Into<Entry<'a>>>,
    ) -> Result<Self, FileError> {
        let mut spool = Self::new(key_type);
        entries
            .into_iter()
            .try_for_each(|entry| spool.push(entry))?;
        Ok(spool)
    }

    /// Appends an entry.
    pub fn push<'a>(&mut self, entry: impl Into<Entry<'a>>) -> Result<(), FileError> {
        let entry = entry.into();
        entry.encode(&mut self.tail);
        self.count += 1;
        self.id_bytes += entry.id.len() as u64;
        self.longest_id = self.longest_id.max(entry.id.len());
        if self.tail.len() >= self.tail_bytes_max {
            self.write_tail().map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    fn write_tail(&mut self) -> io::Result<()> {
        let folder = self.folder();
        let file = match &mut self.file {
            Some(file) => file,
            none => match tempfile::tempfile_in(folder) {
                // A container may have no folder that can be written. It then needs the memory.
                Err(_) if self.folder.is_none() && std::env::var_os("TMPDIR").is_none() => {
                    self.tail_bytes_max = usize::MAX;
                    return Ok(());
                }
                made => none.insert(made?),
            },
        };
        file.write_all_at(&self.tail, self.file_bytes)?;
        self.file_bytes += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
    }

    fn folder(&self) -> PathBuf {
        let named = self.folder.clone().unwrap_or_else(std::env::temp_dir);
        if named == Path::new("") {
            "/tmp".into()
        } else {
            named
        }
    }

    fn failed(&self, error: &io::Error) -> FileError {
        let remedy = if self.folder.is_none() {
            "; TMPDIR names another folder"
        } else {
            ""
        };
        let why = format!("a temporary file cannot be kept there: {error}{remedy}");
        FileError::io(&self.folder())(io::Error::new(error.kind(), why))
    }

    /// The number of entries.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Whether the keys are integers or strings.
    #[must_use]
    pub const fn key_type(&self) -> KeyType {
        self.key_type
    }

    /// The length of all string ids together.
    #[must_use]
    pub const fn id_bytes(&self) -> u64 {
        self.id_bytes
    }

    /// The kind of column that can hold these keys.
    #[must_use]
    pub fn key_column(&self) -> KeyColumn {
        match self.key_type {
            KeyType::U64 => KeyColumn::Integers,
            KeyType::String => KeyColumn::Strings(self.longest_id.max(1)),
        }
    }

    /// The offset of the next entry.
    pub(crate) const fn end(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    /// A reader before the first entry.
    #[must_use]
    pub const fn reader(&self) -> SpoolReader<'_> {
        self.reader_of(0..self.end())
    }

    pub(crate) const fn reader_of(&self, unread: Range<u64>) -> SpoolReader<'_> {
        SpoolReader {
            spool: self,
            unread,
            buffer: Vec::new(),
            current: 0..0,
        }
    }

    /// Calls `each` with every entry and its position.
    pub fn for_each<E: From<FileError>>(
        &self,
        mut each: impl FnMut(u64, Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut reader = self.reader();
        let mut at = 0;
        while let Some(entry) = reader.advance()? {
            each(at, entry)?;
            at += 1;
        }
        Ok(())
    }

    /// All keys, in memory.
    pub fn into_keys(self) -> Result<RowKeys, FileError> {
        Ok(self.reader().take(usize::MAX)?.0)
    }
}

/// Reads the entries of a [`Spool`] in order.
#[derive(Debug)]
pub struct SpoolReader<'a> {
    spool: &'a Spool,
    unread: Range<u64>,
    buffer: Vec<u8>,
    /// Where the last entry that was returned is in `buffer`.
    current: Range<usize>,
}

#[allow(clippy::missing_errors_doc)]
impl SpoolReader<'_> {
    /// Returns the next entry.
    pub fn advance(&mut self) -> Result<Option<Entry<'_>>, FileError> {
        self.current.start = self.current.end;
        while Entry::split(self.rest()).is_none() && !self.unread.is_empty() {
            self.fill().map_err(|error| self.spool.failed(&error))?;
        }
        match Entry::decode(&self.buffer[self.current.start..]) {
            Some(entry) => {
                self.current.end += size_of::<Header>() + entry.id.len() + entry.payload.len();
                Ok(Some(entry))
            }
            None if self.rest().is_empty() => Ok(None),
            None => Err(self.spool.failed(&io::ErrorKind::InvalidData.into())),
        }
    }

    /// The buffer from the current entry on.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.buffer[self.current.start..]
    }

    fn fill(&mut self) -> io::Result<()> {
        let Spool { file, tail, .. } = self.spool;
        let file_bytes = self.spool.file_bytes;
        self.buffer.drain(..std::mem::take(&mut self.current).start);
        let start = self.unread.start;
        let mut end = self.unread.end.min(start + SPOOL_READ_BYTES);
        if let Some(file) = file.as_ref().filter(|_| start < file_bytes) {
            end = end.min(file_bytes);
            let kept = self.buffer.len();
            self.buffer.resize(kept + (end - start) as usize, 0);
            file.read_exact_at(&mut self.buffer[kept..], start)?;
        } else {
            self.buffer
                .extend(&tail[(start - file_bytes) as usize..(end - file_bytes) as usize]);
        }
        self.unread.start = end;
        Ok(())
    }

    /// Returns up to `most` further keys, and their payloads one after the other.
    pub fn take(&mut self, most: usize) -> Result<(RowKeys, Vec<u8>), FileError> {
        let mut numbers = Vec::new();
        let mut strings = (self.spool.key_type == KeyType::String).then(Vec::new);
        let mut payloads = Vec::new();
        while numbers.len() < most
            && let Some(entry) = self.advance()?
        {
            numbers.push(entry.key);
            payloads.extend_from_slice(entry.payload);
            if let Some(ids) = &mut strings {
                ids.push(entry.id.to_owned());
            }
        }
        Ok((RowKeys { numbers, strings }, payloads))
    }
}

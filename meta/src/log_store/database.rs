//! The file of one catalogue member: opening it, its tables, and reading and writing records.
//!
//! ```text
//! DIR/catalogue.redb
//!   log        index u64 -> record(Entry)
//!   facts      "format"    -> version u32 LE of the newest release that had the file, read before
//!                             anything else
//!              "member"    -> record(u64): whose file this is
//!              "disk"      -> record(DiskId): drawn when the file was made or emptied
//!              "emptied"   -> record(DiskId): the id before the file was emptied because of a gap
//!              "removed"   -> record(bool): it was taken out of its group
//!              "vote"      -> record(Vote)
//!              "committed" -> record(Option<LogId>)
//!              "purged"    -> record(LogId)
//!   snapshot   "meta"      -> record(SnapshotMeta)
//!              "state"     -> record(State)
//! ```
//!
//! The types are those of [`records`](crate::records). Every commit is one fsync. redb locks the
//! file, so a second process is refused.

use std::io::ErrorKind::{InvalidData, UnexpectedEof};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_host::blocking::spawn_blocking;
use mneme_host::disk;
use mneme_net::private;
use mneme_proto::version::CATALOGUE_VERSION_FIRST;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, Table,
    TableDefinition, WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::limits::{DISK_FLOOR_BYTES, DISK_FREE_MIN_BYTES, STORE_CACHE_BYTES};
use crate::log_store::format::{self, FormatError};
use crate::raft::{DiskId, MemberId};
use crate::records::{LogId, SnapshotMeta};

/// Raft's log by index.
pub(crate) const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
/// Single records by name.
pub(crate) const FACTS: TableDefinition<&str, &[u8]> = TableDefinition::new("facts");
/// The newest snapshot.
pub(crate) const SNAPSHOT: TableDefinition<&str, &[u8]> = TableDefinition::new("snapshot");

/// Name of the file within the data directory.
pub(super) const FILE_NAME: &str = "catalogue.redb";

const FORMAT: &str = "format";
const MEMBER: &str = "member";
const DISK: &str = "disk";
const EMPTIED: &str = "emptied";
const REMOVED: &str = "removed";
pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";
pub(crate) const META: &str = "meta";
pub(crate) const STATE: &str = "state";

/// Why a member's data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    /// The directory or file cannot be made or synced.
    #[error("the catalogue's data directory {path}: {source}")]
    Directory {
        /// The path.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Another process has the file open.
    #[error("{path} is in use by another process: a catalogue member runs on it already")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The file belongs to another member.
    #[error("{path} belongs to catalogue member {found}, not to member {asked}")]
    OtherMember {
        /// The file.
        path: PathBuf,
        /// The member that the file belongs to.
        found: u64,
        /// The member that tried to open it.
        asked: u64,
    },
    /// The file's member was removed from the catalogue.
    #[error(
        "{path}: member {member} was taken out of the catalogue: to join again it needs an empty \
         data directory"
    )]
    Removed {
        /// The file.
        path: PathBuf,
        /// The member that the file belongs to.
        member: u64,
    },
    /// Written by a newer release, or damaged.
    #[error("{path}: {source}")]
    Format {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: FormatError,
    },
    /// The file is cut short or overwritten.
    #[error(
        "{path} is damaged ({source}): move its directory aside, start the member with --join, \
         and run `mneme meta add`. Without other members, see `mneme catalogue rebuild --help`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The store's error.
        source: Box<redb::Error>,
    },
    /// The embedded store (redb) returned another error.
    #[error("{path}: {source}")]
    Database {
        /// The file.
        path: PathBuf,
        /// The store's error.
        source: Box<redb::Error>,
    },
}

impl StoreOpenError {
    fn database(path: &Path, source: impl Into<redb::Error>) -> Self {
        let (path, source) = (path.to_owned(), Box::new(source.into()));
        match &*source {
            redb::Error::Corrupted(_) => Self::Damaged { path, source },
            redb::Error::Io(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => {
                Self::Damaged { path, source }
            }
            _ => Self::Database { path, source },
        }
    }
}

/// Why reading or writing an open store failed. The member must stop: its disk is not to be
/// trusted.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A record is not readable.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The embedded store fails.
    #[error(transparent)]
    Database(#[from] redb::Error),
    /// The blocking task that did the disk I/O panicked or was cancelled.
    #[error("a task of the catalogue's store failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for StoreError {
            fn from(error: redb::$error) -> Self {
                Self::Database(error.into())
            }
        }
    )*};
}
from_redb!(TransactionError, TableError, StorageError, CommitError);

/// openraft's storage traits return this error, and the member stops on it.
impl From<StoreError> for std::io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// An open store. Clones share it, and the file's lock is released when the last is dropped.
#[derive(Debug, Clone)]
pub struct CatalogueStore {
    file: Arc<OpenFile>,
}

#[derive(Debug)]
struct OpenFile {
    // Fields are dropped in order, so the lock is gone before `released` wakes its waiters.
    database: Database,
    released: watch::Sender<()>,
    owner: Owner,
    /// The directory of the file; `None` for a custom backend. If it is set, commits wait for a
    /// disk and must run on a blocking thread.
    folder: Option<PathBuf>,
}

/// The member and disk that a file belongs to.
#[derive(Debug)]
struct Owner {
    member: MemberId,
    disk: DiskId,
    former_disk: Option<DiskId>,
    /// Whether that member was removed from the catalogue.
    removed: bool,
}

impl CatalogueStore {
    /// Whether `dir` holds a member's file, of whatever content.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(FILE_NAME).exists()
    }

    /// Opens the store of `member` in `dir`, making both if absent.
    ///
    /// # Errors
    /// [`StoreOpenError`]; nothing was changed if the file is another process's, another member's
    /// or a newer release's.
    pub fn open(dir: &Path, member: MemberId) -> Result<Self, StoreOpenError> {
        let path = dir.join(FILE_NAME);
        let directory_error = |source| StoreOpenError::Directory {
            path: dir.to_path_buf(),
            source,
        };
        private::directory(dir, |name| name.starts_with(FILE_NAME)).map_err(directory_error)?;
        private::reserve(&path).map_err(directory_error)?;
        let database = Database::builder()
            .set_cache_size(STORE_CACHE_BYTES)
            .create(&path)
            .map_err(|error| match error {
                DatabaseError::DatabaseAlreadyOpen => StoreOpenError::InUse { path: path.clone() },
                other => StoreOpenError::database(&path, other),
            })?;
        // Sync the directory, so that the file's name survives a power cut like its contents.
        disk::sync_folder(dir).map_err(directory_error)?;
        let folder = Some(dir.to_path_buf());
        let disk = DiskId(mneme_host::random());
        Self::claimed(database, path, member, disk, folder)
    }

    /// Opens the store of `member` on a backend that never blocks, such as a simulated disk. No
    /// blocking threads are used. `disk` becomes the storage's id if it needs a new one.
    ///
    /// # Errors
    /// As [`CatalogueStore::open`].
    pub fn on(
        storage: impl StorageBackend,
        member: MemberId,
        disk: DiskId,
    ) -> Result<Self, StoreOpenError> {
        let path = PathBuf::from("memory");
        let database = Database::builder()
            .set_cache_size(STORE_CACHE_BYTES)
            .create_with_backend(storage)
            .map_err(|error| StoreOpenError::database(&path, error))?;
        Self::claimed(database, path, member, disk, None)
    }

    fn claimed(
        database: Database,
        path: PathBuf,
        member: MemberId,
        disk: DiskId,
        folder: Option<PathBuf>,
    ) -> Result<Self, StoreOpenError> {
        let found = match claim(&database, member, disk) {
            Ok(found) => found,
            Err(StoreError::Format(source)) => return Err(StoreOpenError::Format { path, source }),
            Err(StoreError::Database(source)) => {
                return Err(StoreOpenError::database(&path, source));
            }
            Err(StoreError::Task(_)) => unreachable!("claim runs on this thread"),
        };
        if found.member != member {
            return Err(StoreOpenError::OtherMember {
                path,
                found: found.member,
                asked: member,
            });
        }
        if found.removed {
            return Err(StoreOpenError::Removed { path, member });
        }
        let file = Arc::new(OpenFile {
            database,
            released: watch::Sender::new(()),
            owner: found,
            folder,
        });
        Ok(Self { file })
    }

    /// The identity of this disk: a member whose disk is new is a new member.
    #[must_use]
    pub fn disk(&self) -> DiskId {
        self.file.owner.disk
    }

    /// The identity that this disk had before it was emptied because of a gap in its log. Such a
    /// member belongs to a cluster, even while it knows nothing about it.
    pub(crate) fn former_disk(&self) -> Option<DiskId> {
        self.file.owner.former_disk
    }

    /// Checks that the disk has more free space than the store needs for its own upkeep. The store
    /// does not survive a write to a full disk, so commands and entries are refused before that.
    ///
    /// # Errors
    /// A message that gives the directory, its free space and the required minimum.
    pub fn has_room(&self) -> Result<(), String> {
        self.has_free(DISK_FREE_MIN_BYTES)
    }

    /// Like `has_room`, for the commands that may use the reserve.
    pub(crate) fn has_reserve(&self) -> Result<(), String> {
        self.has_free(DISK_FLOOR_BYTES)
    }

    /// Probes the disk with an empty commit, which takes a write and an fsync.
    pub(crate) fn probe(&self) -> Result<(), StoreError> {
        if self.has_reserve().is_ok() {
            self.database().begin_write()?.commit()?;
        }
        Ok(())
    }

    fn has_free(&self, bytes: u64) -> Result<(), String> {
        let Some(folder) = &self.file.folder else {
            return Ok(());
        };
        // If the free space cannot be queried, assume that there is enough.
        let free = disk::free_bytes(folder).unwrap_or(u64::MAX);
        if free >= bytes {
            return Ok(());
        }
        Err(format!(
            "the disk under {} is full: {} MiB are free, and {} MiB are needed",
            folder.display(),
            free >> 20,
            DISK_FREE_MIN_BYTES >> 20
        ))
    }

    /// Resolves when the last clone is gone and the file is closed.
    pub fn released(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut released = self.file.released.subscribe();
        async move {
            // Nothing is ever sent: this ends when the sender is dropped.
            while released.changed().await.is_ok() {}
        }
    }

    pub(crate) fn database(&self) -> &Database {
        &self.file.database
    }

    /// Reads one record of `table`.
    pub(crate) fn read<T: DeserializeOwned>(
        &self,
        table: TableDefinition<&'static str, &'static [u8]>,
        name: &'static str,
    ) -> Result<Option<T>, StoreError> {
        get(&self.database().begin_read()?.open_table(table)?, name)
    }

    /// The id of the last entry that the stored snapshot covers.
    pub(super) fn snapshot_end(&self) -> Result<Option<LogId>, StoreError> {
        let meta = self.read::<SnapshotMeta>(SNAPSHOT, META)?;
        Ok(meta.and_then(|meta| meta.end))
    }

    /// Writes one record of the table `facts` and syncs it.
    pub(crate) fn write_fact<T: Serialize>(
        &self,
        name: &'static str,
        value: &T,
    ) -> Result<(), StoreError> {
        let record = format::encode(name, value)?;
        let write = self.database().begin_write()?;
        write.open_table(FACTS)?.insert(name, record.as_slice())?;
        write.commit()?;
        Ok(())
    }

    /// Records that the member was removed from the catalogue. The file cannot be opened again.
    pub(crate) fn retire(&self) -> Result<(), StoreError> {
        self.write_fact(REMOVED, &true)
    }

    /// Runs `work` on a thread that may block: a commit waits for the disk.
    pub(crate) async fn blocking<T, F>(&self, work: F) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    {
        if self.file.folder.is_none() {
            return work(self);
        }
        let store = self.clone();
        spawn_blocking(move || work(&store)).await?
    }
}

/// Checks the file's version and returns its owner. A new file becomes `member`'s.
fn claim(database: &Database, member: MemberId, disk: DiskId) -> Result<Owner, StoreError> {
    let write = database.begin_write()?;
    let mut owner = {
        let mut facts = write.open_table(FACTS)?;
        // Refuse a file of a newer release before any of its records is looked at.
        if let Some(stored) = facts.get(FORMAT)? {
            let bytes: &[u8] = stored.value();
            let version = bytes.try_into().map_or(0, u32::from_le_bytes);
            format::check_version("the store", bytes.len(), version)?;
        }
        // This version makes releases that predate cluster versions refuse the file. A downgrade to
        // a later release works until that release meets a record in a newer format.
        facts.insert(FORMAT, CATALOGUE_VERSION_FIRST.to_le_bytes().as_slice())?;
        Owner {
            member: get_or_put(&mut facts, MEMBER, member)?,
            disk: get_or_put(&mut facts, DISK, disk)?,
            former_disk: get(&facts, EMPTIED)?,
            removed: facts.get(REMOVED)?.is_some(),
        }
    };
    if owner.member == member && !owner.removed && has_gap(&write)? {
        tracing::warn!(
            "this member was stopped while it installed a snapshot, and lacks a part of its log: \
             it copies the catalogue from the others, and has no vote until it has caught up"
        );
        mneme_host::reached("a member's log has a gap");
        empty(&write, &mut owner, disk)?;
    }
    write.open_table(LOG)?;
    write.open_table(SNAPSHOT)?;
    write.commit()?;
    Ok(owner)
}

/// Whether entries were purged that the snapshot does not cover, so that the state cannot be
/// rebuilt. Releases up to 0.4.0 purged the log before they had stored the leader's snapshot.
fn has_gap(write: &WriteTransaction) -> Result<bool, StoreError> {
    let purged: Option<LogId> = get(&write.open_table(FACTS)?, PURGED)?;
    let snapshot: Option<SnapshotMeta> = get(&write.open_table(SNAPSHOT)?, META)?;
    Ok(purged > snapshot.and_then(|meta| meta.end))
}

/// Turns the file into that of a new disk. The member has lost entries that it has acknowledged, so
/// under its old identity it could help to elect a leader that lacks them.
fn empty(write: &WriteTransaction, owner: &mut Owner, disk: DiskId) -> Result<(), StoreError> {
    write.delete_table(LOG)?;
    write.delete_table(SNAPSHOT)?;
    let mut facts = write.open_table(FACTS)?;
    for name in [VOTE, COMMITTED, PURGED, EMPTIED, DISK] {
        facts.remove(name)?;
    }
    owner.former_disk = Some(get_or_put(&mut facts, EMPTIED, owner.disk)?);
    owner.disk = get_or_put(&mut facts, DISK, disk)?;
    Ok(())
}

/// Decodes the record `name` of `table`.
pub(crate) fn get<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &'static str,
) -> Result<Option<T>, StoreError> {
    let record = table.get(name)?;
    let decoded = record.map(|record| format::decode(name, record.value()));
    Ok(decoded.transpose()?)
}

/// Returns the record `name` of `facts`. If there is none, stores and returns `new`.
fn get_or_put<T: Serialize + DeserializeOwned>(
    facts: &mut Table<'_, &'static str, &'static [u8]>,
    name: &'static str,
    new: T,
) -> Result<T, StoreError> {
    if let Some(found) = get(facts, name)? {
        return Ok(found);
    }
    facts.insert(name, format::encode(name, &new)?.as_slice())?;
    Ok(new)
}

#[cfg(test)]
mod tests {
    use mneme_proto::version::CATALOGUE_VERSION;

    use super::*;

    #[test]
    fn a_store_has_one_user_and_one_member() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!CatalogueStore::exists(dir.path()));
        let store = CatalogueStore::open(dir.path(), 1).unwrap();
        assert!(CatalogueStore::exists(dir.path()));
        let second = CatalogueStore::open(dir.path(), 1).unwrap_err();
        assert!(matches!(second, StoreOpenError::InUse { .. }), "{second}");
        drop(store);
        let other = CatalogueStore::open(dir.path(), 2).unwrap_err();
        assert_contains!(other, "belongs to catalogue member 1, not to member 2");
        let store = CatalogueStore::open(dir.path(), 1).unwrap();
        store.retire().unwrap();
        drop(store);
        let removed = CatalogueStore::open(dir.path(), 1).unwrap_err().to_string();
        assert!(removed.contains("member 1 was taken out"), "{removed}");
    }

    #[test]
    fn the_error_for_a_newer_store_names_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let store = CatalogueStore::open(dir.path(), 1).unwrap();
        let write = store.database().begin_write().unwrap();
        let newer = (CATALOGUE_VERSION + 1).to_le_bytes();
        write
            .open_table(FACTS)
            .unwrap()
            .insert(FORMAT, newer.as_slice())
            .unwrap();
        write.commit().unwrap();
        drop(store);
        let error = CatalogueStore::open(dir.path(), 1).unwrap_err();
        let named = format!("of catalogue format {}", CATALOGUE_VERSION + 1);
        assert!(error.to_string().contains(&named), "{error}");
    }

    #[test]
    fn a_file_that_is_cut_short_or_overwritten_is_refused_with_advice_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        drop(CatalogueStore::open(dir.path(), 1).unwrap());
        let path = dir.path().join(FILE_NAME);
        let whole = std::fs::read(&path).unwrap();
        for damaged in [&whole[..100], &whole[..4096], &[7; 8192]] {
            std::fs::write(&path, damaged).unwrap();
            let error = CatalogueStore::open(dir.path(), 1).unwrap_err().to_string();
            assert!(error.contains("mneme meta add"), "{error}");
            assert!(std::fs::read(&path).unwrap() == damaged);
        }
    }
}

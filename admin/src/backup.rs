//! Backups of the catalogue as files.
//!
//! A file has one line with its format and the CRC32C of the rest, and then the backup as JSON.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use mneme_client::blocking::Client;
use mneme_client::{CatalogueBackup, ClientError};
use serde::Serialize;

use crate::limits::BACKUP_BYTES_MAX;
use crate::text::of;

const MAGIC: &str = "mneme catalogue backup";
const FORMAT: &str = "1";

/// Why a backup was not written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The catalogue did not give the backup.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The file cannot be used.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: io::Error,
    },
}

/// What a backup holds.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct BackupReport {
    /// The file.
    pub file: String,
    /// The cluster's id.
    pub cluster: String,
    /// The catalogue's revision.
    pub revision: u64,
    /// The tenants that have settings.
    pub tenants: u64,
    /// The repositories.
    pub repositories: u64,
    /// The tables, each with its grants.
    pub tables: u64,
}

impl BackupReport {
    /// Describes the backup in `file`.
    #[must_use]
    pub fn new(file: &Path, backup: &CatalogueBackup) -> Self {
        Self {
            file: file.display().to_string(),
            cluster: format!("{:016x}", backup.cluster.0),
            revision: backup.lineage.revision.0,
            tenants: backup.tenants.len() as u64,
            repositories: backup.repositories.len() as u64,
            tables: backup.tables.len() as u64,
        }
    }

    /// The report as one line.
    #[must_use]
    pub fn text(&self) -> String {
        let tenants = of(self.tenants, "tenant");
        let tables = of(self.tables, "table");
        let repositories = match self.repositories {
            1 => "1 repository".into(),
            count => format!("{count} repositories"),
        };
        format!(
            "{}: revision {} of cluster {}, with {tenants}, {repositories} and the grants of \
             {tables}",
            self.file, self.revision, self.cluster
        )
    }
}

/// Backs up the catalogue to `file`, which is replaced whole or not at all.
///
/// # Errors
/// [`BackupError`], also if the file exists and is not an earlier backup of this cluster. A backup
/// job that runs against an empty or outdated catalogue thus cannot overwrite the file that the
/// rebuild needs.
pub fn write(client: &Client, file: &Path) -> Result<BackupReport, BackupError> {
    let backup = client.catalogue_backup()?;
    let written = match decode(file) {
        Ok(old) if old.cluster != backup.cluster => Err(invalid(format!(
            "it is the backup of another cluster, {:016x}: give another file",
            old.cluster.0
        ))),
        Ok(old) if !follows(&backup, &old) => Err(invalid(
            "this backup is newer than the catalogue, or of another history, and is not replaced: \
             the catalogue may have started from an old copy of its --data; see `mneme status`",
        )),
        Err(error) if file.metadata().is_ok_and(|found| found.len() > 0) => Err(io::Error::other(
            format!("{error}, and is not replaced: give another file"),
        )),
        _ => encode(&backup, file),
    };
    written.map_err(|source| at(file, source))?;
    Ok(BackupReport::new(file, &backup))
}

/// Whether the history of `new` continues that of `old`, or the catalogue was rebuilt since.
fn follows(new: &CatalogueBackup, old: &CatalogueBackup) -> bool {
    let new = &new.lineage;
    let old = &old.lineage;
    new.revision.term() > old.revision.term() || new.revision >= old.revision && new.continues(old)
}

/// Reads a backup.
///
/// # Errors
/// [`BackupError::File`] if the file is missing, damaged, of a newer format, or no backup.
pub fn read(file: &Path) -> Result<CatalogueBackup, BackupError> {
    decode(file).map_err(|source| at(file, source))
}

fn at(file: &Path, source: io::Error) -> BackupError {
    let path = file.to_owned();
    BackupError::File { path, source }
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Builds the bytes of a backup file: the header line with the checksum, and then `json`.
fn framed(json: &str) -> Vec<u8> {
    let body = format!("{json}\n");
    let crc = crc32c::crc32c(body.as_bytes());
    format!("{MAGIC} {FORMAT} {crc:08x}\n{body}").into_bytes()
}

/// Encodes a backup file with compact JSON, because it is sent to a node in one message.
pub(crate) fn to_bytes(backup: &CatalogueBackup) -> Vec<u8> {
    framed(&serde_json::to_string(backup).expect("it holds only plain values"))
}

fn encode(backup: &CatalogueBackup, file: &Path) -> io::Result<()> {
    mneme_proto::repository::check_local(file).map_err(io::Error::other)?;
    let folder = file.parent().filter(|folder| *folder != Path::new(""));
    let folder = folder.unwrap_or(Path::new("."));
    let opened = File::open(folder)?;
    let mut temporary = tempfile::NamedTempFile::new_in(folder)?;
    temporary.write_all(&framed(&serde_json::to_string_pretty(backup)?))?;
    temporary.as_file().sync_all()?;
    temporary.persist(file)?;
    opened.sync_all()
}

fn decode(file: &Path) -> io::Result<CatalogueBackup> {
    let mut bytes = Vec::new();
    (File::open(file)?.take(BACKUP_BYTES_MAX)).read_to_end(&mut bytes)?;
    from_bytes(&bytes)
}

/// Checks and decodes the contents of a file.
pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<CatalogueBackup> {
    let rest = bytes.strip_prefix(MAGIC.as_bytes());
    let rest = rest.ok_or_else(|| invalid("it was not written by `mneme catalogue backup`"))?;
    let rest = String::from_utf8_lossy(rest);
    let (head, body) = rest.split_once('\n').unwrap_or_default();
    let crc = format!("{:08x}", crc32c::crc32c(body.as_bytes()));
    match Vec::from_iter(head.split_whitespace())[..] {
        [FORMAT, found] if found == crc => Ok(serde_json::from_str(body)?),
        [format, ..] if format != FORMAT => Err(invalid(format!(
            "it is of format {format}, and this release reads {FORMAT}: use a newer release"
        ))),
        _ => Err(invalid("it is damaged, or has been edited")),
    }
}

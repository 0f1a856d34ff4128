//! Why an operation failed. Each error displays as one line: what, where, what to do.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use mneme_client::ClientError;
use mneme_client::blocking::Table;
use mneme_files::{FileError, KeysError};
use mneme_proto::cache::not_for_caches;
use mneme_proto::map::{TableMap, TierChoice};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

/// A refusal that was predicted without asking the cluster, with a message about the operation.
#[derive(Debug, thiserror::Error)]
#[error("{line}")]
pub struct Refused {
    line: String,
    /// What the cluster would have answered.
    pub refusal: Refusal,
}

impl Refused {
    pub(crate) fn new(line: String, refusal: Refusal) -> Self {
        Self { line, refusal }
    }
}

/// Why an import, a publish, a job or an erasure failed, or the rows of a restore were not stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The options contradict each other or the table.
    #[error("{0}")]
    Options(String),
    /// The file is unreadable or damaged, or holds no rows.
    #[error(transparent)]
    File(#[from] FileError),
    /// Keys repeat, or two string ids have the same hash.
    #[error("{origin}: {cause}")]
    Keys {
        /// The file and column that hold the keys.
        origin: String,
        /// The keys concerned.
        cause: KeysError,
    },
    /// The rows or keys of the file do not fit the table.
    #[error("{0}")]
    Mismatch(String),
    /// The table is missing, exists already, is in another state, or has no room.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// A call to the cluster failed.
    #[error("{}{cause}", context.as_ref().map_or(String::new(), |what| format!("{what}: ")))]
    Client {
        /// What the operation was doing, where the cause does not say it.
        context: Option<String>,
        /// The client's error.
        cause: Box<ClientError>,
    },
    /// The repository through which a version is published has failed, or a node that reads it.
    #[error(transparent)]
    Staging(Box<dyn std::error::Error + Send + Sync>),
    /// The caller's progress function stopped the operation.
    #[error(
        "interrupted before all rows were stored: run it again, because a mutable table that it \
         was filling may be incomplete; no version was published"
    )]
    Interrupted,
}

impl AdminError {
    /// The cluster's refusal behind this error, whether it was received or foreseen.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refused) => Some(&refused.refusal),
            Self::Client { cause, .. } => cause.refusal(),
            _ => None,
        }
    }

    /// Puts `what` before the message of an error that came from the cluster.
    pub(crate) fn about(self, what: impl Display) -> Self {
        match self {
            Self::Refused(Refused { line, refusal }) => {
                Refused::new(format!("{what}: {line}"), refusal).into()
            }
            Self::Client { cause, .. } => Self::Client {
                context: Some(what.to_string()),
                cause,
            },
            other => other,
        }
    }
}

impl From<ClientError> for AdminError {
    fn from(cause: ClientError) -> Self {
        Self::Client {
            context: None,
            cause: Box::new(cause),
        }
    }
}

impl From<Refusal> for AdminError {
    fn from(refusal: Refusal) -> Self {
        Refused::new(refusal.to_string(), refusal).into()
    }
}

/// Why an export failed. The file is then unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The options contradict each other or the table.
    #[error("{0}")]
    Options(String),
    /// The file cannot be written, or its format cannot hold the rows.
    #[error(transparent)]
    File(#[from] FileError),
    /// A call to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Shards are out of service, and the export is not partial.
    #[error("{0}")]
    MissingShards(String),
    /// The table got another version, or lost rows, while it was read.
    #[error("{0}")]
    Changed(String),
}

/// Refuses the operation `what` on a cache. Nodes cannot refuse it: they see only ordinary pulls.
pub(crate) fn check_not_cache(table: &Table, what: &str) -> Result<(), ClientError> {
    match table.map().options.cache_layout {
        Some(_) => Err(not_for_caches(what, &table.spec().full_name()).into()),
        None => Ok(()),
    }
}

/// Refuses a `--tier` that an existing table does not have.
pub(crate) fn check_same_tier(
    target: &TableMap,
    tier: Option<TierChoice>,
) -> Result<(), AdminError> {
    let has = target.options.tier_of(&target.spec);
    let Some(wanted) = tier.filter(|tier| *tier != has) else {
        return Ok(());
    };
    let name = target.spec.full_name();
    Err(AdminError::Mismatch(format!(
        "table '{name}' has the tier {has}: leave --tier out, or run `mneme table set {name} \
         --tier {wanted}`"
    )))
}

/// Refuses a `--nodes` that an existing table was not created with.
pub(crate) fn check_same_nodes(target: &TableMap, nodes: Option<u32>) -> Result<(), AdminError> {
    match nodes.filter(|&nodes| nodes == 0 || nodes != target.options.nodes) {
        None => Ok(()),
        Some(nodes) => Err(AdminError::Mismatch(format!(
            "table '{}' was not created with --nodes {nodes}, and stays on its nodes: leave \
             --nodes out, or use a new table",
            target.spec.full_name()
        ))),
    }
}

/// The refusal for a table that something else has changed during an operation.
pub(crate) fn table_conflict(spec: &TableSpec, why: impl Into<String>) -> Refusal {
    Refusal::conflict(format!("table '{}'", spec.full_name()), why)
}

/// Returns a function that adds the file's path to an I/O error.
pub(crate) fn io_error(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> FileError {
    move |source| FileError::Io {
        path: path.into(),
        source,
    }
}

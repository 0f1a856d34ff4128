//! Why a snapshot was not taken, restored, verified or deleted.

use std::fmt::Display;

use mneme_client::{ClientError, NodeFault};
use mneme_files::FileError;
use mneme_proto::conversion::Conversion;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::Code;

use super::CreatedAll;
use crate::{AdminError, Refused};

/// Why a snapshot was not taken, restored, verified or deleted. It displays as one line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The options contradict each other, the snapshot or the table.
    #[error("{0}")]
    Options(String),
    /// A snapshot's files cannot be written or read on this host, or its name is taken or unknown.
    #[error(transparent)]
    Files(#[from] mneme_snapshot::Error),
    /// The file of a delta cannot be written.
    #[error(transparent)]
    Delta(#[from] FileError),
    /// The table exists already, is protected, or does not fit. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// A call to the cluster failed.
    #[error(transparent)]
    Client(Box<ClientError>),
    /// A node has refused its part, or has failed.
    #[error("node '{node}': {fault}")]
    Node {
        /// The node's name.
        node: String,
        /// Its refusal, or why it did not answer.
        fault: Box<NodeFault>,
    },
    /// The caller has cancelled the operation.
    #[error("the operation was interrupted")]
    Interrupted,
    /// A snapshot of all tables exists, but it is incomplete, or older ones were not pruned.
    #[error("{}", .0.shortfall())]
    Incomplete(Box<CreatedAll>),
    /// Another error, with what it means for the operation as a whole.
    #[error("{outcome}: {cause}")]
    During {
        /// What has become of the snapshot or the table.
        outcome: String,
        /// The error.
        cause: Box<Self>,
    },
}

impl SnapshotError {
    /// The underlying error, without the context that `During` adds.
    #[must_use]
    pub fn root(&self) -> &Self {
        match self {
            Self::During { cause, .. } => cause.root(),
            other => other,
        }
    }

    /// The cluster's refusal behind this error, whether it was received or foreseen.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self.root() {
            Self::Refused(refused) => Some(&refused.refusal),
            Self::Client(cause) => cause.refusal(),
            Self::Node { fault, .. } => match &**fault {
                NodeFault::Refused(refusal) => Some(refusal),
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether a snapshot's file is missing or changed, as opposed to out of reach.
    pub(super) fn is_damage(&self) -> bool {
        match self.refusal() {
            Some(refusal) => refusal.has_code(Code::SnapshotDamaged),
            None => matches!(
                self.root(),
                Self::Files(mneme_snapshot::Error::Damaged { .. })
            ),
        }
    }

    /// Whether rows were found not to fit the memory, the disks or a quota.
    pub(super) fn is_lack_of_room(&self) -> bool {
        matches!(self, Self::Refused(_))
            || matches!(self.refusal(), Some(Refusal::OverQuota { .. }))
    }

    /// Whether a node's process has ended or cannot be reached.
    pub(super) fn is_node_gone(&self) -> bool {
        use NodeFault::{Dead, Lost, Unreachable};
        match self.root() {
            Self::Node { fault, .. } => matches!(**fault, Dead | Lost(_) | Unreachable(_)),
            _ => false,
        }
    }

    pub(super) fn during(self, outcome: impl Display) -> Self {
        Self::During {
            outcome: outcome.to_string(),
            cause: Box::new(self),
        }
    }

    pub(super) fn of_node(node: &str, fault: NodeFault) -> Self {
        Self::Node {
            node: node.to_owned(),
            fault: Box::new(fault),
        }
    }

    /// The error for a node's answer of the wrong kind.
    pub(super) fn unexpected(node: &str) -> Self {
        let why = "its answer does not fit the request".into();
        Self::of_node(node, NodeFault::Malformed(why))
    }
}

impl From<ClientError> for SnapshotError {
    fn from(cause: ClientError) -> Self {
        Self::Client(Box::new(cause))
    }
}

impl From<Refusal> for SnapshotError {
    fn from(refusal: Refusal) -> Self {
        Refused::new(refusal.to_string(), refusal).into()
    }
}

/// Converts the errors of the loader of versions, and of the checks for free memory.
impl From<AdminError> for SnapshotError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Refused(refused) => Self::Refused(refused),
            AdminError::Client { cause, .. } => Self::Client(cause),
            AdminError::Interrupted => Self::Interrupted,
            AdminError::Staging(cause) => match cause.downcast() {
                Ok(own) => *own,
                Err(other) => Self::Options(other.to_string()),
            },
            other => Self::Options(other.to_string()),
        }
    }
}

/// Converts the errors of a version that is published through a repository.
impl From<SnapshotError> for AdminError {
    fn from(error: SnapshotError) -> Self {
        match (error.refusal().cloned(), error) {
            (_, SnapshotError::Options(why)) => Self::Options(why),
            (_, SnapshotError::Client(cause)) => (*cause).into(),
            (_, SnapshotError::Interrupted) => Self::Interrupted,
            (Some(Refusal::Schema { field, why }), _) if field == Conversion::FIELD => {
                Self::Mismatch(why)
            }
            (Some(Refusal::Snapshot { .. }) | None, error) => Self::Staging(error.into()),
            (Some(refusal), error) => Refused::new(error.to_string(), refusal).into(),
        }
    }
}

//! Why a node does not start, or stops by itself.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use mneme_memory::PoolError;
use mneme_net::NetError;
use mneme_net::catalogue::CatalogueError;
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;

use super::directory::DataError;
use crate::log::LogError;

/// Why a node did not start, or stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The node's options are invalid.
    #[error("{0}")]
    Options(String),
    /// A pool cannot be opened.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The manifest of the write-ahead log is of a newer format.
    #[error(transparent)]
    DamagedLog(LogError),
    /// The folder of the write-ahead log cannot be used.
    #[error(transparent)]
    Log(LogError),
    /// The network cannot be used.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The catalogue was not reached.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// The catalogue refused the node.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The HTTP service cannot listen.
    #[error("cannot serve HTTP at {addr}: {source}")]
    Http {
        /// The address.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The catalogue that the node waited for was rebuilt, and the node can be started again.
    #[error("the catalogue was rebuilt: start the node again")]
    Rebuilt,
    /// A thread or runtime could not be made.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

impl From<LogError> for NodeError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Damaged { .. } => Self::DamagedLog(error),
            _ => Self::Log(error),
        }
    }
}

/// Records whether the node is stopping by itself, and why. Only the first reason is kept.
#[derive(Debug, Default)]
pub(crate) struct Stop(watch::Sender<Option<Arc<NodeError>>>);

impl Stop {
    /// Ends the node.
    pub(crate) fn request(&self, error: NodeError) {
        self.0.send_if_modified(|reason| {
            if reason.is_some() {
                return false;
            }
            match &error {
                NodeError::Rebuilt => tracing::info!("the catalogue was rebuilt"),
                error => tracing::error!(%error, "the node stops"),
            }
            *reason = Some(Arc::new(error));
            true
        });
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until the node stops by itself.
    pub(crate) async fn reason(&self) -> Arc<NodeError> {
        let mut reasons = self.0.subscribe();
        let reason = reasons.wait_for(Option::is_some).await;
        match reason.map(|reason| reason.clone()) {
            Ok(Some(error)) => error,
            // The sender is in `self`, so the channel cannot close.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

/// The refusal for something that should not happen.
pub(crate) fn internal(error: impl std::fmt::Display) -> Refusal {
    Refusal::internal(error.to_string())
}

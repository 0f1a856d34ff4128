//! Registered buffers, and what a client tells of RDMA, for blocking callers.

use std::sync::Arc;

use mneme_net::rdma::{Landing, Memory, RdmaError};
use zerocopy::{FromBytes, IntoBytes};

use super::Client;
use crate::{ClientError, RdmaPortTest, RdmaStats, Registered};

impl Client {
    /// See [`crate::Client::register`].
    #[must_use]
    pub fn register<T>(&self, buffer: Vec<T>) -> Registered<T>
    where
        T: FromBytes + IntoBytes + Send + Sync + 'static,
    {
        self.inner.register(buffer)
    }

    #[doc(hidden)]
    pub fn register_memory(&self, memory: Memory) -> Result<Arc<Landing>, RdmaError> {
        self.inner.register_memory(memory)
    }

    /// See [`crate::Client::test_rdma`].
    ///
    /// # Errors
    /// As there.
    pub fn test_rdma(&self, node: &str) -> Result<Vec<RdmaPortTest>, ClientError> {
        self.drive(self.inner.test_rdma(node))
    }

    /// See [`crate::Client::rdma_stats`].
    #[must_use]
    pub fn rdma_stats(&self) -> RdmaStats {
        self.inner.rdma_stats()
    }
}

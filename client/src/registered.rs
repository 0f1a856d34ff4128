//! Buffers of callers that RDMA READs land in without a copy.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use mneme_net::rdma::{Landing, Memory, RdmaError, Shared};
use zerocopy::{FromBytes, IntoBytes};

use crate::client::Client;
use crate::paths::adapter::RdmaStats;

/// A buffer for pulls, made by [`Client::register`]. It is used as a slice, whole or in parts.
#[derive(Debug)]
pub struct Registered<T> {
    landing: Result<Arc<Landing>, RdmaError>,
    buffer: Shared<T>,
}

impl<T> Registered<T> {
    /// Why the device does not write the buffer itself, if it does not. Pulls then copy rows into
    /// it, as into any other.
    #[must_use]
    pub fn fault(&self) -> Option<&RdmaError> {
        self.landing.as_ref().err()
    }
}

impl<T> Deref for Registered<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.buffer
    }
}

impl<T> DerefMut for Registered<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.buffer
    }
}

impl Client {
    /// Pins a buffer for this client's RDMA device, so that rows which are READ into it are not
    /// copied. That blocks, longer for a larger buffer: register once, and pull many times. Without
    /// a device the buffer serves all the same.
    ///
    /// Nothing writes the buffer after a pull has ended or its future was dropped. A pull that ends
    /// before its READs do waits for them for a millisecond, and then destroys their queue pair.
    /// Do not leak a pull's future, as `mem::forget` does: its rows would land under later readers.
    #[must_use]
    pub fn register<T>(&self, buffer: Vec<T>) -> Registered<T>
    where
        T: FromBytes + IntoBytes + Send + Sync + 'static,
    {
        let (buffer, memory) = Shared::new(buffer);
        Registered {
            landing: self.register_memory(memory),
            buffer,
        }
    }

    /// The same for bindings, with memory of their language's.
    #[doc(hidden)]
    pub fn register_memory(&self, memory: Memory) -> Result<Arc<Landing>, RdmaError> {
        self.cluster().nodes.adapter().register(memory)
    }

    /// What this client has done over RDMA.
    #[must_use]
    pub fn rdma_stats(&self) -> RdmaStats {
        self.cluster().nodes.adapter().stats()
    }
}

//! Caller-owned buffers that RDMA READs write into directly, without a copy, and the client's RDMA
//! test and statistics.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

use mneme_net::rdma::{DeviceMemory, Landing, Memory, RdmaError, Shared};
use mneme_proto::refusal::Refusal;
use zerocopy::{FromBytes, IntoBytes};

use crate::client::Client;
use crate::error::ClientError;
use crate::options::PullOptions;
use crate::paths::adapter::{Adapter, RdmaStats};
use crate::paths::frames::rdma_test::{RdmaPortTest, test_ports};
use crate::table::Table;

/// A buffer for pulls, made by [`Client::register`]. It is used as a slice, whole or in parts.
#[derive(Debug)]
pub struct Registered<T> {
    landing: Result<Arc<Landing>, RdmaError>,
    buffer: Shared<T>,
}

impl<T> Registered<T> {
    /// Why registration with the device failed, if it did. Pulls then copy rows into the buffer, as
    /// they do for an ordinary one.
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

/// Device memory that [`Client::register_device`] has registered. Dropping it deregisters it.
#[derive(Debug)]
pub struct DeviceBuffer {
    landing: Arc<Landing>,
    adapter: Weak<Adapter>,
}

impl DeviceBuffer {
    /// The buffer's size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.landing.bytes()
    }

    /// Names the GPU that has the memory by its PCI address, such as `0000:3b:00.0`. Pulls into the
    /// buffer then use only the cards that are nearest to it, of those that reach a node.
    ///
    /// # Errors
    /// [`RdmaError::NoGpu`] if sysfs has no such device. The buffer can still be used.
    pub fn set_gpu(&self, pci_address: &str) -> Result<(), RdmaError> {
        self.landing.set_gpu(pci_address)
    }
}

#[mneme_macros::blocking]
impl Table {
    /// Pulls rows of a sealed dense table into device memory, by one RDMA READ for each key. They
    /// land as they are stored, in request order, from `offset` on. The CPU does not touch them,
    /// and nothing writes them after the call has ended or its future was dropped.
    ///
    /// Work on the device that uses the range must have ended before the call. Work that is
    /// submitted after it sees the rows. Concurrent pulls may fill different ranges of a buffer.
    ///
    /// ```no_run
    /// # use mneme_client::{Client, DeviceMemory, PullOptions, Table};
    /// # async fn serve(client: &Client, table: &Table, dma_buf: std::os::fd::OwnedFd)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let buffer = client.register_device(DeviceMemory::dma_buf(dma_buf, 0, 1 << 20))?;
    /// table.pull_to_device(&[7, 42, 7], &buffer, 0, &PullOptions::default()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::NotDirect`], before any write, if READs cannot bring the rows. Otherwise as
    /// [`Table::pull`]; the contents of the range are then unspecified.
    #[blocking(busy_poll)]
    pub async fn pull_to_device(
        &self,
        keys: &[u64],
        buffer: &DeviceBuffer,
        offset: usize,
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        if buffer.adapter.as_ptr() != Arc::as_ptr(self.cluster().nodes.adapter()) {
            let why = "another client has registered it: register it with the table's client";
            return Err(Refusal::schema("the device buffer", why).into());
        }
        let args = self.pull_args(keys, &mut [], &mut [], options);
        args.run_to_device((&buffer.landing, offset)).await
    }
}

#[mneme_macros::blocking]
impl Client {
    /// Pins a buffer for this client's RDMA device, so that RDMA READs write rows into it without a
    /// copy. The call blocks, longer for a larger buffer, so register once and pull many times.
    /// Without a device the result works as an ordinary buffer.
    ///
    /// Nothing writes the buffer after a pull has ended or its future was dropped. A pull that ends
    /// before its READs do waits for them for a millisecond, and then destroys their queue pair. Do
    /// not leak a pull's future, as `mem::forget` does: its READs could write the buffer during
    /// later use.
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

    /// Registers memory of a GPU with this client's RDMA ports that accept it, as the target of
    /// [`Table::pull_to_device`]. The call blocks, so register once and pull many times. On a host
    /// with several cards, call [`DeviceBuffer::set_gpu`] next.
    ///
    /// # Errors
    /// The client has no RDMA port, or all cards refuse the memory.
    pub fn register_device(&self, memory: DeviceMemory) -> Result<DeviceBuffer, RdmaError> {
        let adapter = self.cluster().nodes.adapter();
        Ok(DeviceBuffer {
            landing: adapter.register_device(memory)?,
            adapter: Arc::downgrade(adapter),
        })
    }

    /// Registers memory that a language binding owns.
    #[doc(hidden)]
    pub fn register_memory(&self, memory: Memory) -> Result<Arc<Landing>, RdmaError> {
        self.cluster().nodes.adapter().register(memory)
    }

    /// Finds out which RDMA ports of this host reach the node of this name, and measures latency
    /// and bandwidth on each. It also tries the features that mneme uses, and compares the bytes
    /// that arrive. It takes about a second for each port, and reads no rows of a table.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if no such node is alive; [`ClientError::Node`] if either
    /// host has no port that is up.
    pub async fn test_rdma(&self, node: &str) -> Result<Vec<RdmaPortTest>, ClientError> {
        let nodes = self.live_nodes().await?;
        let Some(found) = nodes.iter().find(|found| *found.route.name == *node) else {
            let why = "no node of this name is alive: see `mneme status`";
            return Err(Refusal::schema(format!("node '{node}'"), why).into());
        };
        let tested = test_ports(&self.cluster().nodes.to(&found.route).quic).await;
        tested.map_err(|why| ClientError::Node {
            node: node.into(),
            why,
        })
    }

    /// This client's RDMA statistics.
    #[must_use]
    pub fn rdma_stats(&self) -> RdmaStats {
        self.cluster().nodes.adapter().stats()
    }
}

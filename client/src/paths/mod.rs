//! Paths: the ways to reach a node's rows.
//!
//! * [`choice`]: which path a call takes, from what each is expected to cost ([`cost`]).
//! * [`frames`]: a request and its answer in frames, by QUIC or RDMA to any node, by a Unix
//!   socket on this host.
//! * [`rows`]: rows of nodes on this host, or in a shared pool, read in place under a [`lease`].
//! * [`remote`]: the same of other hosts, by RDMA READ. [`adapter`] is the device.
//!
//! A path that fails falls back to QUIC within the call.

pub(crate) mod adapter;
pub(crate) mod choice;
pub(crate) mod cost;
pub(crate) mod frames;
pub mod lease;
pub(crate) mod remote;
pub(crate) mod rows;

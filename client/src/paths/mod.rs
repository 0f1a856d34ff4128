//! Paths: the ways to reach a node's rows.
//!
//! * [`choice`]: chooses a call's path by its expected [`cost`].
//! * [`frames`]: requests and answers as frames, over QUIC, TCP or RDMA to any node, or over a
//!   Unix socket on this host.
//! * [`rows`]: reads rows in place, under a [`lease`], from nodes on this host or in a shared pool.
//! * [`remote`]: reads rows of other hosts by RDMA READ. [`adapter`] owns the device.
//!
//! A path that fails falls back to QUIC within the call.

pub(crate) mod adapter;
pub(crate) mod choice;
pub(crate) mod cost;
pub(crate) mod frames;
pub mod lease;
pub(crate) mod remote;
pub(crate) mod rows;

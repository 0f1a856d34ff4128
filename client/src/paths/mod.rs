//! Paths: the ways to reach a node's rows.
//!
//! * [`choice`]: which path a call takes, from what each is expected to cost ([`cost`]).
//! * [`frames`]: a request and its answer in frames, by QUIC to any node, by a Unix socket on this
//!   host.
//! * [`rows`]: rows of nodes on this host, or in a shared pool, read in place under a [`lease`].
//!
//! A path that fails falls back to QUIC within the call.

pub(crate) mod choice;
pub(crate) mod cost;
pub(crate) mod frames;
pub mod lease;
pub(crate) mod rows;

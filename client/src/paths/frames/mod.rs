//! Sends one frame to a node and receives its answer, over the cheapest path that carries frames.
//! All requests to nodes go through this module. Each file imports only those listed below it.
//!
//! * [`sending`]: a frame of a push or of sums on its way.
//! * [`together`]: lets the calls of one caller share frames.
//! * [`flight`]: a frame on its way, with or without the runtime.
//! * [`exchange`]: sends a frame, and hedges it over QUIC. [`repeat`] gives the outcome then.
//! * [`ranking`]: chooses a frame's path.
//! * [`links`]: one entry for each incarnation of a node, with the state of all its paths.
//! * [`requests`]: the pulls and pushes of one frame, and their answers.
//! * [`coalescer`]: joins requests into shared frames.
//! * [`tcp`]: frames over TCP connections beside the QUIC links.
//! * [`socket`]: frames over the Unix socket of a node on this host, and the lease on its memory.
//! * [`pool`]: the lease on a pool that a node on another host shares with this one.
//! * [`rdma_path`]: opens and closes an [`rdma_session`], the queue pairs for frames or READs.
//! * [`probes`]: a node's round-trip time, and whether it answers at all.
//! * [`quic`]: the links that every node has, and that set the other paths up.
//! * [`io_threads`]: the threads that drive these links. [`message`]: frames and their outcomes.

pub(crate) mod coalescer;
pub(crate) mod exchange;
pub(crate) mod flight;
mod io_threads;
pub(crate) mod links;
pub(crate) mod message;
pub(crate) mod pool;
mod probes;
mod quic;
mod ranking;
pub(crate) mod rdma_features;
pub(crate) mod rdma_path;
pub(crate) mod rdma_rail;
mod rdma_routes;
pub(crate) mod rdma_session;
pub(crate) mod rdma_test;
mod repeat;
pub(crate) mod requests;
pub(crate) mod sending;
pub(crate) mod socket;
mod tcp;
pub(crate) mod together;

/// What [`coalescer`] builds on.
mod sync {
    pub(super) use std::sync::Mutex;
    pub(super) use std::sync::atomic::{AtomicBool, AtomicU64};

    pub(super) use mneme_host::sync::lock;

    pub(super) use crate::limits::SPARE_FRAMES_MAX;
}

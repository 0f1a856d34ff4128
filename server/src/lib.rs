//! The storage node: keeps shards of tables in memory, answers pulls, orders and applies pushes.
//!
//! *How it is built.* What rows and frames pass through is in [`mneme_server_core`], whose public
//! modules this crate exports. It adds what works in the background, and is optimized for size:
//!
//! * [`node`] is one process in its cluster: its connection to the catalogue, the shards that it
//!   makes and drops, loads, seals and the data directory.
//! * `http` has the probes and the metrics, and `preflight` checks the host before a start.
//! * `start` puts them together with the core's serving threads.
//!
//! *Who calls it.* `cli` starts nodes ([`Node::start`]); `benches` drives [`shard`] in process. It
//! imports `proto`, `memory`, `net` and `snapshot`, never `meta`: the catalogue is a remote peer.
//!
//! *What it promises.* All that the core does. Rows that were lost with an earlier process of the
//! node are never served as an empty shard.

#![forbid(unsafe_code)]
// The simulation runs this crate, so time, randomness and fsyncs must come from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(test)]
#[macro_use]
#[path = "../../tests/src/assertions.rs"]
mod assertions;
mod http;
pub mod node;
pub mod preflight;
mod start;
#[cfg(test)]
#[allow(dead_code, unused_imports, reason = "the core's tests use the rest")]
#[path = "../../server/core/src/testing.rs"]
mod testing;

pub use mneme_server_core::{
    Engine, Moment, Scratch, caches, clock, contention, engine, limits, log, metrics, optimizer,
    pools, replica, shard, sharing, tables,
};
use mneme_server_core::{bulk, disk_health, parallel, resources, senders, service, snapshots};
pub use node::{Node, NodeError, check_directory};
#[cfg(mneme_simulation)]
pub use start::run_simulated;
pub use start::{NodeHandle, NodeOptions, NodeSettings};

//! The storage node: keeps shards of tables in memory, answers pulls, orders and applies pushes.
//!
//! *How it is built.* From the inside out; imports run in this direction only:
//!
//! * [`optimizer`] is the arithmetic, [`shard`] the core of one shard, sans-io: pushes become
//!   entries of a log that carry effects, entries are committed and applied (I-1, I-2, I-10).
//! * [`replica`] drives a shard's log, also sans-io: it replicates entries and commits them.
//! * [`log`] keeps entries and checkpoints on disk, and recovers shards from them.
//! * [`caches`] has the directory of a shard of a cache, also sans-io (I-14).
//! * [`tables`] is what a request finds: immutable views of tables, with their grants and limits.
//! * `snapshots` has the points of the snapshots that are being taken, and gives their rows.
//! * `gate` shares a serving thread among tenants.
//! * [`engine`] turns a frame into its answer, and keeps the tenants' rates and budgets.
//! * [`sharing`] hands regions to clients on the node's host, under leases, and keeps dropped ones
//!   until nobody can be reading them. For other hosts it keeps queue pairs and registered memory.
//! * [`node`] is one process in its cluster: its connection to the catalogue, the shards that it
//!   makes and drops, loads, seals and the data directory. It works in the background.
//! * `service` has the serving threads: they read frames, ask [`tables::access`] who may do what,
//!   and send answers. What may take long goes to the background.
//! * `start` puts them together.
//!
//! *Who calls it.* `cli` starts nodes ([`Node::start`]); `benches` drives [`shard`] in process. It
//! imports `proto`, `memory`, `net` and `snapshot`, never `meta`: the catalogue is a remote peer.
//!
//! *What it promises.*
//!
//! * A push part takes effect once, whole or not at all, and the same bytes over the same log
//!   give the same rows on any machine (I-2, I-10).
//! * Mutable rows are served under a live lease and the shard's epoch alone (I-3); a pull reads
//!   one sealed generation or is refused (I-8); an answer holds bytes of the asked rows, of the
//!   table's default row, or zeros (I-5, I-13).
//! * A push is applied and acknowledged when every listed copy holds it: with durability `disk`,
//!   after each copy's fsync (I-1).
//! * Rows that were lost with an earlier process of the node are never served as an empty shard.
//! * A request is answered only as far as its table's grants allow. A client without a grant is
//!   answered as if the table did not exist (I-13).
//! * Requests are checked against limits before anything is allocated for them, and replies have
//!   their own memory budget (I-12).

#![forbid(unsafe_code)]
// The simulation runs this crate, so time, randomness and fsyncs must come from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(test)]
#[macro_use]
#[path = "../../tests/src/assertions.rs"]
mod assertions;
pub mod caches;
pub mod clock;
pub mod contention;
mod disk_health;
pub mod engine;
mod gate;
mod http;
pub mod limits;
pub mod log;
pub mod metrics;
pub mod node;
pub mod optimizer;
mod parallel;
pub mod pools;
#[doc(hidden)]
pub mod preflight;
pub mod replica;
mod resources;
mod service;
pub mod shard;
pub mod sharing;
mod snapshots;
mod start;
pub mod tables;
#[cfg(test)]
mod testing;
mod traffic;

pub use clock::Moment;
pub use engine::{Engine, Scratch};
pub use node::{Node, NodeError, check_directory};
#[cfg(mneme_simulation)]
pub use start::run_simulated;
pub use start::{NodeHandle, NodeOptions, NodeSettings};

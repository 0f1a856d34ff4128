//! The part of a storage node that rows and frames pass through: shards, their logs and replicas,
//! and the threads that answer pulls and pushes. Releases optimize it fully.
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
//! * `service` has the serving threads: they read frames, ask [`tables::access`] who may do what,
//!   and send answers. What may take long goes to the background.
//! * `senders` sends entries to backups, and `bulk` has the background's loops over many rows.
//!
//! *Who calls it.* Only `mneme-server`, which adds the catalogue and the data directory, and
//! exports the public modules under its own name. Programs use those names. The crate knows no
//! catalogue: it reaches the rest of the node through `dyn` traits.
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
//! * A request is answered only as far as its table's grants allow. A client without a grant is
//!   answered as if the table did not exist (I-13).
//! * Requests are checked against limits before anything is allocated for them, and replies have
//!   their own memory budget (I-12).

#![forbid(unsafe_code)]
// The simulation runs this crate, so time, randomness and fsyncs must come from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(test)]
#[macro_use]
#[path = "../../../tests/src/assertions.rs"]
mod assertions;
pub mod bulk;
pub mod caches;
pub mod clock;
pub mod contention;
pub mod disk_health;
pub mod engine;
mod gate;
pub mod limits;
pub mod log;
pub mod metrics;
pub mod optimizer;
pub mod parallel;
pub mod pools;
pub mod replica;
pub mod resources;
pub mod senders;
pub mod service;
pub mod shard;
pub mod sharing;
pub mod snapshots;
pub mod tables;
#[cfg(test)]
mod testing;
mod traffic;

pub use clock::Moment;
pub use engine::{Engine, Scratch};

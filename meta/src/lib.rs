//! The catalogue: a Raft-replicated record of where every row of every table lives.
//!
//! * [`state`]: the state machine, without I/O: nodes and their incarnations, tables, shards with
//!   their replica sets, regions as their nodes reported them, and the changes that watchers
//!   follow. Commands in, outcomes out.
//! * [`planner`]: decides which copies are made again or moved, without I/O.
//! * [`raft`], [`log_store`], [`state_machine`]: openraft over one redb file, with an fsync per
//!   commit.
//! * [`records`]: Raft's entries, votes and snapshots as members store and send them.
//! * [`elections`]: decides when a member starts an election, so that a healthy leader is not
//!   deposed.
//! * [`network`]: Raft's messages between members, over mutual TLS.
//! * [`service`]: the async shell: accepts links, turns requests into commands or reads, and
//!   answers them.
//! * [`metrics`]: what `/metrics` shows.
//!
//! `cli` runs the catalogue (`mneme meta`, `mneme dev`). `server` and `client` send it the requests
//! of `mneme_proto::control` over links. The catalogue is never on the data path of a pull or a
//! push (I-9).
//!
//! Guarantees: an acknowledged change is on disk and survives `kill -9`; a refused change has no
//! effect; ids of tables, nodes, incarnations and generations are never reused (I-6); a sealed
//! generation is published whole or not at all (I-8); a watcher receives every change after its
//! revision, or is told that it must reload.
//!
//! A catalogue has one, three or five members and is available while a majority of them runs. The
//! leader answers requests, and the other members redirect to it.

#![forbid(unsafe_code)]
// The simulation runs this crate, so time, randomness and syncs must come from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

// The unit tests share the fixture of `tests/api`, which refers to this crate by its name.
#[cfg(test)]
extern crate self as mneme_meta;

#[cfg(test)]
#[macro_use]
#[path = "../../tests/src/assertions.rs"]
mod assertions;
pub mod elections;
#[cfg(test)]
#[allow(dead_code, reason = "the unit tests need only a part of it")]
#[path = "../tests/api/fixture/mod.rs"]
mod fixture;
pub mod limits;
pub mod log_store;
pub mod metrics;
pub mod network;
pub mod placement;
pub mod planner;
pub mod raft;
pub mod records;
pub mod service;
pub mod state;
pub mod state_machine;

pub use service::{Catalogue, CatalogueOpenError, CatalogueOptions, Clock, Member, MemberSetup};

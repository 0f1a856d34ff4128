//! Tests of several crates together, most of them with the real binary. They are one program, so
//! that the client's generic code is compiled once. Each module is a suite:
//! `cargo nextest run --test suites durability::` runs one.

#![deny(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

#[macro_use]
extern crate mneme_tests;

mod availability;
mod bundles;
mod caches;
mod certificates;
mod cli;
mod clients;
mod counts;
mod cxl;
mod disaster;
mod disk;
mod durability;
mod emptied;
mod engram;
mod faults;
mod files;
mod fuzz;
mod grants;
mod handles;
mod history;
mod hostile;
mod last_copies;
mod loader;
mod members;
mod membership;
mod networks;
mod numerics;
mod outages;
mod paths;
mod pools;
mod programs;
mod rdma;
mod released;
mod remedies;
mod replaced;
mod replicas;
mod retries;
mod snapshots;
mod storm;
mod tagged_fields;
mod threads;
mod versions;

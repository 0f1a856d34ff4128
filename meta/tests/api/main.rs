//! Tests of `mneme-meta` through its public interface. They are one program, which is compiled and
//! linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

#[macro_use]
#[path = "../../../tests/src/assertions.rs"]
mod assertions;
mod bundles;
mod conformance;
mod elections;
mod fail_over;
mod fixture;
mod golden;
mod grants;
mod kill;
mod members;
mod positions;
mod properties;
mod publish;
mod rebuild;
mod repeats;
mod service;
mod sets;
mod site;
mod snapshots;
mod state;

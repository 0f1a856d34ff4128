//! The paths to a row: the same answers by each, leases that end, and what the command line says.
//!
//! Everything runs on one host, so a client may read a node's memory in place (`local`) or ask for
//! frames (`quic`, `tcp`). Where a test is about one of them it forces it.

mod answers;
mod cache;
mod callers;
mod commands;
mod fences;
mod sums;
mod tcp;
mod writers;

use mneme_client::PathChoice;

/// The path choices of the tests that take long. TCP carries the frames that QUIC does.
const PATHS: [PathChoice; 3] = [PathChoice::Local, PathChoice::Quic, PathChoice::Auto];

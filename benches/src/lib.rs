//! Side-by-side measurements of mneme and its peers: same rows, same machine, one run.
//!
//! `make bench` calls the binary `peers`, which starts each peer itself, runs the workloads in
//! turns, and prints tables of rows/s with ratios. Nothing here is a test: a slow machine makes a
//! small figure, not a failure.
//!
//! This is a separate crate, so that users do not build dependencies that only benchmarks need.

pub mod attached;
pub mod bare_gather;
pub mod beside_writer;
pub mod cores;
pub mod cpu_time;
pub mod engine;
pub mod growth;
pub mod large;
pub mod limits;
pub mod network;
pub mod peers;
pub mod pulls;
pub mod report;
pub mod workload;

//! The timed loops of `mneme bench` and `mneme demo`.
//!
//! Only the command line calls this crate, through functions that are not generic. The client's
//! pulls and pushes are compiled in their caller, so they are measured here fully optimized, as in
//! a user's program, while releases do not optimize the command line.

#![forbid(unsafe_code)]

pub mod bench;
pub mod connect;
pub mod demo;
mod draw;
mod figures;
pub mod limits;

pub use draw::{Distribution, KeySpace};
pub use figures::Figures;

//! The command line's code that loops over rows: the timed loops of `mneme bench` and `mneme demo`,
//! files of keys, and rows as text. Releases optimize this crate, and not the rest of that program.
//!
//! Only `mneme-cli` calls it. Generic and async functions are compiled in their caller, so none of
//! them here may loop over rows.

#![forbid(unsafe_code)]

pub mod bench;
pub mod connect;
pub mod demo;
mod draw;
mod figures;
pub mod key_files;
pub mod limits;
pub mod values;

pub use draw::{Distribution, KeySpace};
pub use figures::Figures;

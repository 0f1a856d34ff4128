//! The loops that visit many rows of a table in the background. The node decides when they run.
//! They block their thread, and none is generic, so that they are compiled with this crate's
//! optimization.

pub mod digest;
pub mod fill;
pub mod merge;
pub mod restore;
pub mod scan;
pub mod seal;
pub mod search;
pub mod steps;

//! The frames that carry pulls and pushes: their headers, bodies and batches. They have fixed
//! layouts, and are read in place.

pub mod batch;
pub mod frame;
pub mod sums;
pub mod views;

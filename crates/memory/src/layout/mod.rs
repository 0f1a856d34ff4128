//! The bytes of a region, which writers and readers in all processes agree on: the header page,
//! slots, the buckets of the index, and the sizes that follow from them.

pub(crate) mod buckets;
#[cfg(not(loom))]
pub mod header;
#[cfg(not(loom))]
pub mod plan;
pub(crate) mod slot;
#[cfg(not(loom))]
pub mod words;

//! Tests of `mneme-memory` through its public interface. They are one program, which is compiled
//! and linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

#[macro_use]
#[path = "../../../../tests/src/assertions.rs"]
mod assertions;
mod attached;
mod device;
mod disk;
mod folder;
mod mutable;
mod sealed;
mod support;

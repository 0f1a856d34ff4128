//! Tests of `mneme-server` through its public interface. They are one program, which is compiled
//! and linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

#[macro_use]
#[path = "../../../tests/src/assertions.rs"]
mod assertions;
mod changes;
mod golden;
mod grants;
mod local;
mod node;
mod pulls;
mod sessions;
mod support;

//! Tests of `mneme-net` through its public interface. They are one program, which is compiled and
//! linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

mod calls;
mod expiry;
mod handshake;
mod hostile;
mod links;
mod local;
mod peers;
mod reload;
mod support;
mod tcp;
mod versions;

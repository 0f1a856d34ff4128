//! Tests of `mneme-net` through its public interface. They are one program, which is compiled and
//! linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

#[macro_use]
#[path = "../../../../tests/src/assertions.rs"]
mod assertions;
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
#[path = "../../../../tests/src/tls_client.rs"]
mod tls_client;
mod versions;

//! Version 5 of the wire, which release 0.5.0 speaks. It is the first one with tagged fields. Like
//! [`wire3`](crate::wire3), it needs no translation.

/// This version.
pub const VERSION: u16 = 5;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/5";

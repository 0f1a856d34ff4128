//! Version 6 of the wire, which release 0.6.0 speaks. Like [`wire3`](crate::wire3), it needs no
//! translation.

/// This version.
pub const VERSION: u16 = 6;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/6";

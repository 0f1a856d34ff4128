//! Version 4 of the wire, which release 0.4.0 speaks. It is the last one without tagged fields.
//! Like [`wire3`](crate::wire3), it needs no translation.

/// This version.
pub const VERSION: u16 = 4;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/4";

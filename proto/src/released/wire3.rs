//! Version 3 of the wire, which release 0.3.0 speaks.
//!
//! Later versions only append requests and their answers, and add tagged fields. So all frames of
//! this version keep their bytes and need no translation. `tests/api/golden` checks that.

use bytes::Bytes;

use crate::frame::FrameKind;
use crate::refusal::Refusal;
use crate::translation::Server;

/// This version.
pub const VERSION: u16 = 3;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/3";

/// Checks that a server of this version knows a request.
///
/// # Errors
/// [`Refusal::Version`] if it does not.
pub fn check_request(server: Server, kind: FrameKind, body: &[Bytes]) -> Result<(), Refusal> {
    crate::first_version::check_request(VERSION, server, kind, body)
}

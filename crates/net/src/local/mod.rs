//! Links between processes of one host: the frames of `link` over a Unix socket, which can also
//! pass file descriptors.
//!
//! A Unix socket has no certificates. Instead, the first frame of each connection carries a ticket
//! that the node issued over QUIC, or the session that such a ticket opened. The node's service
//! checks it to identify the peer. A connection carries one request at a time, so answers need no
//! copy and no task that demultiplexes them. A link keeps several connections.
//!
//! The socket has a random name in the abstract namespace. It needs no directory, disappears with
//! its node, and is visible only in the node's network namespace. For clients in other containers
//! it can be a file in a directory that they share.

mod file;
mod link;
mod listener;
mod stream;

pub use link::{HeldLink, LocalLink};
pub use listener::{LocalArrival, LocalBuffers, LocalListener, LocalRequest, LocalRequests};
pub use mneme_host::boot_id;

//! Links between processes of one host: the frames of `link` over a Unix socket, with files.
//!
//! A Unix socket knows no certificate. The first frame of each connection carries a ticket that
//! its node gave out over QUIC, or the session that a ticket opened; the node's service checks it
//! and says who is there. A connection carries one request at a time, so that its answer needs no
//! copy and no task to sort answers out; a link keeps a few of them.
//!
//! The socket's name is random, in the abstract namespace: it needs no folder, ends with its
//! node, and is seen only in the node's network namespace.

mod buffers;
mod link;
mod listener;
mod stream;

pub use link::LocalLink;
pub use listener::{LocalArrival, LocalBuffers, LocalListener, LocalRequest, LocalRequests};

/// Names this host until it starts again, the same in all of its containers; `None` where the
/// system does not say.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim_end().to_owned())
}

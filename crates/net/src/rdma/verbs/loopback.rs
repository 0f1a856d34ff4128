//! The self-test of a card, by the `ibverbs` crate: a queue pair sends a message to itself.

use std::io::{self, ErrorKind};

use ibverbs::{ibv_qp_type, ibv_wc};
use mneme_host::clock;

use super::library::Library;
use crate::limits::{RDMA_ACK_TIMEOUT, RDMA_LOOPBACK_WAIT};
use crate::rdma::survey::PortFacts;

const MESSAGE: u64 = u64::from_le_bytes(*b"loopback");

/// Sends a message from the GID with this index to itself.
///
/// # Errors
/// The step that failed, or `Unsupported` for a port or GID that `ibverbs` cannot address.
pub fn send_to_itself(port: &PortFacts, gid: u8) -> io::Result<()> {
    // The crate takes a GID's index for its position among those in use.
    let listed = port.gids.get(usize::from(gid));
    if port.port != 1 || listed.is_none_or(|listed| listed.index != gid) {
        let why = "it needs port 1, and no gap before the GID";
        return Err(io::Error::new(ErrorKind::Unsupported, why));
    }
    let failed = |step| move |error| io::Error::other(format!("{step}: {error}"));
    let library = Library::get().map_err(io::Error::other)?;
    let devices = ibverbs::devices()?;
    let name = Some(port.device.as_bytes());
    let device = devices
        .iter()
        .find(|device| device.name().map(|name| name.to_bytes()) == name);
    let context = device
        .ok_or(ErrorKind::NotFound)?
        .open()
        .map_err(failed("opening"))?;
    let queue = context
        .create_cq(2, 0)
        .map_err(failed("creating a completion queue"))?;
    let domain = context.alloc_pd()?;
    let mut words = domain
        .allocate::<u64>(2)
        .map_err(failed("registering memory"))?;
    words[0] = MESSAGE;

    let mut builder = domain.create_qp(&queue, &queue, ibv_qp_type::IBV_QPT_RC);
    builder
        .set_gid_index(gid.into())
        .set_timeout(RDMA_ACK_TIMEOUT);
    let prepared = builder.build().map_err(failed("creating a queue pair"))?;
    let itself = prepared.endpoint();
    let mut pair = prepared.handshake(itself).map_err(failed("connecting"))?;
    // SAFETY: `words` is read only after both requests have completed, and outlives the pair.
    unsafe {
        pair.post_receive(&mut words, 1.., 0)?;
        pair.post_send(&mut words, ..1, 0)?;
    }

    let started = clock::now();
    let mut pending = 2;
    while pending > 0 {
        let is_late = clock::since(started) > RDMA_LOOPBACK_WAIT;
        match queue
            .poll(&mut [ibv_wc::default()])?
            .first()
            .map(ibv_wc::error)
        {
            Some(None) => pending -= 1,
            Some(Some((status, _))) => return Err(io::Error::other(library.status(status))),
            None if is_late => return Err(ErrorKind::TimedOut.into()),
            None => std::thread::yield_now(),
        }
    }
    match words[1] {
        MESSAGE => Ok(()),
        _ => Err(io::Error::other("other bytes arrived than were sent")),
    }
}

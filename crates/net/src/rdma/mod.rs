//! RDMA: rows by one-sided READ, and frames by SEND and RECV, on reliably connected queue pairs.
//!
//! From the bottom up:
//!
//! * `nic`: the verbs that mneme uses, as a trait. `verbs` implements it with libibverbs (cargo
//!   feature `rdma`).
//! * `choice`, `survey`, `routes`: select ports and GIDs, and pair them with those of a peer.
//! * `open`, `devices`: open the chosen ports, and follow their removal and return.
//! * `device`, `memory`, `completions`, `pair`: owners of the device's objects. Each holds what it
//!   depends on, so that nothing is destroyed, deregistered or unmapped while it is in use.
//! * `reader`, `staging`: chains of READs, and the buffers that they write to.
//! * `channel`, `frames`: frames as segments under credit-based flow control. `channel` is the
//!   state machine, `frames` does the I/O.
//!
//! RDMA traffic is neither encrypted nor authenticated. The two ends of a queue pair exchange their
//! addresses over QUIC. Calls that create or destroy a device object may block for milliseconds.

#![allow(unsafe_code)]

mod channel;
mod choice;
mod completions;
mod device;
mod devices;
mod error;
mod frames;
mod memory;
#[cfg_attr(
    not(feature = "rdma"),
    allow(dead_code, reason = "its implementation reads the fields")
)]
mod nic;
mod open;
mod pair;
mod reader;
mod receives;
mod routes;
mod staging;
mod survey;
#[cfg(feature = "rdma")]
mod verbs;

pub use channel::fuzz_segments;
pub use choice::DeviceChoice;
pub use device::{Device, Domain};
pub use devices::Devices;
pub use error::RdmaError;
pub use frames::{FramePair, FramePort, IncomingFrame};
pub use memory::{DeviceMemory, Landing, Memory, RemoteMemory, Shared};
pub use nic::DeviceLimits;
pub use open::{Rdma, survey};
pub use pair::{Health, Pair, ReadTarget, ReadTargets, Unconnected};
pub use reader::{Destination, Read, ReadPair, Reader};
pub use routes::{Route, current_cpu, next_routes, routes};
pub use survey::{Gid, GidKind, PortFacts};
#[cfg(feature = "ibverbs")]
pub use verbs::loopback::send_to_itself;

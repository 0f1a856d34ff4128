//! The messages between the stand-in for libibverbs (`tests/verbs`) and the fabric.
//!
//! A message is its length (u32) and postcard. An answer is a `Result` with an error number.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The fabric's socket, in the folder above those of its hosts.
pub const SOCKET: &str = "socket";

/// A verb. Objects are named by their numbers.
#[derive(Debug, Serialize, Deserialize)]
pub enum Call {
    /// Begins the connection for the verbs of a process.
    Hello {
        host: usize,
        process: u32,
    },
    /// Begins a connection that becomes the descriptor of a completion channel.
    CreateChannel {
        context: u32,
    },
    /// Returns the name, the sysfs folder and the sysfs folder of the verbs of each card.
    List,
    Open(String),
    /// Returns [`Described`].
    Describe {
        context: u32,
    },
    Partition {
        context: u32,
        key: u16,
    },
    /// Returns the type of the next asynchronous event, and its object.
    Event {
        context: u32,
    },
    /// An event of this completion queue was read from its channel.
    Interrupted(u32),
    Acknowledge(Handle, u32),
    CreateDomain {
        context: u32,
    },
    Register(Region),
    /// The fabric sets the byte at the address `flag` whenever a poll may find something.
    CreateCompletions {
        flag: u64,
        channel: u32,
        entries: u32,
    },
    CreateReceives {
        domain: u32,
        entries: u32,
    },
    CreatePair(PairSpec),
    Modify {
        pair: u32,
        mask: u32,
        to: PairAttributes,
    },
    /// Returns how many requests were accepted, and the error number of the next.
    Post {
        pair: u32,
        chain: Vec<Request>,
    },
    PostReceive {
        queue: u32,
        id: u64,
        slot: Element,
    },
    Poll {
        queue: u32,
        most: usize,
    },
    Arm {
        queue: u32,
    },
    /// `has_holes` says that a region's memory is no longer there.
    Destroy {
        handle: Handle,
        has_holes: bool,
    },
}

impl Call {
    /// Whether the caller waits for an answer. The other calls fail only by misuse.
    pub const fn is_answered(&self) -> bool {
        !matches!(
            self,
            Self::Interrupted(_) | Self::Acknowledge(..) | Self::PostReceive { .. }
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    Context,
    Domain,
    Region,
    Channel,
    Completions,
    Receives,
    Pair,
}

pub type Handle = (Kind, u32);

/// The limits of a card.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Limits {
    /// `max_mr_size`.
    pub region_bytes: u64,
    /// `max_qp`.
    pub pairs: u32,
    /// `max_qp_wr`.
    pub depth: u32,
    /// `max_qp_rd_atom`.
    pub reads: u8,
    /// `max_srq_wr`; 0 without shared receive queues.
    pub receives: u32,
}

/// A card and its only port, which has one GID.
#[derive(Debug, Serialize, Deserialize)]
pub struct Described {
    pub limits: Limits,
    pub is_active: bool,
    pub is_infiniband: bool,
    pub gid: [u8; 16],
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Region {
    pub domain: u32,
    /// Where the process has the first byte, or a writable mapping of it.
    pub base: u64,
    /// The address of the first byte in work requests.
    pub address: u64,
    pub bytes: u64,
    pub access: u32,
    pub is_of_gpu: bool,
    /// Whether a page is not mapped or, if peers may read it, not resident.
    pub has_holes: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PairSpec {
    pub domain: u32,
    pub completions: u32,
    pub receives: Option<u32>,
    pub depth: u32,
    pub elements: u32,
    pub inline_bytes: u32,
    pub signals_all: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct PairAttributes {
    pub state: u32,
    pub port: u8,
    pub partition: u16,
    pub access: u32,
    pub mtu: u32,
    pub peer: u32,
    pub peer_gid: [u8; 16],
    pub gid_index: u8,
    pub is_global: bool,
    pub traffic_class: u8,
    pub service_level: u8,
    pub first_received: u32,
    pub first_sent: u32,
    pub reads_served: u8,
    pub reads_sent: u8,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Element {
    pub address: u64,
    pub bytes: u32,
    pub key: u32,
}

/// A READ of `remote`, which is an address and a key, or without it a SEND.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Request {
    pub id: u64,
    /// `None` if `sg_list` is null.
    pub elements: Option<Vec<Element>>,
    pub remote: Option<(u64, u32)>,
    pub is_signalled: bool,
    /// The bytes of an inline SEND.
    pub inline: Option<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Completion {
    pub id: u64,
    pub pair: u32,
    pub status: u32,
    pub bytes: u32,
}

pub fn send(mut stream: &UnixStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u32).to_le_bytes(), message].concat())
}

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("a vector has room")
}

pub fn receive<T: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut message)?;
    postcard::from_bytes(&message).map_err(io::Error::other)
}

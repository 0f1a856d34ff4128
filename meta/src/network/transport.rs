//! Tracks the addresses of members, and sends messages to them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_host::sync::lock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::limits::MESSAGE_BYTES_MAX;
use crate::log_store::format::{self, FormatError};
use crate::network::message::{Content, Message, Reply};
use crate::network::{CertEnds, Wire};
use crate::raft::{MemberId, MemberNode};

/// Why a message got no usable reply.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The member did not answer.
    #[error("catalogue member {member} at {address}: {why}")]
    Silent {
        /// The recipient.
        member: MemberId,
        /// The address that the message was sent to.
        address: String,
        /// The transport's error.
        why: String,
    },
    /// The process at the address is another member, or has another disk.
    #[error("catalogue member {member} lost its disk: admit its replacement with `mneme meta add`")]
    OtherDisk {
        /// The recipient.
        member: MemberId,
    },
    /// The member's reply does not match the request, or the member has stopped.
    #[error("catalogue member {member} gave no valid reply: see its log")]
    Odd {
        /// The recipient.
        member: MemberId,
    },
    /// The message does not fit in a frame.
    #[error("a message of {bytes} B is too large")]
    TooLarge {
        /// The size of the encoded message.
        bytes: usize,
    },
    /// The message cannot be encoded, or the reply is damaged or in a newer format.
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// Sends this member's messages to the other members. Clones share their state.
#[derive(Debug, Clone)]
pub struct Transport(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: MemberId,
    /// This member's own address and disk.
    node: MemberNode,
    wire: Box<dyn Wire>,
    /// The latest address of each member and disk. It may be newer than the membership's.
    seen: Mutex<BTreeMap<(MemberId, u64), String>>,
    /// When each member last gave a proper reply.
    answered: Mutex<BTreeMap<MemberId, Instant>>,
    /// Whether this member was told that it has been removed.
    dismissed: watch::Sender<bool>,
}

impl Transport {
    /// Creates the sender for member `me`, which others reach at `node`.
    pub fn new(me: MemberId, node: MemberNode, wire: Box<dyn Wire>) -> Self {
        Self(Arc::new(Inner {
            me,
            node,
            wire,
            seen: Mutex::default(),
            answered: Mutex::default(),
            dismissed: watch::Sender::new(false),
        }))
    }

    /// This member's id, address and disk.
    #[must_use]
    pub fn me(&self) -> (MemberId, &MemberNode) {
        (self.0.me, &self.0.node)
    }

    /// Records the current address of a member.
    pub fn learn(&self, member: MemberId, node: &MemberNode) {
        let mut seen = lock(&self.0.seen);
        let known = seen.entry((member, node.disk.0)).or_default();
        if *known != node.address {
            known.clone_from(&node.address);
        }
    }

    /// The addresses that were recorded with [`Transport::learn`].
    pub(crate) fn addresses(&self) -> Vec<String> {
        lock(&self.0.seen).values().cloned().collect()
    }

    /// The latest known address of a member.
    #[must_use]
    pub fn address_of(&self, member: MemberId, node: &MemberNode) -> String {
        if member == self.0.me {
            return self.0.node.address.clone();
        }
        let seen = lock(&self.0.seen);
        let found = seen.get(&(member, node.disk.0));
        found.unwrap_or(&node.address).clone()
    }

    /// Sends a message to the member's latest known address, and waits for the reply.
    ///
    /// # Errors
    /// [`TransportError`] if no reply arrives `within` the time, the reply is unusable or from
    /// another disk, or the message is too large.
    pub async fn send(
        &self,
        to: MemberId,
        node: &MemberNode,
        content: Content,
        within: Duration,
    ) -> Result<Reply, TransportError> {
        let address = self.address_of(to, node);
        let disk = node.disk;
        self.send_at(to, MemberNode { address, disk }, content, within)
            .await
    }

    /// Like `send`, but to the given address, even if another one is known for the member.
    ///
    /// # Errors
    /// As `send`.
    pub async fn send_at(
        &self,
        to: MemberId,
        MemberNode { address, disk }: MemberNode,
        content: Content,
        within: Duration,
    ) -> Result<Reply, TransportError> {
        let message = Message {
            from: self.0.me,
            sender: self.0.node.clone(),
            to,
            disk,
            content,
        };
        let message = format::encode("a message", &message)?;
        if message.len() > MESSAGE_BYTES_MAX {
            let bytes = message.len();
            return Err(TransportError::TooLarge { bytes });
        }
        let reply = self.0.wire.send(&address, message, within).await;
        let reply = reply.map_err(|why| TransportError::Silent {
            member: to,
            address,
            why,
        })?;
        match format::decode("a reply", &reply)? {
            Reply::NotMe => Err(TransportError::OtherDisk { member: to }),
            Reply::Stopped(_) | Reply::Gap => Err(TransportError::Odd { member: to }),
            Reply::Removed => {
                self.leave();
                Err(TransportError::Odd { member: to })
            }
            reply => {
                lock(&self.0.answered).insert(to, Instant::now());
                Ok(reply)
            }
        }
    }

    /// Whether `member` is this member, or has replied in the last `within`. On a leader the answer
    /// is current, because it sends to all members many times a second.
    pub(crate) fn has_answered(&self, member: MemberId, within: Duration) -> bool {
        let last = lock(&self.0.answered).get(&member).copied();
        member == self.0.me || last.is_some_and(|last| last.elapsed() < within)
    }

    /// Whether the member at `node` answers.
    pub async fn ping(&self, member: MemberId, node: &MemberNode, within: Duration) -> bool {
        member == self.0.me
            || matches!(
                self.send(member, node, Content::Ping, within).await,
                Ok(Reply::Received)
            )
    }

    /// The expiry times of the certificates of nodes and members, including this member's.
    #[must_use]
    pub fn cert_ends(&self) -> CertEnds {
        let mut ends = self.0.wire.cert_ends();
        if let Some(own) = ends.own {
            ends.members.insert(self.0.node.address.clone(), own);
        }
        ends
    }

    /// Records that this member has been removed from the catalogue.
    pub fn leave(&self) {
        self.0.dismissed.send_replace(true);
    }

    /// A channel whose value becomes true when this member learns that it has been removed.
    #[must_use]
    pub fn dismissed(&self) -> watch::Receiver<bool> {
        self.0.dismissed.subscribe()
    }
}

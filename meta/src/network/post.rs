//! Finds members and sends them letters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use crate::limits::LETTER_BYTES_MAX;
use crate::log_store::format::{self, FormatError};
use crate::network::letter::{Content, Letter, Reply};
use crate::network::{CertEnds, Wire};
use crate::raft::{MemberId, MemberNode};

/// Why a letter has no reply.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    /// Nobody answered.
    #[error("catalogue member {member} at {address}: {why}")]
    Silent {
        /// Who was written to.
        member: MemberId,
        /// Where.
        address: String,
        /// What the wire says.
        why: String,
    },
    /// Somebody else answered.
    #[error("catalogue member {member} lost its disk: let the new one in with `mneme meta add`")]
    OtherDisk {
        /// Who was written to.
        member: MemberId,
    },
    /// It answered something else than was asked, or has stopped.
    #[error("catalogue member {member} gave no proper answer: its log says more")]
    Odd {
        /// Who was written to.
        member: MemberId,
    },
    /// The letter does not fit a frame.
    #[error("a letter of {bytes} B is too large")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// A letter or reply that is none, or of another release.
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// This member's way to the others. Clones share it.
#[derive(Debug, Clone)]
pub struct Post(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: MemberId,
    /// This member's own address and disk.
    node: MemberNode,
    wire: Box<dyn Wire>,
    /// Where members were last heard of: newer than what the membership says.
    seen: Mutex<BTreeMap<(MemberId, u64), String>>,
    /// Whether this member was told that it is none any more.
    dismissed: watch::Sender<bool>,
}

impl Post {
    /// The post of member `me`, whom others reach at `node`.
    pub fn new(me: MemberId, node: MemberNode, wire: Box<dyn Wire>) -> Self {
        Self(Arc::new(Inner {
            me,
            node,
            wire,
            seen: Mutex::default(),
            dismissed: watch::Sender::new(false),
        }))
    }

    /// This member.
    #[must_use]
    pub fn me(&self) -> (MemberId, &MemberNode) {
        (self.0.me, &self.0.node)
    }

    /// A member is at this address now.
    pub fn learn(&self, member: MemberId, node: &MemberNode) {
        let mut seen = self.0.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let known = seen.entry((member, node.disk.0)).or_default();
        if *known != node.address {
            known.clone_from(&node.address);
        }
    }

    /// Where a member is, as far as is known.
    #[must_use]
    pub fn address_of(&self, member: MemberId, node: &MemberNode) -> String {
        if member == self.0.me {
            return self.0.node.address.clone();
        }
        let seen = self.0.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let found = seen.get(&(member, node.disk.0));
        found.unwrap_or(&node.address).clone()
    }

    /// Sends a letter and waits for its reply.
    ///
    /// # Errors
    /// [`PostError`].
    pub async fn send(
        &self,
        to: MemberId,
        node: &MemberNode,
        content: Content,
        within: Duration,
    ) -> Result<Reply, PostError> {
        let (address, disk) = (self.address_of(to, node), node.disk);
        self.send_at(to, MemberNode { address, disk }, content, within)
            .await
    }

    /// The same to this address, wherever the member was heard of last.
    ///
    /// # Errors
    /// [`PostError`].
    pub async fn send_at(
        &self,
        to: MemberId,
        MemberNode { address, disk }: MemberNode,
        content: Content,
        within: Duration,
    ) -> Result<Reply, PostError> {
        let letter = Letter {
            from: self.0.me,
            sender: self.0.node.clone(),
            to,
            disk,
            content,
        };
        let letter = format::encode("a letter", &letter)?;
        if letter.len() > LETTER_BYTES_MAX {
            let bytes = letter.len();
            return Err(PostError::TooLarge { bytes });
        }
        let reply = self.0.wire.send(&address, letter, within).await;
        let reply = reply.map_err(|why| PostError::Silent {
            member: to,
            address,
            why,
        })?;
        match format::decode("a reply", &reply)? {
            Reply::NotMe => Err(PostError::OtherDisk { member: to }),
            Reply::Stopped(_) | Reply::Gap => Err(PostError::Odd { member: to }),
            Reply::Removed => {
                self.leave();
                Err(PostError::Odd { member: to })
            }
            reply => Ok(reply),
        }
    }

    /// Whether the member at `node` answers.
    pub async fn ping(&self, member: MemberId, node: &MemberNode, within: Duration) -> bool {
        member == self.0.me
            || matches!(
                self.send(member, node, Content::Ping, within).await,
                Ok(Reply::Received)
            )
    }

    /// When the certificates of nodes and members end, this one's own too.
    #[must_use]
    pub fn cert_ends(&self) -> CertEnds {
        let mut ends = self.0.wire.cert_ends();
        if let Some(own) = ends.own {
            ends.members.insert(self.0.node.address.clone(), own);
        }
        ends
    }

    /// This member is none any more.
    pub fn leave(&self) {
        self.0.dismissed.send_replace(true);
    }

    /// Turns true when this member was told that it is none any more.
    #[must_use]
    pub fn dismissed(&self) -> watch::Receiver<bool> {
        self.0.dismissed.subscribe()
    }
}

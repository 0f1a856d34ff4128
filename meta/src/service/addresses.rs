//! Address changes of members. A member that starts at a new address announces it to all others,
//! and the leader writes it into Raft's membership. Replication then carries it to every member,
//! including those that are down at the time.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_net::HostPort;
use mneme_net::background::boxed;
use openraft::ChangeMembers;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::limits::{ADDRESS_INTERVAL, PING_WAIT};
use crate::network::message::Content;
use crate::raft::{MemberNode, Membership};
use crate::service::member::Declined;
use crate::service::membership::RaftGroup;

impl RaftGroup {
    /// Keeps the addresses in the membership up to date until the future is dropped. `seeds` are
    /// further addresses at which other members may be found.
    pub(super) async fn keep_addresses(self: Arc<Self>, seeds: Vec<HostPort>) {
        let mut before = self.membership();
        loop {
            let stored = self.membership();
            for (id, node) in stored.nodes() {
                if before.get_node(id).is_some_and(|known| known != node) {
                    self.transport.learn(*id, node);
                }
            }
            if self.leads() {
                if let Err(declined) = self.store_addresses().await {
                    tracing::debug!(?declined, "new addresses are not stored yet");
                }
            } else if self.has_moved() {
                self.announce(&stored, &seeds).await;
            }
            before = stored;
            sleep(ADDRESS_INTERVAL).await;
        }
    }

    /// Whether the stored membership lists this member at an address other than its current one.
    pub(super) fn has_moved(&self) -> bool {
        let (id, me) = self.transport.me();
        let membership = self.membership();
        let stored = membership.get_node(&id);
        stored.is_some_and(|stored| stored.disk == me.disk && stored.address != me.address)
    }

    /// Announces this member's address by pinging the others: every message carries its sender's
    /// address. Only the addressee accepts a message, so each seed is sent one ping per member.
    async fn announce(&self, stored: &Membership, seeds: &[HostPort]) {
        let mut messages = JoinSet::new();
        for (&id, node) in stored.nodes().filter(|(id, _)| **id != self.id) {
            let seeds = seeds.iter().map(ToString::to_string);
            for address in seeds.chain([self.transport.address_of(id, node)]) {
                let transport = self.transport.clone();
                let disk = node.disk;
                messages.spawn(boxed(async move {
                    let at = MemberNode { address, disk };
                    // A failed ping is repeated in the next round.
                    let _ = transport.send_at(id, at, Content::Ping, PING_WAIT).await;
                }));
            }
        }
        messages.join_all().await;
    }

    /// Writes changed addresses into the membership, for members that answer at the new address.
    /// Messages name the addressee's disk, so a wrong address cannot give a member a second vote.
    async fn store_addresses(&self) -> Result<(), Declined> {
        let _one = self.changing.lock().await;
        let mut moved = BTreeMap::new();
        for (&id, node) in self.membership().nodes() {
            let address = self.transport.address_of(id, node);
            let disk = node.disk;
            if address != node.address && self.transport.ping(id, node, PING_WAIT).await {
                moved.insert(id, MemberNode { address, disk });
            }
        }
        if moved.is_empty() {
            return Ok(());
        }
        self.change_raft(ChangeMembers::SetNodes(moved)).await
    }
}

//! The health of the catalogue's members. Each probes its own disk, and the leader asks them all.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use mneme_host::sync::lock;
use openraft::async_runtime::WatchReceiver;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::member::Member;
use crate::limits::{DISK_HUNG_AFTER, MEMBER_CHECK_INTERVAL};
use crate::log_store::database::CatalogueStore;
use crate::network::message::{Content, Reply};
use crate::raft::{MemberId, MemberNode};

/// What a member has found out about itself and, if it leads, about the others.
#[derive(Debug, Default)]
pub(super) struct Findings {
    disk_fault: Option<String>,
    /// The index that this member should have applied: what was committed at its start, and later
    /// what the leader had applied one check before its last.
    due_index: u64,
    problems: BTreeMap<MemberId, String>,
}

impl Member {
    /// Probes the member's disk, which an idle catalogue would not touch. Never returns.
    pub(super) async fn watch_disk(self: Arc<Self>) {
        loop {
            sleep(MEMBER_CHECK_INTERVAL).await;
            let mut probe = pin!(self.store.blocking(CatalogueStore::probe));
            let probed = match timeout(DISK_HUNG_AFTER, &mut probe).await {
                Ok(probed) => probed,
                Err(_) => {
                    lock(&self.findings).disk_fault = Some("its disk hangs".into());
                    probe.await
                }
            };
            lock(&self.findings).disk_fault =
                probed.err().map(|error| format!("its disk fails: {error}"));
        }
    }

    /// Asks all members for their health while this one leads. Never returns.
    pub(super) async fn watch_members(self: Arc<Self>) {
        loop {
            let due_index = self.applied_index();
            sleep(MEMBER_CHECK_INTERVAL).await;
            let mut asked = JoinSet::new();
            let membership = self.group.membership();
            for (&id, node) in membership.nodes().filter(|_| self.group.leads()) {
                let problem = Arc::clone(&self).problem_of(id, node.clone(), due_index);
                asked.spawn(async move { Some((id, problem.await?)) });
            }
            let problems = asked.join_all().await.into_iter().flatten().collect();
            lock(&self.findings).problems = problems;
        }
    }

    async fn problem_of(
        self: Arc<Self>,
        id: MemberId,
        node: MemberNode,
        due_index: u64,
    ) -> Option<String> {
        if id == self.id {
            return self.check_storage().err();
        }
        let question = Content::Health(due_index);
        let transport = &self.transport;
        let reply = transport.send(id, &node, question, MEMBER_CHECK_INTERVAL);
        match reply.await {
            Ok(Reply::Health(problem)) => problem,
            Ok(_) => None,
            Err(_) => Some("it does not answer the leader".into()),
        }
    }

    /// Notes the leader's commit index, so that a member that has just started is not ready too
    /// early.
    pub(super) fn note_committed(&self, index: u64) {
        let mut findings = lock(&self.findings);
        if findings.due_index == 0 {
            findings.due_index = index;
        }
    }

    /// Answers the leader's check.
    pub(super) fn own_problem(&self, due_index: u64) -> Option<String> {
        lock(&self.findings).due_index = due_index;
        self.check_storage().err()
    }

    /// Fails with the reason if this member could not help to commit a change now.
    pub(super) fn check_storage(&self) -> Result<(), String> {
        if let Some(fault) = &lock(&self.findings).disk_fault {
            return Err(fault.clone());
        }
        self.store.has_room()?;
        let due_index = lock(&self.findings).due_index;
        match due_index.saturating_sub(self.applied_index()) {
            0 => Ok(()),
            entries => Err(format!(
                "it is at least {entries} entries behind the leader"
            )),
        }
    }

    /// What the leader's last check has found, for those that are still members.
    pub(super) fn member_problems(&self) -> BTreeMap<MemberId, String> {
        let membership = self.group.membership();
        let mut problems = lock(&self.findings).problems.clone();
        problems.retain(|id, _| membership.get_node(id).is_some());
        problems
    }

    fn applied_index(&self) -> u64 {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        applied.map_or(0, |id| id.index)
    }
}

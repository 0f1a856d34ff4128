//! Queues reports for the catalogue. Each message becomes an entry of the catalogue's log, so
//! reports that wait at the same time are sent in one message. A node that restarts with thousands
//! of tables therefore causes few entries.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::control::{CatalogueRequest, ShardReport};
use mneme_proto::refusal::Refusal;
use tokio::sync::{Notify, oneshot};

use super::CatalogueConnection;
use crate::limits::REPORTED_SHARDS_AT_ONCE;
use crate::node::error::internal;

type Sender = oneshot::Sender<Result<(), Refusal>>;

/// The queue of unsent reports, oldest first, with at most one per table.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: Mutex<VecDeque<(Vec<ShardReport>, Sender)>>,
    more: Notify,
}

impl Outbox {
    /// Takes the reports for the next message, with the channels that wait for its answer.
    fn take(&self) -> (Vec<ShardReport>, Vec<Sender>) {
        let mut waiting = lock(&self.waiting);
        let mut shards = Vec::new();
        let mut senders = Vec::new();
        while shards.len() < REPORTED_SHARDS_AT_ONCE
            && let Some((more, sender)) = waiting.pop_front()
        {
            shards.extend(more);
            senders.push(sender);
        }
        (shards, senders)
    }
}

impl CatalogueConnection {
    /// Reports shards and waits for the catalogue's acknowledgement.
    pub(crate) async fn report(&self, shards: Vec<ShardReport>) -> Result<(), Refusal> {
        let (sender, answer) = oneshot::channel();
        lock(&self.outbox.waiting).push_back((shards, sender));
        self.outbox.more.notify_one();
        answer.await.map_err(internal)?
    }

    /// Sends queued reports until the future is dropped.
    pub(crate) async fn deliver_reports(self: Arc<Self>) {
        loop {
            let (shards, senders) = self.outbox.take();
            if senders.is_empty() {
                self.outbox.more.notified().await;
                continue;
            }
            let request = CatalogueRequest::Report {
                node: self.registration.node,
                incarnation: self.registration.incarnation(),
                shards,
            };
            let answer = self.submit(request).await;
            for sender in senders {
                // The reporting task may have been cancelled.
                let _ = sender.send(answer.clone());
            }
        }
    }
}

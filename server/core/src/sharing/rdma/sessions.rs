//! RDMA sessions: who owns which queue pairs, and when they expire. There is no clock and no I/O;
//! ended sessions are returned to the caller, which destroys them.

use std::collections::BTreeSet;
use std::sync::Arc;

use mneme_host::random::HashMap;
use mneme_net::rdma::{Device, FramePair, Pair, ReadTarget};
use mneme_net::{Certificate, FairPermit, Principal};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::rdma::Window;

use super::domains::Reader;
use crate::limits::RDMA_SESSION_IDLE;
use crate::tables::{Table, Tables, access};

/// A session's queue pairs.
#[derive(Debug)]
pub(super) enum Pairs {
    Frames(Vec<FramePair>),
    Test {
        _targets: Vec<ReadTarget>,
        window: Window,
    },
    Reads {
        _targets: Vec<ReadTarget>,
        /// Declared last, so that it is dropped after the pairs.
        reader: Reader,
    },
}

#[derive(Debug)]
pub(super) struct RdmaSession {
    pub(super) certificate: Arc<Certificate>,
    pub(super) device: Device,
    pub(super) pairs: Pairs,
    /// The tables that the session READs.
    pub(super) tables: BTreeSet<TableId>,
    /// Whether the session asked for a table that others in its protection domain may not read. The
    /// session then ends, and its client opens a new one in another domain.
    pub(super) has_outgrown_domain: bool,
    pub(super) renewed_ms: u64,
    /// One permit for each queue pair.
    pub(super) _pair_permits: Vec<FairPermit>,
}

impl RdmaSession {
    /// The session's membership in a protection domain, if it is for READs.
    pub(super) const fn reader(&self) -> Option<&Reader> {
        match &self.pairs {
            Pairs::Reads { reader, .. } => Some(reader),
            Pairs::Frames(_) | Pairs::Test { .. } => None,
        }
    }

    /// Whether the session must end: it was not renewed in time, a pair has failed, or it holds
    /// remote keys of a table that it may not READ (I-13).
    pub(super) fn is_over(&self, now_ms: u64, tables: &Tables) -> bool {
        let is_forbidden = |table: Arc<Table>| {
            !table.spec.rdma_reads || !access::may(&self.certificate, &table, Level::Read)
        };
        let mut read_tables = self.tables.iter().filter_map(|id| tables.get(*id));
        let has_failed = |pair: &FramePair| pair.health().broken().is_some();
        now_ms > self.renewed_ms + RDMA_SESSION_IDLE.as_millis() as u64
            || self.has_outgrown_domain
            || matches!(&self.pairs, Pairs::Frames(pairs) if pairs.iter().any(has_failed))
            || read_tables.any(is_forbidden)
    }
}

/// All sessions of a node.
#[derive(Debug, Default)]
pub(super) struct Sessions(HashMap<u64, RdmaSession>);

impl Sessions {
    pub(super) fn open(&mut self, id: u64, session: RdmaSession) {
        self.0.insert(id, session);
    }

    /// A session, if it is `peer`'s.
    pub(super) fn of(&mut self, peer: &Principal, id: u64) -> Option<&mut RdmaSession> {
        self.0
            .get_mut(&id)
            .filter(|session| session.certificate.qualified() == *peer)
    }

    pub(super) fn close(&mut self, peer: &Principal, id: u64) -> Option<RdmaSession> {
        self.of(peer, id)?;
        self.0.remove(&id)
    }

    pub(super) fn close_where(&mut self, over: impl Fn(&RdmaSession) -> bool) -> Vec<RdmaSession> {
        self.0
            .extract_if(|_, session| over(session))
            .map(|(_, session)| session)
            .collect()
    }
}

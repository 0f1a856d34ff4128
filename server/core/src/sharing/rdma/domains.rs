//! The protection domains for READs (I-13). A queue pair can READ all memory that is registered in
//! its domain, whatever keys its client was told. So every reader in a domain must be allowed to
//! read every table that is registered in it.
//!
//! Readers that may read the same tables of this node share a domain and its registrations. A
//! reader whose grants come to differ from those of the others loses its session, and gets another
//! domain with its next one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};

use mneme_host::sync::lock;
use mneme_net::Certificate;
use mneme_net::rdma::{Device, RdmaError, ReadTargets};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;

use super::windows::Windows;
use crate::limits::{RDMA_DOMAIN_IDLE, RDMA_DOMAINS_MAX};
use crate::tables::{Table, Tables, access};

/// One protection domain with its registered memory.
#[derive(Debug)]
pub(super) struct ReadDomain {
    pub(super) targets: ReadTargets,
    pub(super) windows: Windows,
    members: Mutex<Members>,
}

#[derive(Debug, Default)]
struct Members {
    readers: Vec<Weak<Certificate>>,
    /// The tables that were attached in the domain.
    tables: BTreeSet<TableId>,
    /// When it was last seen to have a reader.
    used_ms: u64,
    /// Whether the domain is being torn down, so that no reader may join it.
    is_retired: bool,
}

/// A session's membership in a domain. It must outlive the session's queue pairs.
#[derive(Debug, Clone)]
pub(super) struct Reader {
    pub(super) domain: Arc<ReadDomain>,
    certificate: Arc<Certificate>,
}

/// All domains of a node.
#[derive(Debug, Default)]
pub(super) struct Domains(Mutex<Vec<Arc<ReadDomain>>>);

fn may_read(reader: &Certificate, table: &Table) -> bool {
    access::may(reader, table, Level::Read)
}

impl Members {
    /// Whether `reader` may read every table registered in the domain. Tables that the node has
    /// dropped are ignored, because their memory gets deregistered.
    fn suits(&self, reader: &Certificate, tables: &Tables) -> bool {
        let mut held = self.tables.iter().filter_map(|id| tables.get(*id));
        held.all(|table| may_read(reader, &table))
    }

    /// The readers, each principal once.
    fn readers(&mut self) -> Vec<Arc<Certificate>> {
        self.readers.retain(|reader| reader.strong_count() > 0);
        let mut readers: Vec<_> = self.readers.iter().filter_map(Weak::upgrade).collect();
        let key = |c: &Certificate| (c.principal.role, c.principal.name.clone(), c.tenant.clone());
        let mut seen = BTreeSet::new();
        readers.retain(|reader| seen.insert(key(reader)));
        readers
    }
}

impl Reader {
    /// Notes that a table's memory is about to be registered in the domain. Returns false if
    /// another reader of the domain may not read it.
    pub(super) fn add_table(&self, table: &Table) -> bool {
        let mut members = lock(&self.domain.members);
        let is_allowed = members.tables.contains(&table.id)
            || members.readers().iter().all(|other| may_read(other, table));
        if is_allowed {
            members.tables.insert(table.id);
        }
        is_allowed
    }

    /// Whether the domain has memory of a table that this reader may no longer read.
    pub(super) fn reaches_too_much(&self, tables: &Tables) -> bool {
        !lock(&self.domain.members).suits(&self.certificate, tables)
    }
}

impl Domains {
    /// Makes a principal a reader of a domain whose readers have the same grants, or of a new one.
    /// Blocks.
    ///
    /// # Errors
    /// [`RdmaError`] if there are too many domains, or if the device refuses another.
    pub(super) fn join(
        &self,
        device: &Device,
        certificate: &Certificate,
        tables: &Tables,
        now_ms: u64,
    ) -> Result<Reader, RdmaError> {
        let all = tables.all();
        let certificate = Arc::new(certificate.clone());
        let is_alike = |other: &Arc<Certificate>| {
            all.iter()
                .all(|table| may_read(other, table) == may_read(&certificate, table))
        };
        let enter = |domain: &ReadDomain| {
            let others = lock(&domain.members).readers();
            if !others.iter().all(is_alike) {
                return false;
            }
            let mut members = lock(&domain.members);
            let enters = !members.is_retired && members.suits(&certificate, tables);
            if enters {
                members.readers.push(Arc::downgrade(&certificate));
                members.used_ms = now_ms;
            }
            enters
        };
        let mut domains = lock(&self.0);
        // Prefer domains in use, so that readers with the same grants end up together.
        domains.sort_by_cached_key(|domain| lock(&domain.members).readers().is_empty());
        let of_port = || domains.iter().filter(|domain| domain.device() == device);
        let found = of_port().find(|domain| enter(domain)).cloned();
        let count = of_port().count();
        let domain = match found {
            Some(domain) => domain,
            None if count >= RDMA_DOMAINS_MAX => {
                return Err(RdmaError::Limit {
                    what: "protection domains on a port, one for each set of grants",
                    asked: count as u64 + 1,
                    limit: RDMA_DOMAINS_MAX as u64,
                });
            }
            None => {
                let domain = Arc::new(ReadDomain {
                    targets: ReadTargets::new(device.domain()?)?,
                    windows: Windows::default(),
                    members: Mutex::default(),
                });
                enter(&domain);
                domains.push(Arc::clone(&domain));
                domain
            }
        };
        Ok(Reader {
            domain,
            certificate,
        })
    }

    pub(super) fn all(&self) -> Vec<Arc<ReadDomain>> {
        lock(&self.0).clone()
    }

    /// Retires domains whose device has ended, and long-idle domains other than the last one left.
    /// Removes and returns the retired domains that have no registered memory. Dropping them may
    /// block.
    pub(super) fn maintain(&self, tables: &Tables, now_ms: u64) -> Vec<Arc<ReadDomain>> {
        let mut domains = lock(&self.0);
        let mut kept = domains.len();
        let mut dropped = Vec::new();
        domains.retain(|domain| {
            let mut members = lock(&domain.members);
            let windows = &domain.windows;
            (members.tables).retain(|id| tables.get(*id).is_some() || windows.has_table(*id));
            members.readers.retain(|reader| reader.strong_count() > 0);
            if !members.readers.is_empty() {
                members.used_ms = now_ms;
            }
            let is_idle = now_ms > members.used_ms + RDMA_DOMAIN_IDLE.as_millis() as u64;
            members.is_retired |= is_idle && kept > 1 || domain.device().has_ended();
            kept -= usize::from(members.is_retired);
            let is_gone = members.is_retired && windows.count() == 0;
            dropped.extend(is_gone.then(|| Arc::clone(domain)));
            !is_gone
        });
        dropped
    }
}

impl ReadDomain {
    fn device(&self) -> &Device {
        self.targets.domain().device()
    }

    /// Whether the domain is being torn down, so that all its memory is to be deregistered.
    pub(super) fn is_retired(&self) -> bool {
        lock(&self.members).is_retired
    }
}

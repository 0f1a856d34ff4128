//! Admission control for row requests, by tenant (I-12, I-13). A request waits for its tenant's
//! rate limits, its share of the log's queue, and a *turn* (time slice) from the *gate*, the
//! thread's fair scheduler among tenants. Reading a large frame from a socket is scheduled in turns
//! too. Replication never waits here.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_net::{Certificate, ReceivePace, Role};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use rustc_hash::FxHashMap;

use super::{Caller, Service};
use crate::engine::replies::ReplyPermit;
use crate::engine::tenants::Tenant;
use crate::gate::{Gate, Queue, RequestScheduler};
use crate::limits::{GATE_ROUND_BYTES, GATHER_COST_PART, RATE_HOLD_MIN, REQUEST_COST_BYTES};
use crate::tables::Table;

/// A tenant on one serving thread.
pub(super) struct ThreadTenant {
    pub(super) tenant: Arc<Tenant>,
    queue: Queue,
}

/// A serving thread's gate, and the tenants that the thread has served.
pub(super) struct Admissions {
    gate: Rc<Gate>,
    /// Whether the node shares its threads and its log fairly.
    is_fair: bool,
    tenants: RefCell<FxHashMap<String, Rc<ThreadTenant>>>,
}

/// A request's sender, and its scheduler once the request has had to wait at the thread's gate.
pub(super) struct RequestContext<'a> {
    pub(super) caller: Caller<'a>,
    pub(super) scheduler: OnceCell<RequestScheduler>,
}

impl RequestContext<'_> {
    /// Counts the work of adding up rows against the tenant's next turns.
    pub(super) fn charge_for_adding(&self, bytes: usize) {
        (self.scheduler.get()).inspect(|own| own.charge(bytes / GATHER_COST_PART));
    }
}

/// A request that is being read from a socket.
pub(super) struct Incoming<'a> {
    service: &'a Service,
    sender: &'a Certificate,
    pub(super) scheduler: OnceCell<RequestScheduler>,
}

impl ReceivePace for Incoming<'_> {
    async fn next_piece(&self, bytes: usize) -> bool {
        if self.sender.principal.role == Role::Node {
            return false;
        }
        let own = self.service.tenant_of(self.sender);
        let Some(scheduler) = self.service.admissions.enter(&own) else {
            return false;
        };
        self.scheduler
            .get_or_init(|| scheduler)
            .receive(bytes)
            .await;
        true
    }
}

impl Admissions {
    /// Returns `None` if the tenant's request bypasses the gate.
    fn enter(&self, own: &ThreadTenant) -> Option<RequestScheduler> {
        self.is_fair.then(|| self.gate.enter(&own.queue))?
    }

    /// Creates the gate and spawns its task. Must be called within the thread's `LocalSet`.
    pub(super) fn start(is_fair: bool) -> Self {
        let gate = Rc::new(Gate::default());
        tokio::task::spawn_local(Rc::clone(&gate).run());
        Self {
            gate,
            is_fair,
            tenants: RefCell::default(),
        }
    }
}

impl Service {
    pub(super) const fn incoming<'a>(&'a self, sender: &'a Certificate) -> Incoming<'a> {
        Incoming {
            service: self,
            sender,
            scheduler: OnceCell::new(),
        }
    }

    pub(super) fn tenant_of(&self, sender: &Certificate) -> Rc<ThreadTenant> {
        let name = sender.tenant_name();
        let mut tenants = self.admissions.tenants.borrow_mut();
        if let Some(known) = tenants.get(name) {
            return Rc::clone(known);
        }
        let tenant = self.engine.tenant(name);
        let queue = self.admissions.gate.add_queue(Arc::clone(&tenant.share));
        let new = Rc::new(ThreadTenant { tenant, queue });
        tenants.insert(name.into(), Rc::clone(&new));
        new
    }

    /// Waits until the tenant's rate limits allow the `asked` rows and bytes, and then for the
    /// request's first turn. `cost_bytes` is the work that is charged for that turn.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`], which says when to try again.
    pub(super) async fn admit(
        &self,
        context: &RequestContext<'_>,
        own: &ThreadTenant,
        asked: [usize; 2],
        cost_bytes: usize,
    ) -> Result<(), Refusal> {
        let asked = asked.map(|amount| amount as u64);
        let hold = own.tenant.admit(asked, context.caller.arrival.useful_for)?;
        if hold >= RATE_HOLD_MIN {
            tokio::time::sleep(hold).await;
        }
        if let Some(scheduler) = self.admissions.enter(own) {
            // The items of a batch share the scheduler of the first.
            let scheduler = context.scheduler.get_or_init(|| scheduler);
            scheduler.begin(REQUEST_COST_BYTES + cost_bytes).await;
        }
        Ok(())
    }

    /// Takes a request's first turn if neither that nor the tenant's rates make it wait, and if its
    /// work fits one turn. The caller charges the rates.
    pub(super) fn try_admit(
        &self,
        context: &RequestContext<'_>,
        own: &ThreadTenant,
        cost_bytes: usize,
    ) -> bool {
        !own.tenant.is_in_debt()
            && self.admissions.enter(own).is_none_or(|scheduler| {
                let scheduler = context.scheduler.get_or_init(|| scheduler);
                cost_bytes <= GATE_ROUND_BYTES
                    && scheduler.try_begin(REQUEST_COST_BYTES + cost_bytes)
            })
    }

    /// Whether the tenant's requests must take turns with those of others.
    pub(super) fn is_contended(&self, own: &ThreadTenant) -> bool {
        self.admissions.enter(own).is_some()
    }

    /// Reserves `bytes` of the tenant's share of the log's write queue, so that no tenant's pushes
    /// queue behind another's backlog. Returns `None` at once if no other tenant is active.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if that takes too long.
    pub(super) async fn share_of_log(
        &self,
        tenant: &Tenant,
        table: &Table,
        bytes: usize,
    ) -> Result<Option<ReplyPermit>, Refusal> {
        let is_shared = self.admissions.is_fair && tenant.has_neighbours.load(Ordering::Relaxed);
        if !is_shared || table.spec.durability != Durability::Disk {
            return Ok(None);
        }
        let full =
            |_| Refusal::unavailable("this tenant's share of the node's log is in use: try again");
        tenant.log.reserve(bytes).await.map(Some).map_err(full)
    }
}

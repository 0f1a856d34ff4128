//! Per-tenant state on a node: usage counters, shares of the node's memory budgets, and rate limits
//! (I-12, I-13). Heartbeats report the usage, and their answers carry the limits.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_proto::holders::Viewed;
use mneme_proto::ids::Revision;
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::{
    Quota, RateUse, TENANT_DEFAULT, TenantLimits, TenantReport, TenantShare, TenantShares,
    TenantUsage, Traffic,
};
use prometheus_client::metrics::counter::Atomic;
use tokio::sync::Semaphore;

use super::Engine;
use super::rates::TokenBucket;
use super::replies::Replies;
use crate::contention::{Striped, lock};
use crate::gate::Share;
use crate::limits::{
    Budget, CACHE_THREADS_PER_TENANT, DISK_THREADS_PER_TENANT, LOG_SHARED_BYTES, RATE_HOLD_MAX,
    TENANT_ACTIVE, TENANT_REPORTS_APART,
};
use crate::metrics::TenantFigures;
use crate::tables::quota::{ByteQuota, Claims};

/// The requests of one tenant's principals on this node.
#[derive(Debug)]
pub(crate) struct Tenant {
    name: String,
    pub(crate) share: Arc<Share>,
    /// The tenant's share of the memory for replies.
    pub(crate) replies: Arc<Replies>,
    /// The tenant's budget for pushes that wait for the log. It applies while `has_neighbours`.
    pub(crate) log: Arc<Replies>,
    /// Permits for disk threads, per tenant so that its pulls wait for no other tenant's (I-13).
    pub(crate) disk_threads: Arc<Semaphore>,
    /// The same for the loads of caches, whose disk may hang by itself.
    pub(crate) cache_threads: Arc<Semaphore>,
    /// Permits for pages of scans, which are held until the page is sent.
    pub(crate) scans: Arc<Semaphore>,
    /// Whether another tenant is active on the node.
    pub(crate) has_neighbours: AtomicBool,
    /// Rows and bytes that were admitted.
    served: [Striped; 2],
    throttled: AtomicU64,
    /// Whether `rates` has a bucket. Requests take no lock while it has none.
    is_limited: AtomicBool,
    rates: Mutex<Rates>,
}

#[derive(Debug, Default)]
struct Rates {
    buckets: [Option<TokenBucket>; 2],
    limits: TenantLimits,
    usage: TenantUsage,
    /// `served` at the last report.
    reported: [u64; 2],
    /// When the tenant was last seen to be active.
    active_at: Option<Instant>,
}

/// All tenants of a node.
#[derive(Debug, Default)]
pub struct Tenants {
    known: Mutex<Known>,
    /// The claims on byte quotas that wait to be sent to the catalogue.
    pub claims: Arc<Claims>,
}

#[derive(Debug, Default)]
struct Known {
    /// The tenants that have limits or have sent requests. The map is bounded, because only admins
    /// and the certificate authority can create tenant names.
    tenants: BTreeMap<String, Arc<Tenant>>,
    /// The byte quotas of the tenants that have tables here.
    quotas: BTreeMap<String, Arc<ByteQuota>>,
    shares: BTreeMap<String, TenantShare>,
    applied: Revision,
    /// The last report on traffic, and its time.
    traffic: Vec<(String, Traffic)>,
    reported_at: Option<Instant>,
}

impl Tenant {
    /// Counts a request of `asked` rows and bytes. Returns how long it must be held first.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`] if it would have to wait longer than [`RATE_HOLD_MAX`], or than
    /// half of its `time_left`. A tenant must not pay for requests that expire while they are held.
    pub(crate) fn admit(
        &self,
        asked: [u64; 2],
        time_left: Option<Duration>,
    ) -> Result<Duration, Refusal> {
        let hold_max = time_left.map_or(RATE_HOLD_MAX, |left| RATE_HOLD_MAX.min(left / 2));
        let hold = if self.is_limited.load(Ordering::Relaxed) {
            self.take_tokens(asked, hold_max, clock::now())?
        } else {
            Duration::ZERO
        };
        self.count(asked);
        Ok(hold)
    }

    /// Whether the tenant's rates make its next request wait.
    pub(crate) fn is_in_debt(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed) && {
            let now = clock::now();
            let buckets = &mut lock(&self.rates).buckets;
            (buckets.iter_mut().flatten()).any(|bucket| !bucket.wait(now).is_zero())
        }
    }

    /// Charges rows and bytes after the fact, for a request that [`Tenant::admit`] has not counted.
    pub(crate) fn charge(&self, taken: [u64; 2]) {
        if self.is_limited.load(Ordering::Relaxed) {
            lock(&self.rates).take(taken);
        }
        self.count(taken);
    }

    fn count(&self, [rows, bytes]: [u64; 2]) {
        self.served[0].inc_by(rows);
        self.served[1].inc_by(bytes);
    }

    fn take_tokens(
        &self,
        asked: [u64; 2],
        hold_max: Duration,
        now: Instant,
    ) -> Result<Duration, Refusal> {
        let mut rates = lock(&self.rates);
        let buckets = rates.buckets.iter_mut().enumerate();
        let waits = buckets.filter_map(|(at, bucket)| Some((bucket.as_mut()?.wait(now), at)));
        let (wait, at) = waits.max().unwrap_or_default();
        if !wait.is_zero() {
            self.throttled.fetch_add(1, Ordering::Relaxed);
        }
        if wait <= hold_max {
            rates.take(asked);
            return Ok(wait);
        }
        let quota = Quota::RATES[at];
        let bucket = rates.buckets[at].as_mut();
        let after = bucket.map_or(wait, |bucket| bucket.retry_after(asked[at], now));
        // The catalogue's figure is a heartbeat behind.
        let here = self.served[at].get().saturating_sub(rates.reported[at]);
        let limit = rates.limits.of(quota).unwrap_or_default();
        Err(Refusal::OverQuota {
            tenant: self.name.clone(),
            quota,
            asked: asked[at],
            used: rates.usage.of(quota).max(here),
            limit,
            retry_after_ms: Some((after.as_millis() + 1).try_into().unwrap_or(u64::MAX)),
        })
    }

    /// Applies the limits from a heartbeat's answer. A tenant that is not in it is unlimited.
    fn follow(&self, share: Option<&TenantShare>, now: Instant) {
        let mut rates = lock(&self.rates);
        (rates.limits, rates.usage) = share.map(|s| (s.limits, s.usage)).unwrap_or_default();
        let per_s = share.map(|share| share.rates).unwrap_or_default();
        for (bucket, per_s) in rates.buckets.iter_mut().zip(per_s) {
            match (bucket.as_mut(), per_s) {
                (Some(bucket), Some(per_s)) => bucket.set_rate(per_s, now),
                _ => *bucket = per_s.map(|per_s| TokenBucket::new(per_s, now)),
            }
        }
        let is_limited = rates.buckets.iter().any(Option::is_some);
        self.is_limited.store(is_limited, Ordering::Relaxed);
        (self.share.weight).store(rates.limits.weight, Ordering::Relaxed);
    }

    fn report(&self, interval: Duration, now: Instant) -> Traffic {
        let mut rates = lock(&self.rates);
        let served = [0, 1].map(|at| self.served[at].get());
        let before = std::mem::replace(&mut rates.reported, served);
        if served != before || self.replies.used_bytes() > 0 {
            rates.active_at = Some(now);
        }
        let rate = |at: usize| {
            let used = served[at].saturating_sub(before[at]);
            let bucket = rates.buckets[at].as_mut();
            let wanted = bucket.map(|bucket| bucket.report(used, interval, now));
            let (wanted, is_throttled) = wanted.unwrap_or_default();
            RateUse {
                used: (used as f64 / interval.as_secs_f64()) as u64,
                wanted,
                is_throttled,
            }
        };
        Traffic {
            rates: [0, 1].map(rate),
            queued_us: self.share.queued_ns.load(Ordering::Relaxed) / 1000,
            throttled: self.throttled.load(Ordering::Relaxed),
        }
    }
}

impl Rates {
    fn take(&mut self, amounts: [u64; 2]) {
        let buckets = self.buckets.iter_mut().zip(amounts);
        buckets.for_each(|(bucket, amount)| bucket.iter_mut().for_each(|b| b.take(amount)));
    }
}

impl Known {
    /// Looks up or creates a tenant. The tenant `default` uses the engine's reply budget.
    fn tenant(&mut self, name: &str, engine: &Engine, now: Instant) -> Arc<Tenant> {
        if let Some(tenant) = self.tenants.get(name) {
            return Arc::clone(tenant);
        }
        let tenant = Arc::new(Tenant {
            name: name.into(),
            share: Arc::default(),
            replies: match name {
                TENANT_DEFAULT => Arc::clone(&engine.replies),
                _ => Arc::default(),
            },
            log: Arc::default(),
            scans: Arc::new(Semaphore::new(engine.budget.scans())),
            disk_threads: Arc::new(Semaphore::new(DISK_THREADS_PER_TENANT)),
            cache_threads: Arc::new(Semaphore::new(CACHE_THREADS_PER_TENANT)),
            has_neighbours: AtomicBool::new(false),
            served: Default::default(),
            throttled: AtomicU64::new(0),
            is_limited: AtomicBool::new(false),
            rates: Mutex::default(),
        });
        tenant.follow(self.shares.get(name), now);
        self.tenants.insert(name.into(), Arc::clone(&tenant));
        tenant
    }

    /// Divides the node's budgets among the active tenants. An inactive tenant has the share that
    /// it would get by becoming active, so its first request need not wait.
    fn share_budgets(&self, budget: Budget, now: Instant) {
        let weight = |tenant: &Tenant| tenant.share.weight.load(Ordering::Relaxed) as usize;
        let active_weight = |tenant: &Tenant| {
            let active_at = lock(&tenant.rates).active_at;
            usize::from(active_at.is_some_and(|at| now < at + TENANT_ACTIVE)) * weight(tenant)
        };
        let all: usize = self.tenants.values().map(|t| active_weight(t)).sum();
        for tenant in self.tenants.values() {
            let own = weight(tenant);
            let others = all - active_weight(tenant);
            let part = |bytes: usize| bytes * own / (own + others);
            tenant.replies.set_limit(part(budget.replies()));
            tenant.log.set_limit(part(LOG_SHARED_BYTES));
            tenant.has_neighbours.store(others > 0, Ordering::Relaxed);
        }
    }
}

impl Engine {
    /// Looks up or creates a tenant, and redivides the budgets. Serving threads cache the result.
    pub(crate) fn tenant(&self, name: &str) -> Arc<Tenant> {
        let mut known = lock(&self.tenants.known);
        let now = clock::now();
        let tenant = known.tenant(name, self, now);
        known.share_budgets(self.budget, now);
        tenant
    }

    /// The byte quota of the tables of this tenant.
    pub fn byte_quota(&self, tenant: &str) -> Arc<ByteQuota> {
        let mut known = lock(&self.tenants.known);
        let limit = known.shares.get(tenant).and_then(|s| s.limits.max_bytes);
        let new = || Arc::new(ByteQuota::new(limit, Arc::clone(&self.tenants.claims)));
        Arc::clone(known.quotas.entry(tenant.into()).or_insert_with(new))
    }

    /// The tenants' part of a heartbeat.
    pub fn tenant_report(&self, viewed: Vec<Viewed>) -> TenantReport {
        let mut known = lock(&self.tenants.known);
        let now = clock::now();
        let interval = now - *known.reported_at.get_or_insert(now);
        // Heartbeats that were held up may follow each other too closely to measure a rate.
        if interval >= TENANT_REPORTS_APART {
            let tenants = known.tenants.iter();
            let reports = tenants.map(|(name, t)| (name.clone(), t.report(interval, now)));
            let used = reports.filter(|(_, traffic)| *traffic != Traffic::default());
            known.traffic = used.collect();
            known.reported_at = Some(now);
            known.share_budgets(self.budget, now);
        }
        let applied = known.applied;
        let traffic = known.traffic.clone();
        drop(known);
        let tables = self.tables.all();
        let counts = tables.iter().filter_map(|t| t.allowance.quota_count(t));
        TenantReport {
            applied,
            traffic,
            counts: counts.collect(),
            viewed,
        }
    }

    /// Applies the limits in a heartbeat's answer, unless a newer answer was applied already.
    pub fn follow_tenants(&self, shares: TenantShares) {
        let mut known = lock(&self.tenants.known);
        let now = clock::now();
        if shares.revision < known.applied {
            return;
        }
        known.applied = shares.revision;
        for share in &shares.tenants {
            known.tenant(&share.name, self, now);
        }
        let by_name = shares.tenants.into_iter().map(|s| (s.name.clone(), s));
        known.shares = by_name.collect();
        known.quotas.retain(|_, quota| Arc::strong_count(quota) > 1);
        for (name, quota) in &known.quotas {
            quota.set_limit(known.shares.get(name).and_then(|s| s.limits.max_bytes));
        }
        for (name, tenant) in &known.tenants {
            tenant.follow(known.shares.get(name), now);
        }
        known.share_budgets(self.budget, now);
        drop(known);
        for (count, spare_rows) in shares.spare_rows {
            if let Some(table) = self.tables.get(count.table) {
                table.allowance.allow_spare(&count, spare_rows);
            }
        }
    }

    /// The bytes of all tenants' answers that are under way.
    pub fn reply_bytes(&self) -> usize {
        let known = lock(&self.tenants.known);
        known.tenants.values().map(|t| t.replies.used_bytes()).sum()
    }

    /// The tenants' figures for `/metrics`, ordered by name.
    pub fn tenant_figures(&self) -> Vec<TenantFigures> {
        let known = lock(&self.tenants.known);
        let figures = |tenant: &Arc<Tenant>| TenantFigures {
            tenant: tenant.name.clone(),
            rows: tenant.served[0].get(),
            bytes: tenant.served[1].get(),
            queued: Duration::from_nanos(tenant.share.queued_ns.load(Ordering::Relaxed)),
            throttled: tenant.throttled.load(Ordering::Relaxed),
            quotas: known.shares.get(&tenant.name).map(|s| (s.limits, s.usage)),
        };
        known.tenants.values().map(figures).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_would_expire_while_it_is_held_takes_no_tokens() {
        let (tenant, now) = (Engine::default().tenant("t"), clock::now());
        lock(&tenant.rates).buckets[0] = Some(TokenBucket::new(1000.0, now));
        let take = |ms| tenant.take_tokens([1, 0], Duration::from_millis(ms), now);
        assert!((0..10_000).filter_map(|_| take(10).ok()).max() <= Some(Duration::from_millis(10)));
        assert!(take(12).is_ok());
    }
}

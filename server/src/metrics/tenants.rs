//! The metrics of tenants: what each asks of this node, and its use of the cluster against its
//! limits.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_proto::tenant::{Quota, TenantLimits, TenantUsage};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};

use super::{BytesGauge, metric, with_unit};
use crate::limits::METRIC_TENANTS_MAX;

/// Figures of one tenant on this node.
#[derive(Debug, Clone, Default)]
pub struct TenantFigures {
    /// Its name.
    pub tenant: String,
    /// The rows that its principals have asked for or sent.
    pub rows: u64,
    /// The bytes of the rows in `rows`.
    pub bytes: u64,
    /// The time that the tenant's requests have queued for a serving thread.
    pub queued: Duration,
    /// The requests that a rate limit has delayed or refused.
    pub throttled: u64,
    /// Its limits and its use of the whole cluster, if it has a limit or a weight.
    pub quotas: Option<(TenantLimits, TenantUsage)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TenantLabel {
    tenant: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct QuotaLabel {
    tenant: String,
    quota: &'static str,
}

#[derive(Debug)]
pub(super) struct TenantMetrics {
    rows: Family<TenantLabel, Counter>,
    bytes: Family<TenantLabel, Counter>,
    queued_s: Family<TenantLabel, Counter<f64>>,
    throttled: Family<TenantLabel, Counter>,
    limit: BytesGauge<QuotaLabel>,
    used: BytesGauge<QuotaLabel>,
}

impl TenantMetrics {
    pub(super) fn new(r: &mut Registry) -> Self {
        let queued = "Time that a tenant's requests waited for their turns";
        let throttled = "Requests of a tenant that were held or refused for a rate";
        Self {
            rows: metric(r, "tenant_rows", "Rows served to a tenant"),
            bytes: with_unit(r, "tenant", "Bytes served to a tenant", Unit::Bytes),
            queued_s: with_unit(r, "tenant_queued", queued, Unit::Seconds),
            throttled: metric(r, "tenant_throttled", throttled),
            limit: metric(r, "tenant_quota_limit", "A limit of a tenant"),
            used: metric(r, "tenant_quota_used", "Its use, in the whole cluster"),
        }
    }

    /// Tenants beyond the label limit are summed under one label.
    pub(super) fn set(&self, tenants: &[TenantFigures]) {
        let mut sums = BTreeMap::<&str, TenantFigures>::new();
        self.limit.clear();
        self.used.clear();
        for (at, own) in tenants.iter().enumerate() {
            let is_named = at < METRIC_TENANTS_MAX;
            let name = if is_named { &own.tenant } else { "(others)" };
            let sum = sums.entry(name).or_default();
            sum.rows += own.rows;
            sum.bytes += own.bytes;
            sum.queued += own.queued;
            sum.throttled += own.throttled;
            if let Some((limits, usage)) = own.quotas.filter(|_| is_named) {
                self.set_quotas(name, &limits, &usage);
            }
        }
        for (tenant, sum) in sums {
            let label = &TenantLabel {
                tenant: tenant.into(),
            };
            let counts = [
                (&self.rows, sum.rows),
                (&self.bytes, sum.bytes),
                (&self.throttled, sum.throttled),
            ];
            // The engine keeps these counts, and they only grow.
            for (family, count) in counts {
                let counter = family.get_or_create(label);
                counter.inner().store(count, Ordering::Relaxed);
            }
            let queued_s = self.queued_s.get_or_create(label);
            (queued_s.inner()).store(sum.queued.as_secs_f64().to_bits(), Ordering::Relaxed);
        }
    }

    fn set_quotas(&self, tenant: &str, limits: &TenantLimits, usage: &TenantUsage) {
        for quota in Quota::ALL {
            let label = &QuotaLabel {
                tenant: tenant.into(),
                quota: quota.word(),
            };
            // The text format has no numbers beyond those of an i64.
            let shown = |figure: u64| figure.min(i64::MAX as u64);
            self.used.get_or_create(label).set(shown(usage.of(quota)));
            if let Some(limit) = limits.of(quota) {
                self.limit.get_or_create(label).set(shown(limit));
            }
        }
    }
}

//! The metrics of tenants: what each asks of this node, and its use of the cluster against its
//! limits.

use std::time::Duration;

use mneme_proto::tenant::{Quota, TenantLimits, TenantUsage};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};

use super::{GaugeFamily, metric, with_unit};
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

/// Registers the tenants' figures. The engine keeps the counts, and they only grow. Tenants beyond
/// the label limit are summed under one label.
pub(super) fn register(r: &mut Registry, tenants: &[TenantFigures]) {
    type Counters<N = u64> = Family<TenantLabel, Counter<N>>;
    let rows: Counters = metric(r, "tenant_rows", "Rows served to a tenant");
    let bytes: Counters = with_unit(r, "tenant", "Bytes served to a tenant", Unit::Bytes);
    let help = "Time that a tenant's requests waited for their turns";
    let queued: Counters<f64> = with_unit(r, "tenant_queued", help, Unit::Seconds);
    let help = "Requests of a tenant that were held or refused for a rate";
    let throttled: Counters = metric(r, "tenant_throttled", help);
    for (at, own) in tenants.iter().enumerate() {
        let tenant = if at < METRIC_TENANTS_MAX {
            own.tenant.clone()
        } else {
            "(others)".into()
        };
        let label = &TenantLabel { tenant };
        rows.get_or_create(label).inc_by(own.rows);
        bytes.get_or_create(label).inc_by(own.bytes);
        queued.get_or_create(label).inc_by(own.queued.as_secs_f64());
        throttled.get_or_create(label).inc_by(own.throttled);
    }

    let limit: GaugeFamily<QuotaLabel> = metric(r, "tenant_quota_limit", "A limit of a tenant");
    let used: GaugeFamily<QuotaLabel> =
        metric(r, "tenant_quota_used", "Its use, in the whole cluster");
    for own in tenants.iter().take(METRIC_TENANTS_MAX) {
        let Some((limits, usage)) = own.quotas else {
            continue;
        };
        for quota in Quota::ALL {
            let label = &QuotaLabel {
                tenant: own.tenant.clone(),
                quota: quota.word(),
            };
            // The text format has no numbers beyond those of an i64.
            let shown = |figure: u64| figure.min(i64::MAX as u64);
            used.get_or_create(label).set(shown(usage.of(quota)));
            if let Some(figure) = limits.of(quota) {
                limit.get_or_create(label).set(shown(figure));
            }
        }
    }
}

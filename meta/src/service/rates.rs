//! Divides the rates of tenants among the nodes, by what each node reports of their use. There is
//! no I/O and no clock.

use std::collections::BTreeMap;

use mneme_host::sort::SharedSort;
use mneme_proto::ids::NodeId;
use mneme_proto::limits::TENANTS_MAX;
use mneme_proto::tenant::{RateUse, TenantUsage, Traffic};

use crate::limits::{RATE_FLOOR_PART, RATE_THROTTLED_PART};

/// The nodes' latest reports, by tenant.
#[derive(Debug, Default)]
pub(super) struct Rates(BTreeMap<String, BTreeMap<NodeId, Traffic>>);

impl Rates {
    /// Replaces a node's report.
    pub(super) fn record(&mut self, node: NodeId, traffic: Vec<(String, Traffic)>) {
        self.0.retain(|_, nodes| {
            nodes.remove(&node);
            !nodes.is_empty()
        });
        for (tenant, traffic) in traffic.into_iter().take(TENANTS_MAX) {
            self.0.entry(tenant).or_default().insert(node, traffic);
        }
    }

    /// The reports on a tenant from the nodes in `live`, which is sorted.
    fn reports<'a>(
        &'a self,
        tenant: &str,
        live: &'a [NodeId],
    ) -> impl Iterator<Item = &'a Traffic> + use<'a> {
        let reports = self.0.get(tenant).into_iter().flatten();
        reports.filter_map(|(node, traffic)| live.binary_search(node).is_ok().then_some(traffic))
    }

    /// Adds a tenant's traffic on the `live` nodes to `usage`.
    pub(super) fn add_usage(&self, tenant: &str, live: &[NodeId], usage: &mut TenantUsage) {
        for traffic in self.reports(tenant, live) {
            let [rows, bytes] = traffic.rates;
            usage.rows_per_s = usage.rows_per_s.saturating_add(rows.used);
            usage.bytes_per_s = usage.bytes_per_s.saturating_add(bytes.used);
            usage.queued_us = usage.queued_us.saturating_add(traffic.queued_us);
            usage.throttled = usage.throttled.saturating_add(traffic.throttled);
        }
    }

    /// A node's part of `limit`, for the rate with this index in [`Traffic::rates`].
    pub(super) fn share(
        &self,
        tenant: &str,
        rate: usize,
        limit: u64,
        node: NodeId,
        live: &[NodeId],
    ) -> f64 {
        let all: Vec<_> = self.reports(tenant, live).map(|t| t.rates[rate]).collect();
        let own = self.0.get(tenant).and_then(|nodes| nodes.get(&node));
        let own = own.map(|traffic| traffic.rates[rate]).unwrap_or_default();
        divide(limit as f64, live.len().max(1), &all, own)
    }
}

/// Returns one node's share of the rate `limit`. `own` is that node's reported use, and `all` has
/// the reports received from the cluster's `nodes` nodes.
///
/// What the nodes want is met by max-min fairness. The rest goes to the nodes that have throttled
/// requests, or else to all. The shares of all nodes add up to `limit`.
fn divide(limit: f64, nodes: usize, all: &[RateUse], own: RateUse) -> f64 {
    let equal = limit / nodes as f64;
    let mut left = limit * (1.0 - RATE_FLOOR_PART);
    let wanted = |rate: &RateUse| {
        if rate.is_throttled {
            (rate.wanted as f64).max(equal * RATE_THROTTLED_PART)
        } else {
            rate.wanted as f64
        }
    };
    let mut demands: Vec<f64> = all.iter().map(wanted).collect();
    demands.shared_sort_by(f64::total_cmp);
    let mut most = f64::INFINITY;
    for (at, demand) in demands.iter().enumerate() {
        let fair = left / (demands.len() - at) as f64;
        if *demand > fair {
            most = fair;
            left = 0.0;
            break;
        }
        left -= demand;
    }
    let rest = match all.iter().filter(|rate| rate.is_throttled).count() {
        0 => left / nodes as f64,
        throttled if own.is_throttled => left / throttled as f64,
        _ => 0.0,
    };
    equal * RATE_FLOOR_PART + wanted(&own).min(most) + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(reports: &[(u64, bool)]) -> Vec<u64> {
        let rate = |&(wanted, is_throttled): &(u64, bool)| RateUse {
            used: 0,
            wanted,
            is_throttled,
        };
        let all: Vec<_> = reports.iter().map(rate).collect();
        let share = |own: &RateUse| divide(2000.0, all.len(), &all, *own).round() as u64;
        all.iter().map(share).collect()
    }

    #[test]
    fn shares_of_a_rate_follow_usage_and_add_up_to_the_limit() {
        assert_eq!(shares(&[(0, false), (0, false)]), [1000, 1000]);
        assert_eq!(shares(&[(2000, true), (0, false)]), [1990, 10]);
        assert_eq!(shares(&[(3000, true), (200, false)]), [1790, 210]);
        assert_eq!(shares(&[(3000, true), (9000, true)]), [1000, 1000]);
        assert_eq!(shares(&[(3980, true), (20, true)]), [1740, 260]);
    }
}

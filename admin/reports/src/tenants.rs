//! Tenants with their use against their limits, as `mneme tenant` prints them.

use mneme_client::blocking::Client;
use mneme_client::{ClientError, TENANT_DEFAULT, TenantLimits, TenantStatus};
use serde::Serialize;

use crate::text::{bytes, columns, count, fields, or_none};

/// One tenant.
#[derive(Debug, Serialize)]
pub struct TenantLine {
    name: String,
    /// Whether clients whose certificates name no tenant may create tables in it.
    open: bool,
    admins: Vec<String>,
    limits: TenantLimits,
    used: QuotaUse,
    queued_s: f64,
    throttled: u64,
}

#[derive(Debug, Serialize)]
struct QuotaUse {
    bytes: u64,
    tables: u64,
    rows_per_s: u64,
    bytes_per_s: u64,
}

impl From<TenantStatus> for TenantLine {
    fn from(tenant: TenantStatus) -> Self {
        let usage = tenant.usage;
        Self {
            name: tenant.name,
            open: tenant.is_open,
            admins: tenant.admins,
            limits: tenant.limits,
            used: QuotaUse {
                bytes: usage.bytes,
                tables: usage.tables,
                rows_per_s: usage.rows_per_s,
                bytes_per_s: usage.bytes_per_s,
            },
            queued_s: usage.queued_us as f64 / 1e6,
            throttled: usage.throttled,
        }
    }
}

impl TenantLine {
    /// A line for each tenant that the client may see, by name.
    ///
    /// # Errors
    /// As [`Client::tenants`].
    pub fn all(client: &Client) -> Result<Vec<Self>, ClientError> {
        Ok(client.tenants()?.into_iter().map(Self::from).collect())
    }

    /// Whether this is the tenant `default` with its initial settings.
    pub(super) fn is_plain_default(&self) -> bool {
        let is_plain = self.open && self.admins.is_empty() && self.limits == Default::default();
        is_plain && self.name == TENANT_DEFAULT
    }

    /// Bytes, tables, rows and bytes in a second, each as `USED` or `USED of LIMIT`.
    fn figures(&self) -> [String; 4] {
        let used = &self.used;
        let limits = &self.limits;
        let against = |show: fn(u64) -> String, used, limit: Option<u64>| match limit {
            Some(limit) => format!("{} of {}", show(used), show(limit)),
            None => show(used),
        };
        [
            against(bytes, used.bytes, limits.max_bytes),
            against(count, used.tables, limits.max_tables),
            against(count, used.rows_per_s, limits.rows_per_s),
            against(bytes, used.bytes_per_s, limits.bytes_per_s),
        ]
    }

    fn queued(&self) -> String {
        format!("{:.3} s", self.queued_s)
    }

    /// The tenant as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let [stored, tables, rows_per_s, bytes_per_s] = self.figures();
        let admins = (!self.admins.is_empty()).then(|| self.admins.join(", "));
        let creators = if self.open {
            "also clients without a tenant"
        } else {
            "its own clients and its admins"
        };
        fields([
            ("tenant", self.name.clone()),
            ("admins", or_none(admins)),
            ("creators", creators.into()),
            ("bytes", stored),
            ("tables", tables),
            ("rows/s", rows_per_s),
            ("bytes/s", bytes_per_s),
            ("weight", self.limits.weight.to_string()),
            ("queued", self.queued()),
            ("throttled", count(self.throttled)),
        ])
    }
}

/// Formats tenants as aligned columns.
#[must_use]
pub fn tenants_text(tenants: &[TenantLine]) -> String {
    if tenants.is_empty() {
        return "no tenants".into();
    }
    let header = [
        "tenant", "bytes", "tables", "rows/s", "bytes/s", "weight", "queued",
    ];
    let row = |tenant: &TenantLine| {
        let rest = [tenant.limits.weight.to_string(), tenant.queued()];
        let name = std::iter::once(tenant.name.clone());
        name.chain(tenant.figures()).chain(rest)
    };
    columns(&header, tenants.iter().map(row))
}

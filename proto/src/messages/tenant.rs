//! Tenants: their limits and their use, as users see them, and what the catalogue and the nodes
//! tell each other to enforce the limits (I-12, I-13).

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::fmt;

use mneme_macros::{Word, serializable};
use rkyv::{Archive, Deserialize, Serialize};

use crate::capacity::MemoryNeed;
use crate::grantee::Grantee;
use crate::holders::Viewed;
use crate::ids::{Epoch, Incarnation, NodeId, Revision, ShardIndex, TableGeneration, TableId};
use crate::limits::TENANT_WEIGHT_MAX;
use crate::readable::bytes;
use crate::schema::{SchemaError, TableSpec, TierChoice};

/// The tenant of principals whose certificates name none.
pub const TENANT_DEFAULT: &str = "default";

/// A grant to `tenant:NAME` is for every principal of that tenant. No principal's name has a colon.
pub const TENANT_PREFIX: &str = "tenant:";

/// In table maps sent to nodes, a tenant's admins appear as grants to `admin:NAME`. The prefix lets
/// a rebuild of the catalogue distinguish them from the table's own grants.
pub const ADMIN_PREFIX: &str = "admin:";

/// Splits `TENANT/TABLE` into its parts. A name without a slash is in the tenant `own`.
#[must_use]
pub fn split_name<'a>(name: &'a str, own: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((own, name))
}

/// Returns `name` as `TENANT/TABLE`, with the tenant `own` if it has none. Errors and suggested
/// commands use this form, because it means the same table to every client.
#[must_use]
pub fn full_name(name: &str, own: &str) -> String {
    let (tenant, name) = split_name(name, own);
    format!("{tenant}/{name}")
}

/// How lists and reports name a table to a client of the tenant `own`: as `TENANT/TABLE`, unless
/// the table and the client are both of the tenant `default`.
#[must_use]
pub fn listed_name(tenant: &str, name: &str, own: &str) -> String {
    if tenant == TENANT_DEFAULT && own == TENANT_DEFAULT {
        name.into()
    } else {
        format!("{tenant}/{name}")
    }
}

impl TableSpec {
    /// `TENANT/TABLE`, which names the table for a client of any tenant.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    /// Moves the tenant of a name of the form `TENANT/TABLE` into [`TableSpec::tenant`].
    #[must_use]
    pub fn with_name_split(self) -> Self {
        let (tenant, name) = split_name(&self.name, &self.tenant);
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        Self {
            tenant,
            name,
            ..self
        }
    }
}

/// The resource that a tenant's limit applies to. Its `word` is its option, without the dashes.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Word)]
#[non_exhaustive]
pub enum Quota {
    /// The bytes of the tenant's own tables, with all replicas and versions.
    #[word = "max-bytes"]
    Bytes,
    /// The number of the tenant's own tables.
    #[word = "max-tables"]
    Tables,
    /// The rows per second that the tenant's clients request, over all nodes and tables.
    #[word = "rows-per-s"]
    RowsPerS,
    /// The bytes of rows per second that the tenant's clients request.
    #[word = "bytes-per-s"]
    BytesPerS,
}

impl Quota {
    /// All quotas.
    pub const ALL: [Self; 4] = [Self::Bytes, Self::Tables, Self::RowsPerS, Self::BytesPerS];

    /// The quotas that are rates. Arrays of two figures are in this order.
    pub const RATES: [Self; 2] = [Self::RowsPerS, Self::BytesPerS];
}

/// A tenant's limits. `None` means no limit.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TenantLimits {
    /// The limit of [`Quota::Bytes`].
    pub max_bytes: Option<u64>,
    /// The limit of [`Quota::Tables`].
    pub max_tables: Option<u64>,
    /// The limit of [`Quota::RowsPerS`].
    pub rows_per_s: Option<u64>,
    /// The limit of [`Quota::BytesPerS`].
    pub bytes_per_s: Option<u64>,
    /// The tenant's share of a busy node, relative to the weights of the other active tenants.
    pub weight: u32,
}

impl Default for TenantLimits {
    fn default() -> Self {
        Self {
            max_bytes: None,
            max_tables: None,
            rows_per_s: None,
            bytes_per_s: None,
            weight: 1,
        }
    }
}

impl TenantLimits {
    /// The limit of one quota.
    #[must_use]
    pub const fn of(&self, quota: Quota) -> Option<u64> {
        match quota {
            Quota::Bytes => self.max_bytes,
            Quota::Tables => self.max_tables,
            Quota::RowsPerS => self.rows_per_s,
            Quota::BytesPerS => self.bytes_per_s,
        }
    }
}

/// The settings of a tenant that a call changes. All others stay as they are.
///
/// ```
/// use mneme_proto::tenant::{Quota, TenantChange};
///
/// let change = TenantChange::default().limit(Quota::Bytes, 8 << 30).weight(3).admin("ann");
/// ```
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct TenantChange {
    limits: Vec<(Quota, Option<u64>)>,
    weight: Option<u32>,
    /// Principals, and whether each becomes an admin or stops being one.
    admins: Vec<(String, bool)>,
}

impl TenantChange {
    /// Sets a limit.
    pub fn limit(mut self, quota: Quota, limit: u64) -> Self {
        self.limits.push((quota, Some(limit)));
        self
    }

    /// Removes a limit.
    pub fn no_limit(mut self, quota: Quota) -> Self {
        self.limits.push((quota, None));
        self
    }

    /// Sets the weight, from 1 to 1000.
    pub fn weight(mut self, weight: u32) -> Self {
        self.weight = Some(weight);
        self
    }

    /// Makes a client an admin of the tenant, by the name in its certificate. `TENANT/NAME` stands
    /// for that name in one tenant only.
    pub fn admin(mut self, principal: impl Into<String>) -> Self {
        self.admins.push((principal.into(), true));
        self
    }

    /// Takes a client off the list of the tenant's admins. A bare name also removes `TENANT/NAME`.
    pub fn remove_admin(mut self, principal: impl Into<String>) -> Self {
        self.admins.push((principal.into(), false));
        self
    }

    /// Applies the change to a tenant's limits and to its sorted list of admins.
    ///
    /// # Errors
    /// [`SchemaError`] for a value that is out of range, or for the removal of a principal that is
    /// not an admin. Both arguments may then be partly changed.
    pub fn apply(
        &self,
        limits: &mut TenantLimits,
        admins: &mut Vec<String>,
    ) -> Result<(), SchemaError> {
        for &(quota, limit) in &self.limits {
            if limit == Some(0) && Quota::RATES.contains(&quota) {
                let why = "it must be at least 1; `none` removes the limit";
                return Err(SchemaError::new(quota.word(), why));
            }
            *match quota {
                Quota::Bytes => &mut limits.max_bytes,
                Quota::Tables => &mut limits.max_tables,
                Quota::RowsPerS => &mut limits.rows_per_s,
                Quota::BytesPerS => &mut limits.bytes_per_s,
            } = limit;
        }
        limits.weight = self.weight.unwrap_or(limits.weight);
        if !(1..=TENANT_WEIGHT_MAX).contains(&limits.weight) {
            let why = format!("{} is not from 1 to {TENANT_WEIGHT_MAX}", limits.weight);
            return Err(SchemaError::new("weight", why));
        }
        for (principal, is_admin) in &self.admins {
            let grantee = Grantee::of(principal);
            if grantee.name().is_none() {
                let why = format!("'{principal}' does not name a client: give NAME or TENANT/NAME");
                return Err(SchemaError::new("admin", why));
            }
            grantee.validate("admin")?;
            if *is_admin {
                if let Err(at) = admins.binary_search(principal) {
                    admins.insert(at, principal.clone());
                }
                continue;
            }
            let before = admins.len();
            admins.retain(|admin| !grantee.removes(Grantee::of(admin)));
            // Fail, so that a mistyped name does not look like a successful removal.
            if admins.len() == before {
                let why = format!("'{principal}' is not an admin: see `mneme tenant describe`");
                return Err(SchemaError::new("admin", why));
            }
        }
        Ok(())
    }
}

/// The change as options of `mneme tenant set`, each after a space.
impl fmt::Display for TenantChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (quota, limit) in &self.limits {
            let limit = limit.map_or_else(|| "none".into(), |limit| limit.to_string());
            write!(f, " --{} {limit}", quota.word())?;
        }
        if let Some(weight) = self.weight {
            write!(f, " --weight {weight}")?;
        }
        for (principal, is_admin) in &self.admins {
            let option = if *is_admin { "admin" } else { "remove-admin" };
            write!(f, " --{option} {principal}")?;
        }
        Ok(())
    }
}

/// What a tenant uses of the whole cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TenantUsage {
    /// The bytes that count towards [`Quota::Bytes`].
    pub bytes: u64,
    /// The number of its tables.
    pub tables: u64,
    /// The rows per second that nodes served to the tenant's clients, as of the last heartbeats.
    pub rows_per_s: u64,
    /// The bytes of rows per second that nodes served to the tenant's clients.
    pub bytes_per_s: u64,
    /// The total time that the tenant's requests were queued, since the live nodes started.
    pub queued_us: u64,
    /// The requests that a rate limit delayed or refused, since the live nodes started.
    pub throttled: u64,
}

impl TenantUsage {
    /// The use that counts towards one quota.
    #[must_use]
    pub const fn of(&self, quota: Quota) -> u64 {
        match quota {
            Quota::Bytes => self.bytes,
            Quota::Tables => self.tables,
            Quota::RowsPerS => self.rows_per_s,
            Quota::BytesPerS => self.bytes_per_s,
        }
    }
}

/// A tenant with its limits and its use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TenantStatus {
    /// The tenant's name.
    pub name: String,
    /// Whether clients whose certificates name no tenant may create tables in it. That is so until
    /// the tenant is created explicitly.
    pub is_open: bool,
    /// The clients that administer all its tables, in order of their names.
    pub admins: Vec<String>,
    /// Its limits.
    pub limits: TenantLimits,
    /// Its use.
    pub usage: TenantUsage,
}

/// A change of the catalogue's list of tenants.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TenantEdit {
    /// Create a tenant. Tables that have its name as their tenant become its tables.
    Create { name: String, change: TenantChange },
    /// Change a tenant.
    Set { name: String, change: TenantChange },
    /// Remove a tenant that has no tables, and the grants to it.
    Drop { name: String },
}

/// A request to the catalogue about tenants.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TenantRequest {
    /// Create, change or drop a tenant. The answer is `Done`, once the live nodes have the change.
    Edit(TenantEdit),
    /// The tenants that the principal may see.
    List,
    /// Whether `bytes` more fit the quota of a table's tenant. The table need not exist. Nothing is
    /// reserved. The answer is `Done`.
    CheckRoom {
        tenant: String,
        table: String,
        bytes: u64,
    },
    /// Node only: take a part of a tenant's byte quota. The answer is `Claimed`.
    Claim {
        node: NodeId,
        incarnation: Incarnation,
        claim: Claim,
    },
    /// Check that nodes have enough free memory for a table, which need not exist. Nothing is
    /// reserved. The answer is `Done` or a `Refusal::Limit`, which gives the requested size and the
    /// nodes but does not reveal their free memory (I-13).
    CheckMemory {
        tenant: String,
        table: String,
        tier: TierChoice,
        needs: Vec<MemoryNeed>,
    },
}

/// The rows of a hashed table's mutable primaries on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RowCount {
    /// The table.
    pub table: TableId,
    /// One of the shards that were counted.
    pub shard: ShardIndex,
    /// The id of that shard's copy. A reset changes the id, which invalidates the count.
    pub began: Epoch,
    /// The quota in use, in rows. It includes new rows of pushes that are not applied yet, the
    /// slots of deleted rows, and string ids converted to rows of equal size.
    pub rows: u64,
    /// A sequence number for the counts of one process, which may arrive out of order.
    pub sequence: u64,
}

/// Rows that a node is about to store for a tenant with a byte quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Claim {
    /// Quota for `more` rows of a mutable table, counted as in [`RowCount::rows`].
    Rows { count: RowCount, more: u64 },
    /// The node's part of a sealed version. A repeat replaces the earlier claim.
    Version {
        table: TableId,
        generation: TableGeneration,
        rows: u64,
    },
}

/// A node's figures for one rate of one tenant, since its last heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RateUse {
    /// The rows or bytes per second that the node served.
    pub used: u64,
    /// The part of the tenant's limit that the node asks for.
    pub wanted: u64,
    /// Whether the node delayed or refused a request for this rate.
    pub is_throttled: bool,
}

/// A tenant's traffic at one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Traffic {
    /// The row rate, then the byte rate.
    pub rates: [RateUse; 2],
    /// The node's part of [`TenantUsage::queued_us`].
    pub queued_us: u64,
    /// The node's part of [`TenantUsage::throttled`].
    pub throttled: u64,
}

/// The part of a heartbeat that is about tenants.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TenantReport {
    /// The node enforces the limits that the catalogue had at this revision.
    pub applied: Revision,
    /// The traffic of each tenant, by its name.
    pub traffic: Vec<(String, Traffic)>,
    /// The row counts of tables whose tenants have a byte quota, and of other tables that are
    /// charged for more than their live rows.
    pub counts: Vec<RowCount>,
    /// The sealed versions that clients' zero-copy views keep in memory.
    pub viewed: Vec<Viewed>,
}

/// A tenant's limits, as one node enforces them.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TenantShare {
    /// The tenant's name.
    pub name: String,
    /// Its limits for the whole cluster.
    pub limits: TenantLimits,
    /// Its use of the whole cluster.
    pub usage: TenantUsage,
    /// The node's shares of the tenant's row rate and byte rate; `None` where there is no limit.
    pub rates: [Option<f64>; 2],
}

/// The part of a heartbeat's answer that is about tenants.
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct TenantShares {
    /// The catalogue's revision, which orders answers that arrive out of order.
    pub revision: Revision,
    /// The tenants that have a limit or a weight.
    pub tenants: Vec<TenantShare>,
    /// For row counts in the heartbeat: how many more rows the node may add without a [`Claim`].
    pub spare_rows: Vec<(RowCount, u64)>,
}

/// The message of [`Refusal::OverQuota`](crate::refusal::Refusal::OverQuota).
pub(crate) fn over_quota_line(
    tenant: &str,
    quota: Quota,
    [asked, used, limit]: [u64; 3],
    retry_after_ms: Option<u64>,
) -> String {
    let option = quota.word();
    let mut line = format!(
        "tenant '{tenant}' is at its quota: {used} used, {asked} more asked, {option} is {limit}"
    );
    if matches!(quota, Quota::Bytes | Quota::BytesPerS) {
        let [asked, used, limit] = [asked, used, limit].map(bytes);
        line += &format!(" ({used} of {limit} used, {asked} asked)");
    }
    let remedy = match (retry_after_ms, quota) {
        (Some(ms), _) => format!("try again in {ms} ms"),
        (None, Quota::Tables) => "drop a table".into(),
        (None, _) => "drop a table, release a version, delete rows and compact their table, or \
                      lower --shards or --sketch-bytes"
            .into(),
    };
    format!("{line}: {remedy}, or have an admin run `mneme tenant set {tenant} --{option} N`")
}

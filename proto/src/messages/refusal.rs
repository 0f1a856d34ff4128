//! Refusals: why a catalogue or a node did not do what was asked. They are sent as structured
//! values, so that the user sees the same one-line message wherever the check is made.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::time::Duration;

use mneme_macros::serializable;

use crate::grant::Level;
use crate::ids::{Epoch, ShardIndex, TableGeneration};
use crate::limits::ERROR_KEYS_NAMED_MAX;
use crate::readable::bytes;
use crate::refusal_code::{Code, WithCodes};
use crate::schema::{SchemaError, TableSpec};
use crate::table_limits::MAX_BYTES;
use crate::tags::{SNAPSHOT_CODES, UNAVAILABLE_CODES};
use crate::tenant::{Quota, over_quota_line, split_name};

#[doc(inline)]
pub use crate::refusal_code::OUT_OF_SERVICE;

/// Ends the refusals that a handle gets after its table was dropped. A handle names its table by
/// id, so it never reaches a later table of the same name.
pub const OPEN_AGAIN: &str = "; a table that was replaced must be opened again";

/// Why a request was refused. A refused request, or refused part of one, changed nothing.
#[serializable]
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The peers' protocol versions differ.
    #[error(
        "the client speaks protocol version {theirs}, the server {ours}: upgrade the older one"
    )]
    Version { theirs: u16, ours: u16 },
    /// The bytes are not a valid request.
    #[error("malformed request: {why}")]
    Malformed { why: String },
    /// The principal may not do this.
    #[error("permission denied: {principal} may not {action}")]
    PermissionDenied { principal: String, action: String },
    /// A schema or option is wrong.
    #[error("{field}: {why}")]
    Schema { field: String, why: String },
    /// No table of this name or id.
    #[error("no table '{table}': see `mneme table list`{OPEN_AGAIN}")]
    UnknownTable { table: String },
    /// The name is taken.
    #[error("table '{table}' exists already: choose another name, or drop it")]
    TableExists { table: String },
    /// The table is not in a state that allows this.
    #[error("table '{table}' is {state}: {remedy}")]
    TableState {
        table: String,
        state: String,
        remedy: String,
    },
    /// Rows were lost with their node's memory or disk.
    #[error(
        "the rows of table '{table}' are lost with a node: if the node's --data or a file in it \
         was only misplaced, put that back and restart the node. Otherwise `mneme table recover \
         {table}` keeps what is left of a mutable table. `mneme import` of all rows and `mneme \
         table reset {table}` drop what is left, so save it first with `export --partial`. A table \
         that is on disk or quantized cannot be reset: import or publish a new version"
    )]
    TableLost { table: String },
    /// No node can hold a shard.
    #[error(
        "no storage node is available: start one with `mneme server`, or run `mneme node undrain` \
         if the running ones are drained"
    )]
    NoNodes,
    /// This node does not serve the shard.
    #[error("this node does not serve shard {shard}")]
    NotServed { shard: ShardIndex },
    /// The request has the wrong epoch for the shard; `current` is the right one (I-3).
    #[error("shard {shard} is at epoch {current}, the request at {asked}")]
    WrongEpoch {
        shard: ShardIndex,
        asked: Epoch,
        current: Epoch,
    },
    /// The node does not hold this sealed version (any more): restart the whole pull (I-8).
    #[error("generation {asked} is gone, the table is at {current}")]
    GenerationGone {
        asked: TableGeneration,
        current: TableGeneration,
    },
    /// A dense row id out of range.
    #[error("row {row} is out of range: the table has {rows} rows{}", as_int64(*row))]
    RowOutOfRange { row: u64, rows: u64 },
    /// Keys without a row, asked for with `missing = error`; up to ten are named.
    #[error("{}", missing_keys_line(keys, *total))]
    MissingKeys { keys: Vec<u64>, total: u64 },
    /// The push mode does not fit the table.
    #[error("{mode} is refused: {why}")]
    Mode { mode: String, why: String },
    /// The request's data does not have the size or type that the table expects.
    #[error("{what} has {found}, the table wants {wanted}")]
    Shape {
        what: String,
        found: String,
        wanted: String,
    },
    /// A gradient, sum or resulting row is not finite.
    #[error("{what} of key {key} is not finite: nothing of this part was applied")]
    NonFinite { what: String, key: u64 },
    /// The session is not known on this shard (it expired, or the shard's log is new).
    #[error("the push session is not known to shard {shard}: open a new one")]
    UnknownSession { shard: ShardIndex },
    /// A push's sequence number leaves a gap, or is outside its session's window (I-2).
    #[error("push sequence {sequence} of shard {shard} is out of order: {why}")]
    Sequence {
        shard: ShardIndex,
        sequence: u64,
        why: String,
    },
    /// A limit was reached. The figures are bytes if `what` is `memory` or starts with `bytes`.
    #[error("{}", limit_line(what, *asked, *used, *limit))]
    Limit {
        what: String,
        asked: u64,
        used: u64,
        limit: u64,
    },
    /// A compare-and-swap in the catalogue failed.
    #[error("{what} changed meanwhile: {why}")]
    Conflict { what: String, why: String },
    /// The node's process was replaced by a newer one of the same name.
    #[error(
        "node '{node}' was registered again by another process, or removed: this one must stop"
    )]
    StaleIncarnation { node: String },
    /// The catalogue has no leader, or the node is not ready; worth a retry.
    #[error("unavailable: {why}")]
    Unavailable {
        #[rkyv(with = WithCodes<UNAVAILABLE_CODES>)]
        why: String,
    },
    /// Something that should not happen; the peer's log says more.
    #[error("internal error: {why}")]
    Internal { why: String },
    /// A node could not make a shard of a new table; the table was not made.
    #[error("table '{table}' was not made: node '{node}' cannot hold shard {shard}: {why}")]
    ShardFailed {
        table: String,
        shard: ShardIndex,
        node: String,
        why: String,
    },
    /// The principal has no grant that allows this. Without any grant on a table it is answered
    /// the same whether the table is there or not, so that names do not leak (I-13).
    #[error("{}", not_permitted_line(principal, table, *needs, *has))]
    NotPermitted {
        /// The client as a grant should name it: `TENANT/NAME` if its certificate names a tenant
        /// and the cluster has version 2, or else its name.
        principal: String,
        /// The table, as the request named it.
        table: String,
        needs: Level,
        has: Option<Level>,
    },
    /// A table has reached its size limit. `share` is the part of `limit` that the refusing node
    /// may hold, which is all of it if the node has all shards.
    #[error("{}", table_limit_line(table, option, *asked, *used, *share, *limit))]
    TableLimit {
        table: String,
        /// `max-rows` or `max-bytes`; the figures are rows or bytes.
        option: String,
        asked: u64,
        used: u64,
        share: u64,
        limit: u64,
    },
    /// All disks of the catalogue were lost. The new catalogue must be rebuilt from the nodes'
    /// records before anything is allocated.
    #[error(
        "nothing is allocated until `mneme catalogue rebuild`: {who} remembers an earlier \
         catalogue; check the catalogue's --data first, and rebuild only if its disks are lost"
    )]
    AwaitsRebuild {
        /// The waiting node, or the first of several.
        who: String,
    },
    /// Another process runs as this node, and its lease may still be valid. It can be replaced only
    /// when it is known to have ended or is declared dead (I-3).
    #[error(
        "node '{node}' runs at {address}: a certificate identifies one node, so stop that process, \
         or give this one a certificate of its own (`mneme cert issue`)"
    )]
    NodeRuns { node: String, address: String },
    /// Two string ids have the same key.
    #[error("id {pushed:?} has the same 64-bit hash as {stored:?}: rename one of them")]
    IdCollision { stored: String, pushed: String },
    /// A snapshot was aborted, or its files cannot be written or read. A restore may have stored
    /// some rows.
    #[error("{why}")]
    Snapshot {
        #[rkyv(with = WithCodes<SNAPSHOT_CODES>)]
        why: String,
    },
    /// A tenant has reached one of its limits. The figures are those of the whole cluster.
    #[error("{}", over_quota_line(tenant, *quota, [*asked, *used, *limit], *retry_after_ms))]
    OverQuota {
        tenant: String,
        quota: Quota,
        asked: u64,
        used: u64,
        limit: u64,
        /// The wait until the rate limit allows the request. `None` if waiting does not help.
        retry_after_ms: Option<u64>,
    },
    /// No bundle of this name, or no such version, label or table in it.
    #[error("{why}")]
    UnknownBundle { why: String },
    /// A fenced push is older than the table's last reset. The table has nothing of it.
    #[error(
        "another job has restored or reset table '{table}', so the push was not applied to its \
         new rows: let this job end, or start it again from a checkpoint"
    )]
    Fenced { table: String },
}

impl Refusal {
    /// `what` changed while the request was under way.
    #[must_use]
    pub fn conflict(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Conflict {
            what: what.into(),
            why: why.into(),
        }
    }

    /// A fault of the server, not of the request.
    #[must_use]
    pub fn internal(why: impl Into<String>) -> Self {
        Self::Internal { why: why.into() }
    }

    /// The request breaks the protocol.
    #[must_use]
    pub fn malformed(why: impl Into<String>) -> Self {
        Self::Malformed { why: why.into() }
    }

    /// The request may succeed later.
    #[must_use]
    pub fn unavailable(why: impl Into<String>) -> Self {
        Self::Unavailable { why: why.into() }
    }

    /// This way of reading or writing is not allowed here.
    #[must_use]
    pub fn mode(mode: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Mode {
            mode: mode.into(),
            why: why.into(),
        }
    }

    /// `principal` may not do `action`.
    #[must_use]
    pub fn permission_denied(principal: impl Into<String>, action: impl Into<String>) -> Self {
        Self::PermissionDenied {
            principal: principal.into(),
            action: action.into(),
        }
    }

    /// The value of `field` cannot be used.
    #[must_use]
    pub fn schema(field: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Schema {
            field: field.into(),
            why: why.into(),
        }
    }

    /// The table's state does not allow the request.
    #[must_use]
    pub fn table_state(
        table: impl Into<String>,
        state: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::TableState {
            table: table.into(),
            state: state.into(),
            remedy: remedy.into(),
        }
    }

    /// `what` must wait until the cluster has `version`.
    #[must_use]
    pub fn needs_cluster_version(what: &str, version: u32) -> Self {
        let remedy = "upgrade all nodes and members, and run `mneme cluster finalize`";
        Self::schema(
            what,
            format!("it needs cluster version {version}: {remedy}"),
        )
    }

    /// One request alone asks for more than `limit`.
    #[must_use]
    pub fn too_large(what: impl Into<String>, asked: u64, limit: u64) -> Self {
        Self::Limit {
            what: what.into(),
            asked,
            used: 0,
            limit,
        }
    }

    /// Replaces a table id (`#…`) or a name without tenant in this refusal with `name`, so that the
    /// message shows the table as the user knows it.
    #[must_use]
    pub fn of_table(mut self, name: &str) -> Self {
        if let Self::UnknownTable { table }
        | Self::TableExists { table }
        | Self::TableState { table, .. }
        | Self::TableLost { table }
        | Self::Fenced { table }
        | Self::ShardFailed { table, .. }
        | Self::NotPermitted { table, .. }
        | Self::TableLimit { table, .. } = &mut self
            && (table.starts_with('#') || table == split_name(name, "").1)
        {
            name.clone_into(table);
        }
        self
    }

    /// The refusal of a table whose restore or import has begun and not ended.
    #[must_use]
    pub fn half_restored(spec: &TableSpec) -> Self {
        Self::TableState {
            table: spec.name.clone(),
            state: "being restored or imported, or that was interrupted".into(),
            remedy: format!(
                "wait if it is still running; otherwise repeat the restore or import with \
                 --replace, undo an import's --replace with `mneme table rollback {name}`, or \
                 give its earlier rows up and accept these with `mneme table set {name} --opt \
                 restoring=false`",
                name = spec.full_name()
            ),
        }
    }

    /// The refusal of a restore or import whose table another command has emptied again.
    #[must_use]
    pub fn taken_over(spec: &TableSpec) -> Self {
        let why = "another restore, import or reset has taken it over: wait for that to end";
        Self::conflict(format!("table '{}'", spec.full_name()), why)
    }

    /// Whether a retry with a fresh table map may succeed.
    #[must_use]
    pub const fn wants_new_map(&self) -> bool {
        matches!(
            self,
            Self::NotServed { .. }
                | Self::WrongEpoch { .. }
                | Self::GenerationGone { .. }
                | Self::UnknownTable { .. }
                | Self::TableState { .. }
        )
    }

    /// Whether the same request may succeed a little later.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. }) || self.retry_after().is_some()
    }

    /// How long to wait before the same request, if a tenant's rate was exceeded.
    #[must_use]
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::OverQuota {
                retry_after_ms: Some(ms),
                ..
            } => Some(Duration::from_millis(*ms)),
            _ => None,
        }
    }

    /// Whether rows are unavailable until an operator acts, so that a call need not wait for them.
    #[must_use]
    pub fn is_out_of_service(&self) -> bool {
        self.has_code(Code::OutOfService)
    }
}

impl From<SchemaError> for Refusal {
    fn from(error: SchemaError) -> Self {
        Self::schema(error.field, error.why)
    }
}

/// Shows a key whose highest bit is set as an int64, which is most likely how it was given.
fn as_int64(key: u64) -> String {
    match key.cast_signed() {
        0.. => String::new(),
        signed => format!(" (the key is {signed} as int64)"),
    }
}

fn missing_keys_line(keys: &[u64], total: u64) -> String {
    let named = Vec::from_iter(keys.iter().take(ERROR_KEYS_NAMED_MAX).map(u64::to_string));
    let more = match total.saturating_sub(named.len() as u64) {
        0 => String::new(),
        rest => format!(" and {rest} more"),
    };
    let have = if total == 1 { "key has" } else { "keys have" };
    format!("{total} {have} no row: {}{more}", named.join(", "))
}

/// `what` of the [`Refusal::Limit`] of a full pool.
pub const POOL_BYTES: &str = "bytes of the node's pool";

fn limit_line(what: &str, asked: u64, used: u64, limit: u64) -> String {
    let free = limit.saturating_sub(used);
    let mut line = format!("{what}: {asked} asked, {free} of {limit} free");
    if what == "memory" || what.starts_with("bytes") {
        line += &in_units(asked, used, limit);
    }
    if what == POOL_BYTES {
        line += ": drop, reset or empty a table, or raise --memory; deleted rows make room in \
                 their own table only";
    }
    line
}

/// The rounded, human-readable sizes that follow the exact byte counts in a message.
fn in_units(asked: u64, used: u64, limit: u64) -> String {
    let [asked, free, limit] = [asked, limit.saturating_sub(used), limit].map(bytes);
    format!(" ({asked} asked, {free} of {limit} free)")
}

fn table_limit_line(
    table: &str,
    option: &str,
    asked: u64,
    used: u64,
    share: u64,
    limit: u64,
) -> String {
    let mut here = if share == limit {
        String::new()
    } else {
        format!(", of which this node may hold {share}")
    };
    if option == MAX_BYTES {
        here += &in_units(asked, used, share);
    }
    format!(
        "table '{table}' is at its limit: {used} used, {asked} more asked, {option} is {limit}\
         {here}: delete rows, or raise it with `mneme table set {table} --{option} N`"
    )
}

fn not_permitted_line(principal: &str, table: &str, needs: Level, has: Option<Level>) -> String {
    let command = format!("`mneme grant {table} {principal} {needs}`");
    match has {
        Some(has) => format!(
            "permission denied: client '{principal}' may {} table '{table}', not {} it: an admin \
             of it can run {command}",
            has.verb(),
            needs.verb()
        ),
        None => format!(
            "permission denied: there is no table '{table}' that client '{principal}' may {}; if \
             there is one, an admin of it can run {command}{OPEN_AGAIN}",
            needs.verb()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_bytes_are_given_in_units_too() {
        let line = |what| limit_line(what, 2 << 20, 1023 << 20, 1 << 30);
        let exact = "2097152 asked, 1048576 of 1073741824 free";
        assert_eq!(line("rows"), format!("rows: {exact}"));
        let both = format!("{exact} (2.0 MiB asked, 1.0 MiB of 1.0 GiB free)");
        assert!(line("memory").ends_with(&both));
        assert!(line(POOL_BYTES).contains(&format!("{both}: drop, reset or empty a table")));

        let line = |option| table_limit_line("t", option, 1024, 2048, 2560, 5120);
        let both = "may hold 2560 (1.0 KiB asked, 512 B of 2.5 KiB free): delete";
        assert!(line("max-bytes").contains(both));
        assert!(line("max-rows").contains("may hold 2560: delete"));
    }
}

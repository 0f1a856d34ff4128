//! Moves of copies, the cluster's settings and the versions of its processes.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, MaintenanceStatus, MoveGroup, StopObstacle, Versions};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;

use crate::limits::MOVE_GROUPS_SHOWN;
use crate::text::{bytes, columns, count, fields, of};

/// The report on the cluster's shard moves, repair settings and versions.
#[derive(Debug, Serialize)]
pub struct Upkeep {
    cluster_version: u32,
    /// The version that `mneme cluster finalize` would raise the cluster to.
    finalizable_version: u32,
    processes: Vec<Process>,
    repair_after_s: f64,
    copy_bytes_per_s: u64,
    even_primaries: bool,
    draining: Vec<String>,
    rebalancing: bool,
    moves: Vec<MoveGroup>,
    /// The bytes that remain to be copied by moves that are not blocked.
    bytes_left: u64,
    copied_bytes_per_s: u64,
    /// An estimate from the recent rate; none while nothing is copied.
    seconds_left: Option<u64>,
    /// The tenant of the client that is shown the text.
    #[serde(skip)]
    own_tenant: String,
}

/// A table that needs a node, as `mneme node stoppable` prints it.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Obstacle {
    /// The table's name without its tenant, and the shards that need the node.
    #[serde(flatten)]
    pub found: StopObstacle,
    /// The table's name as the text report shows it.
    #[serde(skip)]
    pub listed_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
}

impl Obstacle {
    /// Lists the tables that prevent stopping `node`. Each entry names its tenant only if the
    /// client has the setting `full_names`.
    ///
    /// # Errors
    /// As [`Client::stop_obstacles`].
    pub fn all(client: &Client, node: &str) -> Result<Vec<Self>, ClientError> {
        let of = |mut found: StopObstacle| {
            let mut tenant = None;
            let mut listed = found.table.clone();
            if let Some((own, name)) = found.table.clone().split_once('/') {
                listed = listed_name(own, name, &client.config().tenant);
                tenant = Some(own.into());
                found.table = name.into();
            }
            Self {
                found,
                listed_name: listed,
                tenant,
            }
        };
        Ok(client.stop_obstacles(node)?.into_iter().map(of).collect())
    }
}

#[derive(Debug, Serialize)]
struct Process {
    role: &'static str,
    name: String,
    #[serde(flatten)]
    versions: Versions,
}

impl From<MaintenanceStatus> for Upkeep {
    fn from(status: MaintenanceStatus) -> Self {
        let members = status.members.into_iter();
        let members = members.map(|(id, versions)| ("member", id.to_string(), versions));
        let nodes = status.nodes.into_iter().map(|(name, v)| ("node", name, v));
        let process = |(role, name, versions)| Process {
            role,
            name,
            versions,
        };
        let processes: Vec<_> = members.chain(nodes).map(process).collect();
        let lowest = processes.iter().map(|process| process.versions.max).min();
        let unblocked = status
            .moves
            .iter()
            .filter(|group| group.waits_for.is_none());
        let bytes_left: u64 = unblocked.map(|group| group.bytes_left).sum();
        let seconds_left = bytes_left.checked_div(status.copied_bytes_per_s);
        Self {
            cluster_version: status.version,
            finalizable_version: lowest.unwrap_or(0).max(status.version),
            processes,
            repair_after_s: Duration::from_millis(status.settings.repair_after_ms).as_secs_f64(),
            copy_bytes_per_s: status.settings.copy_bytes_per_s,
            even_primaries: status.evens_primaries,
            draining: status.draining,
            rebalancing: status.is_rebalancing,
            moves: status.moves,
            bytes_left,
            copied_bytes_per_s: status.copied_bytes_per_s,
            seconds_left: seconds_left.filter(|_| bytes_left > 0).map(|s| s + 1),
            own_tenant: TENANT_DEFAULT.into(),
        }
    }
}

impl Upkeep {
    /// Creates the report, with table names formatted for a client of the tenant `own`.
    #[must_use]
    pub fn for_tenant(status: MaintenanceStatus, own: &str) -> Self {
        Self {
            own_tenant: own.into(),
            ..status.into()
        }
    }

    /// Whether a node is being drained, or has been.
    #[must_use]
    pub fn is_draining(&self, node: &str) -> bool {
        self.draining.iter().any(|name| name == node)
    }

    /// The cluster version, the releases that run, and whether an upgrade waits to be finalized.
    #[must_use]
    pub fn version_text(&self) -> String {
        let mut releases = BTreeMap::<_, u64>::new();
        let versions = self.processes.iter().map(|process| &process.versions);
        for known in versions.filter(|versions| !versions.release.is_empty()) {
            *releases.entry((&known.release, known.max)).or_default() += 1;
        }
        let is_mixed = releases.len() > 1;
        let release = |((release, max), processes): ((&String, u32), u64)| {
            if is_mixed {
                format!(", {processes} x release {release} (up to version {max})")
            } else {
                format!(", release {release}")
            }
        };
        let mut text = self.cluster_version.to_string();
        text.extend(releases.into_iter().map(release));
        if self.finalizable_version > self.cluster_version {
            let next = self.finalizable_version;
            text += &format!("; `mneme cluster finalize` raises it to {next}");
        }
        text
    }

    /// The moves with their progress; empty if there are none.
    #[must_use]
    pub fn moves_text(&self) -> String {
        if self.moves.is_empty() {
            return String::new();
        }
        let line = |group: &MoveGroup| {
            let to = match &group.to[..] {
                many @ [_, _, _, _, ..] => of(many.len() as u64, "node"),
                few => few.join(","),
            };
            let state = match (&group.waits_for, group.running) {
                (Some(why), _) => format!("waits: {why}"),
                (None, 0) => "planned".into(),
                (None, running) => format!("{running} running"),
            };
            let cause = group.cause.word().into();
            let from = group.from.clone().unwrap_or_default();
            let shards = count(group.shards.into());
            let left = bytes(group.bytes_left);
            let table = group.listed_name(&self.own_tenant);
            [cause, table, from, to, shards, left, state]
        };
        // List blocked moves first, because an operator may have to act on them.
        let mut groups: Vec<_> = self.moves.iter().collect();
        groups.sort_by_key(|group| (group.waits_for.is_none(), group.running == 0));
        let header = ["move", "table", "from", "to", "shards", "left", "state"];
        let shown = groups.into_iter().take(MOVE_GROUPS_SHOWN);
        let mut text = columns(&header, shown.map(line));
        if let Some(more @ 1..) = self.moves.len().checked_sub(MOVE_GROUPS_SHOWN) {
            text += &format!("\nand {more} more lines; --json has all");
        }
        if self.bytes_left > 0 {
            text += &format!("\n{} left to copy", bytes(self.bytes_left));
        }
        if let Some(seconds) = self.seconds_left {
            let rate = bytes(self.copied_bytes_per_s);
            text += &format!(", about {} at {rate}/s", time(seconds));
        }
        text
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut head = vec![
            ("version", self.version_text()),
            ("repair after", time(self.repair_after_s.ceil() as u64)),
            (
                "copy bandwidth",
                format!("{}/s for each node", bytes(self.copy_bytes_per_s)),
            ),
            ("even primaries", self.even_primaries.to_string()),
        ];
        head.extend((!self.draining.is_empty()).then(|| ("draining", self.draining.join(", "))));
        let line = |process: &Process| {
            let versions = &process.versions;
            let name = format!("{} {}", process.role, process.name);
            let speaks = format!("{} to {}", versions.min, versions.max);
            [name, versions.release.clone(), speaks]
        };
        let header = ["process", "release", "versions"];
        let processes = columns(&header, self.processes.iter().map(line));
        let moves = match self.moves_text() {
            none if none.is_empty() => "no copies move".into(),
            moves => moves,
        };
        format!("{}\n\n{processes}\n\n{moves}", fields(head))
    }
}

/// Formats a duration: in seconds below 2 minutes, in minutes below 2 hours, and else in hours.
pub fn time(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

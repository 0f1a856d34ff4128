//! The cluster's members, nodes and tables, as `mneme status` prints them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mneme_client::ClientError;
use mneme_client::blocking::Client;
use mneme_net::cert::left;
use mneme_net::date::utc;
use mneme_net::limits::CERT_WARNINGS;
use mneme_net::tcp::TcpMode;
use mneme_proto::control::{DiskReport, NodeStatus, PoolReport};
use mneme_proto::health::ClusterHealth;
use serde::Serialize;

use super::tables::{TableLine, lines, list_text};
use super::tenants::{TenantLine, tenants_text};
use super::{BundleReport, NodeProblems, Upkeep};
use crate::text::{bytes, columns, fields, joined, plain};

/// The cluster as it is printed.
#[derive(Debug, Serialize)]
pub struct Status {
    cluster: String,
    revision: u64,
    leader: u64,
    members: Vec<Member>,
    nodes: Vec<Node>,
    tables: Vec<TableLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    bundles: Vec<BundleReport>,
    /// The tenants that the client may see; none while `default` without settings is the only one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tenants: Vec<TenantLine>,
    /// Nodes that wait for `mneme catalogue rebuild`, because their catalogue has lost its disks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    awaiting_rebuild: Vec<WaitingNode>,
    /// Moves, settings and versions.
    #[serde(flatten)]
    upkeep: Upkeep,
}

#[derive(Debug, Serialize)]
struct WaitingNode {
    name: String,
    address: String,
}

#[derive(Debug, Serialize)]
struct Member {
    id: u64,
    address: String,
    certificate_expires: CertEnd,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

/// When a certificate expires, in UTC. `None` until the catalogue has seen the certificate.
#[derive(Debug, Serialize)]
#[serde(transparent)]
struct CertEnd {
    text: Option<String>,
    /// Whether the certificate expires so soon that it should be replaced.
    #[serde(skip)]
    is_near: bool,
}

impl CertEnd {
    fn new(not_after_s: Option<u64>, now: SystemTime) -> Self {
        let not_after = not_after_s.map(|second| UNIX_EPOCH + Duration::from_secs(second));
        Self {
            text: not_after.map(utc),
            is_near: not_after.is_some_and(|end| left(end, now) <= CERT_WARNINGS[0]),
        }
    }

    /// A warning with the remedy, if the certificate expires soon.
    fn warning(&self, whose: &str) -> Option<String> {
        let end = self.text.as_ref().filter(|_| self.is_near)?;
        Some(format!(
            "the certificate of {whose} expires on {end}: issue a new one with `mneme cert issue`"
        ))
    }
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    id: u64,
    incarnation: u64,
    address: String,
    /// What the node allows over TCP: `tls`, `clear` or `off`.
    tcp: &'static str,
    domain: String,
    state: &'static str,
    alive: bool,
    silent_ms: u64,
    shards: u32,
    pools: Vec<PoolReport>,
    disk: Option<DiskReport>,
    certificate_expires: CertEnd,
    #[serde(flatten)]
    problems: NodeProblems,
}

impl Node {
    fn new(node: &NodeStatus, health: &ClusterHealth) -> Self {
        let tcp = node.entry.media.iter().find_map(TcpMode::offered);
        Self {
            name: node.entry.name.clone(),
            id: node.entry.node.0,
            incarnation: node.entry.incarnation.0,
            address: node.entry.address.clone(),
            tcp: tcp.map_or(TcpMode::Off, |(mode, _)| mode).word(),
            domain: node.entry.domain.clone(),
            state: state_word(node),
            alive: node.alive,
            silent_ms: node.silent_ms,
            shards: node.shards,
            pools: node.pools.clone(),
            disk: node.disk.clone(),
            certificate_expires: CertEnd::new(node.cert_not_after_s, SystemTime::now()),
            problems: NodeProblems::of(node, health),
        }
    }
}

/// What a node is doing, as the catalogue sees it.
#[must_use]
pub fn state_word(node: &NodeStatus) -> &'static str {
    match (node.entry.dead, node.alive) {
        (true, _) => "dead",
        (false, true) => "alive",
        (false, false) => "silent",
    }
}

impl Status {
    /// What the catalogue and the nodes say of the cluster now.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub fn of(client: &Client) -> Result<Self, ClientError> {
        let status = client.status()?;
        let health = client.health()?;
        let upkeep = Upkeep::for_tenant(client.maintenance_status()?, &client.config().tenant);
        let mut tenants = TenantLine::all(client)?;
        if tenants.iter().all(TenantLine::is_plain_default) {
            tenants.clear();
        }
        let tables = lines(client, &status, health.clone())?;
        let ends = status.member_certs_not_after_s.iter().copied();
        let ends = ends.chain(std::iter::repeat(None));
        let member = |((id, address), end): (&(u64, String), _)| Member {
            id: *id,
            problem: health.members.get(id).cloned(),
            address: address.clone(),
            certificate_expires: CertEnd::new(end, SystemTime::now()),
        };
        let waiting = |(name, address)| WaitingNode { name, address };
        Ok(Self {
            cluster: format!("{:016x}", status.cluster.0),
            revision: status.revision.0,
            leader: status.leader,
            members: status.members.iter().zip(ends).map(member).collect(),
            nodes: status.nodes.iter().map(|n| Node::new(n, &health)).collect(),
            tables,
            bundles: BundleReport::all(client)?,
            tenants,
            upkeep,
            awaiting_rebuild: status.waiting.into_iter().map(waiting).collect(),
        })
    }

    /// A line for each certificate that ends soon, and for each problem of a member or node.
    fn warnings(&self) -> String {
        let member = |m: &Member| m.certificate_expires.warning(&format!("member {}", m.id));
        let node = |n: &Node| n.certificate_expires.warning(&format!("node {}", n.name));
        let members = self.members.iter().filter_map(member);
        let sick = |m: &Member| Some(format!("member {}: {}", m.id, plain(m.problem.as_ref()?)));
        let members = members.chain(self.members.iter().filter_map(sick));
        let lines = members.chain(self.nodes.iter().filter_map(node));
        let problems = self.nodes.iter().map(|node| node.problems.text(&node.name));
        let lines = lines.map(|line| format!("\n\n{line}"));
        lines.chain(problems).collect()
    }

    fn state_text(&self, node: &Node) -> String {
        let mut state = String::from(node.state);
        if self.upkeep.is_draining(&node.name) {
            state += if node.shards == 0 {
                ", drained"
            } else {
                ", draining"
            };
        }
        let damaged: u32 = node.pools.iter().map(|pool| pool.damaged_regions).sum();
        if damaged > 0 {
            state += &format!(", {damaged} damaged regions");
        }
        let disk = node.disk.clone().unwrap_or_default();
        if disk.recovering_shards > 0 {
            state += &format!(", recovering {} shards", disk.recovering_shards);
        }
        if node.tcp != TcpMode::default().word() {
            state += &format!(", tcp {}", node.tcp);
        }
        state
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let member = |member: &Member| format!("{} at {}", member.id, member.address);
        let head = [
            ("cluster", self.cluster.clone()),
            ("catalogue", joined(self.members.iter().map(member), ", ")),
            ("leader", self.leader.to_string()),
            ("revision", self.revision.to_string()),
        ];
        let version = [("version", self.upkeep.version_text())];
        let head = fields(head.into_iter().chain(version));
        let nodes = self.nodes.iter().map(|node| {
            let sum = |of: fn(&PoolReport) -> u64| node.pools.iter().map(of).sum();
            let disk = node.disk.clone().unwrap_or_default();
            vec![
                node.name.clone(),
                node.address.clone(),
                self.state_text(node),
                node.shards.to_string(),
                bytes(sum(|pool| pool.used_bytes)),
                bytes(sum(|pool| pool.limit_bytes)),
                bytes(disk.log_bytes),
                bytes(disk.checkpoint_bytes),
            ]
        });
        let waiting = self.awaiting_rebuild.iter().map(|node| {
            vec![
                node.name.clone(),
                node.address.clone(),
                "awaits rebuild".into(),
            ]
        });
        let header = [
            "node",
            "address",
            "state",
            "shards",
            "used",
            "memory",
            "log",
            "checkpoints",
        ];
        let nodes = columns(&header, nodes.chain(waiting));
        let tables = list_text(&self.tables);
        let warnings = self.warnings();
        format!("{head}\n\n{nodes}\n\n{tables}{}{warnings}", self.sections())
    }

    /// The sections on bundles, tenants and moves, as far as there are any.
    fn sections(&self) -> String {
        let tenants = (!self.tenants.is_empty()).then(|| tenants_text(&self.tenants));
        let moves = [self.upkeep.moves_text()];
        let bundles = (!self.bundles.is_empty()).then(|| BundleReport::list_text(&self.bundles));
        let sections = bundles.into_iter().chain(tenants).chain(moves);
        let sections = sections.filter(|section| !section.is_empty());
        sections.map(|section| format!("\n\n{section}")).collect()
    }
}

//! The problems of one node, as `mneme status` and `mneme node list` print them.

use mneme_proto::control::NodeStatus;
use mneme_proto::health::{ClusterHealth, NodeProblem};
use serde::Serialize;

use crate::text::plain;

/// What is wrong with a node. It is flattened into the node's JSON.
#[derive(Debug, Clone, Serialize)]
pub struct NodeProblems {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<NodeProblem>,
    /// The disk fault that the node reports. `None` if `problems` already has a disk problem.
    #[serde(skip)]
    disk_fault: Option<String>,
}

impl NodeProblems {
    /// The problems that `health` has for `node`.
    #[must_use]
    pub fn of(node: &NodeStatus, health: &ClusterHealth) -> Self {
        let own = health.nodes.iter().filter(|p| p.node == node.entry.name);
        let problems = Vec::from_iter(own.cloned());
        let is_told = problems.iter().any(NodeProblem::is_of_disk);
        let disk = node.disk.as_ref().filter(|_| !is_told);
        Self {
            problems,
            disk_fault: disk.and_then(|disk| disk.fault.clone()),
        }
    }

    /// A paragraph for each problem, each after an empty line.
    #[must_use]
    pub fn text(&self, node: &str) -> String {
        let all = self.problems.iter().map(|problem| &problem.what);
        let paragraph = |what: &String| format!("\n\nnode {node}: {}", plain(what));
        all.chain(&self.disk_fault).map(paragraph).collect()
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::control::DiskReport;
    use mneme_proto::map::NodeEntry;

    use super::*;

    #[test]
    fn a_problem_of_the_disk_replaces_its_plain_fault() {
        let node = NodeStatus {
            entry: NodeEntry {
                node: 1.into(),
                incarnation: 1.into(),
                name: "n1".into(),
                address: String::new(),
                domain: String::new(),
                dead: false,
                media: Vec::new(),
            },
            alive: true,
            silent_ms: 0,
            pools: Vec::new(),
            shards: 0,
            cert_not_after_s: None,
            disk: Some(DiskReport {
                fault: Some("EIO".into()),
                ..DiskReport::default()
            }),
        };
        let mut health = ClusterHealth::default();
        let mut text_with = |name, cause, what: &str| {
            health
                .nodes
                .push(NodeProblem::new(name, cause, what.into()));
            NodeProblems::of(&node, &health).text("n1")
        };
        assert_eq!(text_with("n2", "disk_full", "a"), "\n\nnode n1: EIO");
        assert_eq!(
            text_with("n1", "cut_off", "b"),
            "\n\nnode n1: b\n\nnode n1: EIO"
        );
        assert_eq!(
            text_with("n1", "disk_failed", "c"),
            "\n\nnode n1: b\n\nnode n1: c"
        );
    }
}

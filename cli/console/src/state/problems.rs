//! What is wrong with a cluster, in words, each with its remedy. Commands are in backticks.

use mneme_admin::text::of;
use mneme_client::{MemberRole, MoveCause, PoolReport, TableState, TenantStatus};
use mneme_net::limits::CERT_WARNINGS;
use mneme_proto::health::NodeProblem;
use serde::Serialize;

use super::{Move, Node, Observation, Overview, Subject, Table};
use crate::limits::{POOL_FULL_PERCENT, PROBLEMS_OF_A_KIND_MAX, QUOTA_FULL_PERCENT};

/// How bad a problem is. The more severe level sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Calls fail, or a process with rows is gone.
    Critical,
    /// Calls may fail later.
    Warning,
}

/// Something that an operator should look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    pub(crate) what: String,
    pub(crate) remedy: String,
}

#[derive(Default)]
struct Found(Vec<Problem>);

impl Found {
    fn add(&mut self, severity: Severity, what: String, remedy: impl Into<String>) {
        self.0.push(Problem {
            severity,
            what,
            remedy: remedy.into(),
        });
    }

    fn critical(&mut self, what: String, remedy: impl Into<String>) {
        self.add(Severity::Critical, what, remedy);
    }

    fn warning(&mut self, what: String, remedy: impl Into<String>) {
        self.add(Severity::Warning, what, remedy);
    }
}

/// The only problem that is known while the catalogue does not answer.
pub(super) fn no_catalogue(why: &str) -> Problem {
    Problem {
        severity: Severity::Critical,
        what: format!("The console gets no answer: {why}."),
        remedy: "`mneme meta list` shows which members run. Start more than half of them: without \
                 a catalogue, mutable tables stop serving."
            .into(),
    }
}

/// All problems, the worst first. Among equally bad ones, causes come before their effects.
pub(super) fn find(now: &Overview, seen: &Observation) -> Vec<Problem> {
    let mut found = Found::default();
    of_catalogue(now, seen, &mut found);
    of_processes(now, &mut found);
    of_health(seen, &mut found);
    of_storage(now, seen, &mut found);
    of_tables(now, &mut found);
    of_caches(now, &mut found);
    of_notes(now, &mut found);
    of_copies(now, &mut found);
    of_tenants(seen, &mut found);
    of_certificates(now, &mut found);
    found.0.sort_by_key(|problem| problem.severity);
    found.0
}

fn nodes(now: &Overview, is_one: impl Fn(&Node) -> bool) -> Option<Subject<'_>> {
    let nodes = now.nodes.iter().filter(|node| is_one(node));
    Subject::new("Node", nodes.map(|node| &node.name))
}

fn tables(now: &Overview, is_one: impl Fn(&Table) -> bool) -> Option<Subject<'_>> {
    let tables = now.tables.iter().filter(|table| is_one(table));
    Subject::new("Table", tables.map(|table| &table.label))
}

/// The argument for a suggested command: the only table that matches, or a placeholder.
fn table_argument(now: &Overview, is_one: impl Fn(&Table) -> bool) -> &str {
    let mut tables = now.tables.iter().filter(|table| is_one(table));
    match (tables.next(), tables.next()) {
        (Some(only), None) => &only.full_name,
        _ => "TENANT/NAME",
    }
}

fn of_catalogue(now: &Overview, seen: &Observation, found: &mut Found) {
    if let Some(waiting) = Subject::new("Node", seen.status.waiting.iter().map(|node| &node.0)) {
        let what = "a catalogue that has lost its disks";
        found.critical(
            waiting.says_with("remembers", "remember", what),
            "Check the catalogue's `--data` first. If its disks are lost, check `mneme catalogue \
             rebuild --dry-run`, then run it without the option. Create no tables until then.",
        );
    } else if now.nodes.is_empty() {
        let what = "The cluster has no storage node.".into();
        found.warning(what, "Start one with `mneme server`.");
    } else if nodes(now, |node| node.state != "dead" && !node.is_draining).is_none()
        && let Some(drained) = nodes(now, |node| node.state != "dead")
    {
        let what = "drained, and no other node takes new tables or copies";
        let name = drained.argument();
        let remedy = format!("Run `mneme node undrain {name}`, or add a node.");
        found.warning(drained.says_with("is", "are", what), remedy);
    }
    let absent = now.members.iter().filter(|m| m.answers == Some(false));
    if let Some(absent) = Subject::new("Member", absent.map(|member| &member.name)) {
        let remedy = "Restart the process. The catalogue needs more than half of its members.";
        found.warning(absent.says("does not answer", "do not answer"), remedy);
    }
    for member in seen.members.iter().filter(|member| member.answers) {
        if let Some(problem) = seen.health.members.get(&member.member) {
            let remedy = "Stop no other member until it has recovered. Its log has the details.";
            found.warning(format!("Member {}: {problem}.", member.member), remedy);
        }
    }
    let members = seen.members.iter();
    for member in members.filter(|member| member.role == MemberRole::Waiting) {
        let id = member.member;
        found.warning(
            format!("Member {id} waits to be admitted with a new disk."),
            format!("If its old disk is gone for ever, run `mneme meta add {id}`."),
        );
    }
}

fn of_processes(now: &Overview, found: &mut Found) {
    if let Some(dead) = nodes(now, |node| node.state == "dead") {
        let what = dead.says("is dead", "are dead");
        let name = dead.argument();
        if nodes(now, |node| node.state == "dead" && node.shards > 0).is_some() {
            let remedy = format!(
                "Start the process again, or check its network. If it is gone for ever, `mneme \
                 node drain {name}` re-creates its copies on other nodes now."
            );
            found.critical(what, remedy);
        } else {
            let remedy = format!(
                "No shard is listed there any more. Start the process again, or forget it with \
                 `mneme node remove {name}`."
            );
            found.warning(what, remedy);
        }
    }
    if let Some(silent) = nodes(now, |node| node.state == "silent") {
        found.warning(
            silent.has("stopped sending heartbeats"),
            "Check the process, its host's load and the network. A node is dead when its lease \
             ends.",
        );
    }
}

fn of_health(seen: &Observation, found: &mut Found) {
    for problem in seen.health.nodes.iter().take(PROBLEMS_OF_A_KIND_MAX) {
        let severity = match problem.cause.as_str() {
            NodeProblem::FILES_ASIDE
            | NodeProblem::DAMAGED_FILE
            | NodeProblem::CACHE_DISK
            | NodeProblem::LOG_KEPT => Severity::Warning,
            _ => Severity::Critical,
        };
        let what = format!("Node {}: {}.", problem.node, problem.what);
        found.add(severity, what, "The node's log has the details.");
    }
}

fn of_storage(now: &Overview, seen: &Observation, found: &mut Found) {
    let is_reported = |node: &Node| {
        let mut reported = seen.health.nodes.iter();
        reported.any(|problem| problem.node == node.name && problem.is_of_disk())
    };
    let live = now.nodes.iter().filter(|node| node.state != "dead");
    let unreported = live.filter(|node| !is_reported(node));
    let faults = unreported.filter_map(|node| Some((&node.name, node.disk.fault.as_ref()?)));
    for (name, fault) in faults.take(PROBLEMS_OF_A_KIND_MAX) {
        found.critical(
            format!("Node {name} has a disk fault: {fault}."),
            "Check its data directory and its log. `mneme table list` marks the tables with \
             shards out of service.",
        );
    }
    let with_pool = |is_one: fn(&PoolReport) -> bool| {
        nodes(now, |n| n.state != "dead" && n.pools.iter().any(is_one))
    };
    let is_full = |pool: &PoolReport| pool.used_bytes > pool.limit_bytes / 100 * POOL_FULL_PERCENT;
    if let Some(full) = with_pool(is_full) {
        let what = format!("used over {POOL_FULL_PERCENT} % of a memory pool");
        found.warning(
            full.has(&what),
            "A full pool refuses new rows. Add a node and run `mneme node rebalance`, or free \
             memory with `mneme table release`, `compact` or `drop`.",
        );
    }
    if let Some(damaged) = with_pool(|pool| pool.damaged_regions > 0) {
        let remedy = "They are not served. Check the memory or device, and read the node's log.";
        found.warning(damaged.has("found damaged regions in a pool"), remedy);
    }
    if let Some(starting) = nodes(now, |n| n.state != "dead" && n.disk.recovering_shards > 0) {
        let what = starting.says_with("is", "are", "recovering shards from disk");
        let remedy = "Wait: each table serves as soon as its shards are read.";
        found.warning(what, remedy);
    }
}

fn of_tables(now: &Overview, found: &mut Found) {
    let is_lost = |table: &Table| table.state == TableState::Lost;
    if let Some(lost) = tables(now, is_lost) {
        let name = table_argument(now, is_lost);
        found.critical(
            lost.says(
                "has lost rows and serves nothing",
                "have lost rows and serve nothing",
            ),
            format!(
                "Start the node that has the rows, or see what `mneme table recover {name}` can \
                 save. Otherwise restore a snapshot, import the rows, or reset the table unless \
                 it is on disk or quantized."
            ),
        );
    }
    let is_cut_off = |table: &Table| table.unavailable_shards > 0 && table.cache.is_none();
    if let Some(cut_off) = tables(now, is_cut_off) {
        let all = now.tables.iter().filter(|table| is_cut_off(table));
        let shards = all.map(|table| u64::from(table.unavailable_shards));
        let what = format!("{} that no node serves", of(shards.sum(), "shard"));
        found.critical(
            cut_off.has(&what),
            format!(
                "Start the dead nodes. Afterwards `mneme table set {} --replicas 2` lets a table \
                 survive such a loss.",
                table_argument(now, is_cut_off)
            ),
        );
    }
    let is_short = |table: &Table| table.below_min_shards > table.unavailable_shards;
    if let Some(short) = tables(now, is_short) {
        let why = "pushes to shards with fewer copies than min-replicas";
        found.critical(
            short.says_with("refuses", "refuse", why),
            format!(
                "Start the missing nodes, wait for the repair, or accept the risk with `mneme \
                 table set {} --min-replicas 1`.",
                table_argument(now, is_short)
            ),
        );
    }
}

/// Reports caches with unavailable shards. That is only a warning, since it just causes misses.
fn of_caches(now: &Overview, found: &mut Found) {
    let caches = now.tables.iter().filter(|table| table.cache.is_some());
    let cut_off = caches.filter(|cache| cache.unavailable_shards > 0);
    if let Some(cut_off) = Subject::new("Cache", cut_off.map(|cache| &cache.label)) {
        let what = cut_off.has("shards that no node serves, whose values are misses");
        let remedy = "Start the dead nodes, or wait for the repair. The shards come back empty.";
        found.warning(what, remedy);
    }
}

fn of_notes(now: &Overview, found: &mut Found) {
    let is_damaged = |table: &Table| table.versions.damaged_shards.is_some();
    if let Some(damaged) = tables(now, is_damaged) {
        found.critical(
            damaged.has("damaged rows on disk"),
            format!(
                "Run `mneme table scrub {0}`. If damage stays, import the table again; `mneme \
                 export {0} FILE --partial` saves the other rows.",
                table_argument(now, is_damaged)
            ),
        );
    }
    let is_restoring = |table: &Table| table.restoring;
    if let Some(half) = tables(now, is_restoring) {
        found.critical(
            half.says(
                "is half restored and refuses pulls",
                "are half restored and refuse pulls",
            ),
            format!(
                "Wait for the restore. If it was interrupted, repeat it with `--replace`, or \
                 accept the rows with `mneme table set {} --opt restoring=false`.",
                table_argument(now, is_restoring)
            ),
        );
    }
    if let Some(close) = tables(now, |table| table.shards_in_one_domain > 0) {
        let shards = now.tables.iter().map(|t| u64::from(t.shards_in_one_domain));
        let shards = of(shards.sum(), "shard");
        let what = close.has(&format!("copies of {shards} in one failure domain"));
        let remedy = "The copies move automatically when a node in another domain has room.";
        found.warning(what, remedy);
    }
}

fn of_copies(now: &Overview, found: &mut Found) {
    let is_repair = |group: &&Move| group.cause == MoveCause::Repair;
    if let Some(short) = tables(now, |table| table.under_replicated_shards > 0) {
        let shards = now.tables.iter().map(|t| t.under_replicated_shards);
        let what = format!("copies of {}", of(shards.map(u64::from).sum(), "shard"));
        let repairs = || now.moves.iter().filter(is_repair);
        let remedy = match repairs().find_map(|group| group.waits_for.as_ref()) {
            _ if repairs().any(|group| group.running > 0) => "The repair is under way.".into(),
            Some(why) => format!("The repair waits: {why}."),
            None => "The cluster re-creates them automatically if another copy is alive.".into(),
        };
        found.warning(short.says_with("lacks", "lack", &what), remedy);
    }
    let others = now.moves.iter().filter(|m| !is_repair(m) && m.running == 0);
    let blocked = others.filter_map(|group| Some((group, group.waits_for.as_ref()?)));
    for (group, why) in blocked.take(PROBLEMS_OF_A_KIND_MAX) {
        let table = &group.label;
        let cause = group.cause.word();
        let what = format!("Copies of table {table} cannot move ({cause}): {why}.");
        found.warning(what, "The move resumes when the obstacle is gone.");
    }
}

fn of_tenants(seen: &Observation, found: &mut Found) {
    let is_full = |tenant: &&TenantStatus| {
        let limit = tenant.limits.max_bytes;
        limit.is_some_and(|limit| tenant.usage.bytes > limit / 100 * QUOTA_FULL_PERCENT)
    };
    let names = seen.tenants.iter().filter(is_full).map(|t| &t.name);
    if let Some(full) = Subject::new("Tenant", names) {
        let what = format!("used over {QUOTA_FULL_PERCENT} % of max-bytes");
        found.warning(
            full.has(&what),
            format!(
                "New rows are refused at the limit. Drop tables, or raise it with `mneme tenant \
                 set {} --max-bytes SIZE`.",
                full.argument()
            ),
        );
    }
}

fn of_certificates(now: &Overview, found: &mut Found) {
    let soon_s = now.time_ms / 1000 + CERT_WARNINGS[0].as_secs();
    let expires = |end: Option<u64>| end.is_some_and(|end| end < soon_s);
    let members = now.members.iter().filter(|m| expires(m.cert_not_after_s));
    let members = Subject::new("Member", members.map(|member| &member.name));
    let nodes = nodes(now, |node| expires(node.cert_not_after_s));
    let within = format!("within {} days", CERT_WARNINGS[0].as_secs() / 86_400);
    for subject in members.into_iter().chain(nodes) {
        found.warning(
            subject.says(
                &format!("has a certificate that expires {within}"),
                &format!("have certificates that expire {within}"),
            ),
            "Issue a new one into the same directory with `mneme cert issue`. No restart is \
             needed.",
        );
    }
}

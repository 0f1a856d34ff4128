"""The faults that planted.py plants. To add one, add it to the list."""

from typing import NamedTuple


class Fault(NamedTuple):
    """Replaces the text `right`, which the file `path` must have exactly once, by `wrong`."""

    name: str
    path: str
    right: str
    wrong: str
    # The seeds that must fail, and how many of them by a wrong row that a client read.
    seeds_min: int = 1
    wrong_rows_min: int = 0
    # A part of the name of a scenario that must fail instead, for a fault that seeds hardly meet.
    scenario: str = ""


FAULTS = [
    Fault(
        "node-lease-never-ends",
        "server/src/clock.rs",
        "lease_live: self.is_live(now_ms),",
        "lease_live: true,",
        wrong_rows_min=3,
    ),
    Fault(
        "copy-outlives-its-bound-of-staleness",
        "server/src/clock.rs",
        "renewed_ms: self.renewed_ms(),",
        "renewed_ms: now_ms,",
        wrong_rows_min=1,
    ),
    Fault(
        "node-keeps-reassigned-shards",
        "server/src/node/catalogue/lease_renewal.rs",
        "if revision <= heard.revision {",
        "if true {",
        wrong_rows_min=3,
    ),
    Fault(
        "node-grants-beyond-its-lease",
        "server/src/engine/mod.rs",
        "self.lease.left_ms(now_ms())",
        "60_000",
    ),
    Fault(
        "node-commits-without-backups",
        "server/src/replica/mod.rs",
        "self.held_by_others().min(self.held_here())",
        "self.held_here()",
    ),
    Fault(
        "catch-up-misses-changed-rows",
        "server/src/shard/changes.rs",
        "|= 1 << (slot % 64),",
        "= 1 << (slot % 64),",
    ),
    Fault(
        "catch-up-does-not-log-its-rows",
        "server/src/replica/backup.rs",
        "self.store_step(CatchUp::Rows(&work.entry));",
        "",
        seeds_min=5,
    ),
    Fault(
        "node-does-not-sync-its-log",
        "server/src/log/segments.rs",
        "file.sync()?;\n        used.end = end;",
        "used.end = end;",
    ),
    Fault(
        "node-applies-a-repeated-push",
        "server/src/shard/mod.rs",
        "Some(SequenceState::Settled(settled)) => Ok(Some(Ordered::Settled(settled))),",
        "Some(SequenceState::Settled(_)) => Ok(None),",
    ),
    Fault(
        "catalogue-ends-leases-early",
        "meta/src/limits.rs",
        "pub const NODE_LEASE: Duration = Duration::from_millis(2500);",
        "pub const NODE_LEASE: Duration = Duration::from_millis(1500);",
    ),
    Fault(
        "catalogue-ignores-a-deposed-lease",
        "meta/src/service/sickness.rs",
        "has_confirmed || now >= *seen + NODE_LEASE",
        "true",
        scenario="within_the_lease_of_a_deposed_primary",
    ),
    Fault(
        "catalogue-ignores-a-restarted-lease",
        "meta/src/state/nodes.rs",
        "leased_to: Some((node, replica.incarnation)),",
        "leased_to: None,",
        scenario="within_the_lease_of_a_restarted_primary",
    ),
    Fault(
        "catalogue-renews-without-quorum",
        "meta/src/service/rounds.rs",
        "match raft.ensure_linearizable().await {",
        "let own = raft.metrics().borrow().clone();\n"
        "if own.state.is_leader() { return Ok(own.current_term); }\n"
        "match raft.ensure_linearizable().await {",
    ),
    Fault(
        "catalogue-keeps-the-epoch",
        "meta/src/state/replica_set.rs",
        "next.epoch.0 += 1;",
        "",
    ),
    Fault(
        "catalogue-purges-before-snapshot",
        "meta/src/log_store/mod.rs",
        "self.until_covered(log_id).await;",
        "Ok::<(), AnyError>(());",
    ),
    Fault(
        "catalogue-counts-tables-from-one",
        "meta/src/state/tables.rs",
        "if is_first &&",
        "if false && is_first &&",
        wrong_rows_min=1,
    ),
    Fault(
        "catalogue-publishes-unchecked",
        "meta/src/service/answer.rs",
        "self.check_copies(&request).await?;",
        "",
    ),
    Fault(
        "catalogue-trusts-failing-disks",
        "meta/src/state/copy_health.rs",
        "} else if self.has_failing_disk(node) {",
        "} else if false {",
    ),
    Fault(
        "client-lease-never-ends",
        "client/src/paths/lease.rs",
        "now_ns < self.term(rows).until_ns",
        "0 < self.term(rows).until_ns",
    ),
    Fault(
        "client-renumbers-a-repeated-push",
        "client/src/push/dispatcher/receive.rs",
        "self.part_mut(number).doubt = Some(fault.clone());",
        "self.part_mut(number).sequence = None;",
    ),
    Fault(
        "client-repeats-in-a-new-session",
        "client/src/push/dispatcher/receive.rs",
        "if state.doubt.is_some() || state.is_voiding {",
        "if state.is_voiding {",
        scenario="once_its_session_has_expired",
    ),
    Fault(
        "client-reports-doubt-as-not-sent",
        "client/src/push/dispatcher/state.rs",
        "(Some(doubt), _) => Fate::InDoubt(doubt),",
        "(Some(doubt), _) => Fate::NotSent(doubt),",
    ),
]

"""The faults that planted.py plants. To add one, add it to the list."""

from typing import NamedTuple


class Fault(NamedTuple):
    """Replaces the text `right`, which the file `path` must have exactly once, by `wrong`.

    In `wrong`, `$ON` is a `bool` that is true in the runs that try this fault. If it is false, the
    code must do what `right` does. Such faults share one build, and any other needs its own.
    Those of one name are switched on together, and the last says what must find them.
    """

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
        "server/core/src/clock.rs",
        "lease_live: self.is_live(now_ms),",
        "lease_live: $ON || self.is_live(now_ms),",
        wrong_rows_min=3,
    ),
    Fault(
        "copy-outlives-its-bound-of-staleness",
        "server/core/src/clock.rs",
        "renewed_ms: self.renewed_ms(),",
        "renewed_ms: if $ON { now_ms } else { self.renewed_ms() },",
        wrong_rows_min=1,
    ),
    Fault(
        "node-keeps-reassigned-shards",
        "server/src/node/catalogue/lease_renewal.rs",
        "if revision <= heard.revision {",
        "if $ON || revision <= heard.revision {",
        wrong_rows_min=3,
    ),
    Fault(
        "node-grants-beyond-its-lease",
        "server/core/src/engine/mod.rs",
        "self.lease.left_ms(now_ms())",
        "if $ON { 60_000 } else { self.lease.left_ms(now_ms()) }",
    ),
    Fault(
        "node-ignores-the-fence",
        "server/core/src/shard/rules.rs",
        "if view.fence < self.reset_at {",
        "if !$ON && view.fence < self.reset_at {",
        scenario="a_fenced_push_does_not_reach",
    ),
    Fault(
        "frame-is-read-in-any-epoch",
        "server/core/src/engine/pull_frame.rs",
        "first += keys.len();",
        "first += keys.len();\n"
        "let epoch = table.epoch_of(mneme_proto::ids::ShardIndex(group.shard.get())).0.into();\n"
        "let own = mneme_proto::frame::PullGroup { epoch, ..*group };\n"
        "let group = if $ON { &own } else { group };",
        scenario="a_frame_of_an_earlier_epoch",
    ),
    Fault(
        "frame-is-read-in-any-generation",
        "server/core/src/engine/pull_frame.rs",
        "let is_granted =",
        "let mut header = *view.header;\n"
        "if $ON { header.generation = table.generation.0.into(); }\n"
        "let view = PullView { header: Box::leak(Box::new(header)), ..view };\n"
        "let is_granted =",
        scenario="the_version_that_it_names",
    ),
    Fault(
        "frame-is-read-without-a-lease",
        "server/core/src/engine/pull_frame.rs",
        "group, self.moment)",
        "group, Moment { lease_live: $ON || self.moment.lease_live, ..self.moment })",
        scenario="a_frame_after_the_lease",
    ),
    Fault(
        "frame-outlives-the-lease",
        "server/core/src/engine/pull_frame.rs",
        "if self.moment.lease_live &&",
        "if !$ON && self.moment.lease_live &&",
        scenario="a_frame_during_which_the_lease_ends",
    ),
    Fault(
        "frame-is-read-without-a-grant",
        "server/core/src/engine/pull_frame.rs",
        "levels.may(table,",
        "$ON || levels.may(table,",
        scenario="a_frame_after_a_revocation",
    ),
    Fault(
        "node-caches-a-revoked-grant",
        "server/core/src/tables/access.rs",
        "if grants.as_ptr() ==",
        "if $ON || grants.as_ptr() ==",
        scenario="a_frame_after_a_revocation",
    ),
    Fault(
        "node-commits-without-backups",
        "server/core/src/replica/mod.rs",
        "self.held_by_others().min(self.held_here())",
        "if $ON { self.held_here() } else { self.held_by_others().min(self.held_here()) }",
    ),
    Fault(
        "catch-up-misses-changed-rows",
        "server/core/src/shard/changes.rs",
        "*changes.set.entry(slot / 64).or_default() |= 1 << (slot % 64),",
        "{ let word = changes.set.entry(slot / 64).or_default();\n"
        "*word = if $ON { 0 } else { *word } | 1 << (slot % 64) }",
    ),
    Fault(
        "catch-up-does-not-log-its-rows",
        "server/core/src/replica/backup.rs",
        "self.store_step(CatchUp::Rows(&work.entry));",
        "if !$ON { self.store_step(CatchUp::Rows(&work.entry)); }",
        seeds_min=5,
    ),
    Fault(
        "catch-up-fills-the-disk",
        "server/src/node/local_copies/joining.rs",
        "while !log.is_filling_disk() {",
        "while $ON || !log.is_filling_disk() {",
        scenario="before_its_log_fills_the_disk",
    ),
    Fault(
        "node-locks-a-table-for-its-jobs",
        "server/src/node/local_copies/preparing.rs",
        "mneme_host::simulated::host().job_lag().await;",
        "{ let _held = if $ON { Some(self.held.lock(table.id).await) } else { None };\n"
        "mneme_host::simulated::host().job_lag().await; }",
        scenario="while_a_job_of_the_table_hangs",
    ),
    Fault(
        "node-ignores-its-failed-log",
        "server/src/node/storage/replaced.rs",
        "    table.spec.durability == Durability::Disk\n",
        "    !$ON && table.spec.durability == Durability::Disk\n",
    ),
    Fault(
        "node-ignores-its-failed-log",
        "server/src/node/storage/mutable.rs",
        "filter(|_| is_on_disk)",
        "filter(|_| !$ON && is_on_disk)",
        scenario="a_rollback_beside_a_failed_log",
    ),
    Fault(
        "catalogue-always-evens-primaries",
        "meta/src/service/mover.rs",
        "before.is_empty() && !lacking.is_empty()",
        "before.is_empty() && ($ON || !lacking.is_empty())",
        scenario="even_out_around_a_scan",
    ),
    Fault(
        "node-hands-over-during-a-scan",
        "server/src/node/replication/mover.rs",
        "if local.is_move_optional &&",
        "if !$ON && local.is_move_optional &&",
        scenario="even_out_around_a_scan",
    ),
    Fault(
        "expiry-waits-for-a-stopped-node",
        "server/core/src/replica/primary.rs",
        "self.shard.has_uncommitted_removals();",
        "!$ON && self.shard.has_uncommitted_removals();",
        scenario="rows_expire_beside_a_stopped_node",
    ),
    Fault(
        "catalogue-waits-for-scans-without-end",
        "meta/src/service/mover.rs",
        "self.last - self.first >=",
        "!$ON && self.last - self.first >=",
        scenario="although_a_table_is_always_scanned",
    ),
    Fault(
        "catalogue-lets-a-node-stop-too-soon",
        "meta/src/planner/returns.rs",
        "&& good.contains(&stopping)",
        "&& !$ON && good.contains(&stopping)",
        scenario="a_rolling_restart_of_full_nodes",
    ),
    Fault(
        "node-does-not-sync-its-log",
        "server/core/src/log/segments.rs",
        "file.sync()?;\n        used.end = end;",
        "if !$ON { file.sync()?; }\nused.end = end;",
    ),
    Fault(
        "node-applies-a-repeated-push",
        "server/core/src/shard/mod.rs",
        "Some(SequenceState::Settled(settled)) => Ok(Some(Ordered::Settled(settled))),",
        "Some(SequenceState::Settled(settled)) => Ok((!$ON).then_some(Ordered::Settled(settled))),",
    ),
    Fault(
        "catalogue-ends-leases-early",
        "meta/src/service/leases.rs",
        "at: now,\n            pools,",
        "at: now.saturating_sub(Duration::from_secs($ON.into())), pools,",
    ),
    Fault(
        "catalogue-ignores-a-deposed-lease",
        "meta/src/service/sickness.rs",
        "has_confirmed || now >= *seen + NODE_LEASE",
        "$ON || has_confirmed || now >= *seen + NODE_LEASE",
        scenario="within_the_lease_of_a_deposed_primary",
    ),
    Fault(
        "catalogue-ignores-a-restarted-lease",
        "meta/src/state/nodes.rs",
        "leased_to: Some((node, replica.incarnation)),",
        "leased_to: (!$ON).then_some((node, replica.incarnation)),",
        scenario="within_the_lease_of_a_restarted_primary",
    ),
    Fault(
        "catalogue-renews-without-quorum",
        "meta/src/service/rounds.rs",
        "match round.await {",
        "let own = openraft::async_runtime::WatchReceiver::borrow_watched(&raft.metrics())\n"
        ".clone();\n"
        "if $ON && own.state.is_leader() { return Ok(own.current_term); }\n"
        "match round.await {",
    ),
    Fault(
        "catalogue-keeps-the-epoch",
        "meta/src/state/replica_set.rs",
        "next.epoch.0 += 1;",
        "if !$ON { next.epoch.0 += 1; }",
    ),
    Fault(
        "catalogue-purges-before-snapshot",
        "meta/src/state_machine/mod.rs",
        "let kept = meta.clone();",
        "if $ON && let Some(last) = meta.last_log_id {\n"
        "let mut log = crate::log_store::LogStore::open(self.store.clone())?;\n"
        "openraft::storage::RaftLogStorage::purge(&mut log, last).await?; }\n"
        "let kept = meta.clone();",
    ),
    Fault(
        "catalogue-counts-tables-from-one",
        "meta/src/state/tables.rs",
        "if is_first &&",
        "if !$ON && is_first &&",
        wrong_rows_min=1,
    ),
    Fault(
        "catalogue-publishes-unchecked",
        "meta/src/service/answer.rs",
        "self.check_copies(&request).await?;",
        "if !$ON { self.check_copies(&request).await?; }",
    ),
    Fault(
        "catalogue-trusts-failing-disks",
        "meta/src/state/copy_health.rs",
        "} else if self.has_failing_disk(node) {",
        "} else if !$ON && self.has_failing_disk(node) {",
    ),
    Fault(
        "client-lease-never-ends",
        "client/src/paths/lease.rs",
        "now_ns < self.term(rows).until_ns",
        "(if $ON { 0 } else { now_ns }) < self.term(rows).until_ns",
    ),
    Fault(
        "read-in-place-outlives-the-lease",
        "client/src/pull/in_place.rs",
        "if !mapped.is_valid(ended_ns)",
        "if !$ON && !mapped.is_valid(ended_ns)",
        scenario="a_read_in_place_during_which_the_lease_ends",
    ),
    Fault(
        "read-in-place-ignores-a-new-map",
        "client/src/pull/in_place.rs",
        "|| !puller.map.is_current(router)",
        "|| !$ON && !puller.map.is_current(router)",
    ),
    Fault(
        "lone-key-names-an-earlier-version",
        "client/src/pull/plan/mod.rs",
        "body.extend_from_slice(pull.as_bytes());",
        "let mut pull = pull;\n"
        "pull.0.generation = pull.0.generation.get().saturating_sub($ON.into()).into();\n"
        "body.extend_from_slice(pull.as_bytes());",
        scenario="a_first_attempt_follows_a_publish",
    ),
    Fault(
        "lone-key-ignores-a-wrong-epoch",
        "client/src/pull/scatter.rs",
        "let is_served =",
        "if $ON && let Ok(all) = codec::decode::<Vec<Refusal>>(row.get(out.rows.len()..)?)\n"
        "&& let [Refusal::WrongEpoch { .. }] = all[..] { return Some(Status::Found); }\n"
        "let is_served =",
        wrong_rows_min=1,
    ),
    Fault(
        "lone-key-ignores-an-ended-lease",
        "client/src/pull/scatter.rs",
        "let status = Status::from_byte(statuses[0])",
        "if $ON && outcome.refusal != 0 { return Some(Status::Found); }\n"
        "let status = Status::from_byte(statuses[0])",
        scenario="a_first_attempt_after_the_lease",
    ),
    Fault(
        "first-attempt-ignores-a-revocation",
        "client/src/pull/call/machines.rs",
        "self.promote(item.table);",
        "if $ON && self.tables[item.table].is_in_first_attempt()\n"
        "&& let Reply::Frame(crate::paths::frames::message::Exchanged::Refused(_)) = reply {\n"
        "self.tables[item.table].state = State::Plain(Progress::Counted);\n"
        "self.unfinished -= 1; return; }\n"
        "self.promote(item.table);",
        scenario="a_first_attempt_after_a_revocation",
    ),
    Fault(
        "thread-keeps-a-map-of-another-table",
        "client/src/pull/call/first.rs",
        "Some(first) => first.router",
        "Some(first) if $ON && first.router.table != map.router().table => {}\n"
        "Some(first) => first.router",
        scenario="a_first_attempt_follows_a_publish",
    ),
    Fault(
        "thread-keeps-an-earlier-map",
        "client/src/pull/call/first.rs",
        "if map.is_current(&first.router) =>",
        "if map.is_current(&first.router) || $ON && first.router.table == map.router().table =>",
        scenario="a_first_attempt_follows_a_publish",
    ),
    Fault(
        "machine-adopts-by-a-newer-map",
        "client/src/pull/call/machines.rs",
        "pull.adopt(duplicates, unsettled);",
        "if $ON { pull.router = pull.args.puller.map.router(); }\n"
        "pull.adopt(duplicates, unsettled);",
        scenario="an_adopted_attempt_starts_again",
    ),
    Fault(
        "retry-keeps-rows-of-another-version",
        "client/src/pull/stages.rs",
        "|| fresh.generation != self.router.generation",
        "|| !$ON && fresh.generation != self.router.generation",
        scenario="an_adopted_attempt_starts_again",
    ),
    Fault(
        "shedding-ignores-other-copies",
        "client/src/table/gate.rs",
        "routes.reads_any_copy().then(",
        "(!$ON && routes.reads_any_copy()).then(",
        scenario="only_whole_pulls_without_a_fast_copy",
    ),
    Fault(
        "client-renumbers-a-repeated-push",
        "client/src/push/dispatcher/receive.rs",
        "self.parts[number].add_doubt(fault.clone());",
        "if $ON { self.parts[number].sequence = None; }\n"
        "else { self.parts[number].add_doubt(fault.clone()); }",
    ),
    Fault(
        "client-repeats-in-a-new-session",
        "client/src/push/dispatcher/receive.rs",
        "if state.doubt.is_some() || state.is_voiding {",
        "if !$ON && state.doubt.is_some() || state.is_voiding {",
        scenario="once_its_session_has_expired",
    ),
    Fault(
        "client-reports-doubt-as-not-sent",
        "client/src/push/dispatcher/state.rs",
        "(Some(doubt), _) => Fate::InDoubt(doubt),",
        "(Some(doubt), _) => if $ON { Fate::NotSent(doubt) } else { Fate::InDoubt(doubt) },",
    ),
]

#: Faults of the commands. The steps of python/tests/core/test_random_commands.py must find each.
COMMAND_FAULTS = [
    Fault(
        "erasure-deletes-before-it-checks",
        "admin/src/erase/table.rs",
        "let base = before.generation;",
        "if $ON { self.step(EraseStep::ReleasePrevious(before.previous))?; }\n"
        "let base = before.generation;",
    ),
    Fault(
        "job-outlasts-an-erasure",
        "proto/src/messages/publish.rs",
        "if options.erased_ms <= self.erased_ms {",
        "if $ON || options.erased_ms <= self.erased_ms {",
    ),
    Fault(
        "restore-ignores-an-erasure",
        "admin/src/snapshots/restore/erasures.rs",
        "erased_ms > stored.erased_ms",
        "!$ON && erased_ms > stored.erased_ms",
    ),
    Fault(
        "erasure-trusts-a-bundles-record",
        "admin/src/erase/mod.rs",
        "&& name == record.name",
        "&& name == record.name && !$ON",
    ),
    Fault(
        "erasure-names-no-published-copy",
        "admin/src/erase/others.rs",
        "if holds {",
        "if holds && !$ON {",
    ),
    Fault(
        "counts-of-updates-become-steps",
        "admin/src/bulk/steps.rs",
        "if source_catches_up ||",
        "if $ON || source_catches_up ||",
    ),
    Fault(
        "emptied-table-has-no-mark",
        "admin/src/incomplete.rs",
        "let id = rand::random_range(1..=u64::MAX);",
        "let id = if $ON { 0 } else { rand::random_range(1..=u64::MAX) };",
    ),
    Fault(
        "merge-forgets-a-nan",
        "admin/src/version/merge.rs",
        "load.sums.non_finite_rows = self.kept_non_finite;",
        "load.sums.non_finite_rows = if $ON { 0 } else { self.kept_non_finite };",
    ),
    Fault(
        "dropped-table-forces-a-commit",
        "admin/src/bundles/mod.rs",
        "Ok(faults) if self.force =>",
        "Ok(faults) if self.force || $ON && !self.without.is_empty() =>",
    ),
    Fault(
        "failed-publish-spends-its-number",
        "meta/src/state/bundles.rs",
        "numbers.free(&mut record, number);",
        "if !$ON { numbers.free(&mut record, number); }",
    ),
    Fault(
        "adoption-uses-a-number-twice",
        "meta/src/state/bundles.rs",
        "numbers.check_adoption(&record, number)?;",
        "if !$ON { numbers.check_adoption(&record, number)?; }",
    ),
]

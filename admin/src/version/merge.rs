//! A version that is made from the published one, changed rows and deleted keys.
//!
//! The changes are sorted by their slots in the base, and the nodes copy all other rows themselves:
//! see [`mneme_proto::publish`]. If the cluster is older, or a copy lacks the base, all rows pass
//! through this process instead.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, NodeFault, Status};
use mneme_files::{Order, RowKeys, Sorter, Spool};
use mneme_memory::StringIds;
use mneme_memory::plan::{sealed_bytes_on, sealed_stride};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::conversion::Errors;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::map::{ReplicaEntry, TableMap, TableState};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::{MergeStep, check_published};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_snapshot::Row;

use super::{Load, Merged, VersionRows};
use crate::bulk::{self, Batch, ConvertedRows, Keys, ReadVersion};
use crate::capacity::{Incoming, page_bytes};
use crate::limits::{FAIL_OVER_WITHIN, HEARTBEAT_POLL_INTERVAL};
use crate::progress::{OnProgress, report};
use crate::{AdminError, Progress};

/// What a merge changes.
pub(crate) struct Changes<'a> {
    /// The version that the changes are meant for.
    pub(crate) base: TableGeneration,
    /// The new and the changed rows. No key is there twice.
    pub(crate) rows: ConvertedRows<'a, AdminError>,
    pub(crate) deleted: &'a RowKeys,
    /// The rows of a dense version. By default it grows by the rows that follow its last one.
    pub(crate) dense_rows: Option<u64>,
    pub(crate) deadline: Duration,
}

/// Refuses a merge into a table that takes pushes, and deletes in a dense one.
pub(crate) fn check_mergeable(map: &TableMap, deleted: &RowKeys) -> Result<(), AdminError> {
    let name = map.spec.full_name();
    if map.generation.0 == 0 && map.state != TableState::Loading {
        let remedy =
            "--merge is for sealed tables, so assign these rows without --seal and --merge";
        return Err(Refusal::table_state(name, map.state.word(), remedy).into());
    }
    if map.spec.kind != TableKind::Hashed && !deleted.numbers.is_empty() {
        let line = format!(
            "table '{name}' is dense, so no row can be deleted: overwrite it with other values \
             instead"
        );
        return Err(AdminError::Options(line));
    }
    Ok(())
}

/// Refuses a merge that would discard a staged version, or take the place of a first one.
pub(crate) fn check_nothing_staged(table: &Table, no_publish: bool) -> Result<(), AdminError> {
    let map = table.map();
    if (no_publish || map.generation.0 == 0) && !table.versions()?.staged.is_empty() {
        let name = map.spec.full_name();
        let remedy = format!(
            "a merge would lack the staged rows: `mneme table publish {name}` publishes them \
             first, and `mneme table release {name} --staged` deletes them"
        );
        return Err(Refusal::table_state(name, "holding a staged version", remedy).into());
    }
    Ok(())
}

/// The warning of a merge into a table without a version.
pub(crate) fn no_base_warning(name: &str) -> String {
    format!("table '{name}' had no version to merge into, so it has only these rows")
}

/// Where the base has the changed keys.
struct Base<'a> {
    client: &'a Client,
    table: &'a Table,
    /// Its map shows the base as the published version.
    version: ReadVersion<'a>,
    is_previous: bool,
    /// The rows of each shard that the new version takes over.
    rows: Vec<u64>,
    /// The slots of one step, if the nodes copy the rows.
    step_slots: Option<u64>,
    /// Its rows with a NaN or an infinity, if the nodes copy the rows.
    non_finite_rows: u64,
    deadline: Duration,
}

/// Changes a map so that it describes the previous version. No pull reads that version, so each
/// live copy must have it.
fn show_previous(table: &Table, map: &mut TableMap) -> Result<(), AdminError> {
    let lacking = |map: &TableMap| {
        let remedy = "wait until its nodes have read their files, or delete that version with \
                      --release-previous";
        let state = "without its previous version on some copies";
        Refusal::table_state(map.spec.full_name(), state, remedy)
    };
    let previous = table.versions()?.previous.ok_or_else(|| lacking(map))?;
    map.generation = previous.generation;
    if let TableKind::Dense { rows } = &mut map.spec.kind {
        *rows = previous.rows();
    }
    let held = previous.replicas.into_iter();
    let mut held: HashMap<_, _> = held
        .map(|own| ((own.shard, own.node), own.region))
        .collect();
    let mut is_whole = true;
    for (shard, set) in (0..).map(ShardIndex).zip(&mut map.shards) {
        for copy in &mut set.replicas {
            let node = &map.nodes[copy.node as usize];
            copy.region = held.remove(&(shard, node.node));
            is_whole &= node.dead || copy.region.is_some();
        }
    }
    if is_whole {
        Ok(())
    } else {
        Err(lacking(map).into())
    }
}

impl<'a> Base<'a> {
    fn open(
        client: &'a Client,
        table: &'a Table,
        changes: &Changes<'_>,
        is_previous: bool,
    ) -> Result<Self, AdminError> {
        table.serving_nodes()?;
        let mut version = ReadVersion::of(table);
        if is_previous {
            show_previous(table, &mut version.map)?;
        }
        let map = &version.map;
        check_published(&map.spec, map.generation, changes.base)?;
        let shrunk = map.spec.dense_layout().zip(changes.dense_rows);
        let mut rows = Vec::new();
        let mut has_all_copies = true;
        for (shard, set) in (0..).zip(&map.shards) {
            let Some(region) = set.replicas.iter().find_map(|copy| copy.region.as_ref()) else {
                let remedy = format!("shard {shard} has no rows to merge into: import all rows");
                let name = map.spec.full_name();
                return Err(Refusal::table_state(name, "incomplete", remedy).into());
            };
            let most = shrunk.map_or(u64::MAX, |(all, rows)| {
                all.with_rows(rows).rows_of_shard(shard)
            });
            rows.push(region.rows.min(most));
            let is_dead = |copy: &ReplicaEntry| map.nodes[copy.node as usize].dead;
            let mut copies = set.replicas.iter();
            has_all_copies &= copies.all(|copy| is_dead(copy) || copy.region.is_some());
        }
        let note = map.options.version_notes.get(&map.generation);
        let non_finite_rows = note.map_or(0, |note| note.non_finite_rows);
        // Only reading all rows shows which of them the shorter version drops.
        let cuts_non_finite =
            non_finite_rows > 0 && shrunk.is_some_and(|(all, to)| to < all.rows());
        let at_nodes = has_all_copies && !cuts_non_finite;
        Ok(Self {
            non_finite_rows: if at_nodes { non_finite_rows } else { 0 },
            step_slots: at_nodes.then(|| MergeStep::slots_max(&map.spec).into()),
            deadline: changes.deadline,
            client,
            table,
            version,
            is_previous,
            rows,
        })
    }

    fn spec(&self) -> &TableSpec {
        &self.version.map.spec
    }

    fn shard_of(&self, key: u64) -> usize {
        let dense = self.spec().dense_layout();
        dense.map_or_else(
            || shard_of_key(key, self.spec().shards),
            |all| all.shard_of(key),
        ) as usize
    }

    /// For each key that has a row, the number by which its change is sorted. At the nodes that is
    /// its step and then its slot, and steps take turns among the shards so that all nodes work.
    fn positions(
        &self,
        keys: &Keys<'_>,
        progress: OnProgress<'_>,
    ) -> Result<Vec<Option<u64>>, AdminError> {
        let numbers = Vec::from_iter(keys.entries().map(|entry| entry.key));
        let slots = match self.spec().dense_layout() {
            Some(layout) => {
                let slot = |key: &u64| layout.locate(*key).map_or(u64::MAX, |(_, slot)| slot);
                numbers.iter().map(slot).collect()
            }
            None if self.step_slots.is_some() => self.slots(&numbers, progress)?,
            None => {
                let mut rows = vec![0; numbers.len() * self.spec().row_bytes() as usize];
                let options = bulk::pull_options(false, Some(self.deadline));
                let slot = |status| if status == Status::Found { 0 } else { u64::MAX };
                let statuses = keys.pull(self.table, &mut rows, &options)?;
                statuses.into_iter().map(slot).collect()
            }
        };
        let position = |(key, slot): (u64, u64)| {
            let shard = self.shard_of(key);
            (slot < self.rows[shard]).then(|| match self.step_slots {
                Some(each) => {
                    (slot / each * self.rows.len() as u64 + shard as u64) * each + slot % each
                }
                None => key,
            })
        };
        Ok(numbers.into_iter().zip(slots).map(position).collect())
    }

    /// The memory of all string ids, a little too high: the regions' bytes less those of the rows.
    fn id_bytes(&self) -> u64 {
        let (map, spec) = (&self.version.map, self.spec());
        let of_copy = |copy: &ReplicaEntry| {
            let (node, region) = (&map.nodes[copy.node as usize], copy.region.as_ref()?);
            let beyond = |bytes| region.bytes.saturating_sub(bytes);
            Some(if node.has_on_disk(region) {
                // Such a region counts each id twice: in memory, and without overhead in its file.
                let twice = beyond(region.rows * sealed_stride(spec.row_bytes(), true));
                (twice + region.rows * StringIds::cost("")) / 2
            } else {
                let page = page_bytes([node], spec.tier);
                beyond(sealed_bytes_on(page, region.rows, spec.row_bytes(), true))
            })
        };
        let sets = map.shards.iter();
        sets.filter_map(|set| set.replicas.iter().find_map(of_copy))
            .sum()
    }

    /// How many of the base's `non_finite_rows` are those of the keys at these positions.
    fn non_finite_among(&self, keys: &Keys<'_>, positions: &[usize]) -> Result<u64, ClientError> {
        // No pull reads the previous version, so its count may stay too high.
        if self.non_finite_rows == 0 || positions.is_empty() || self.is_previous {
            return Ok(0);
        }
        let stride = self.spec().row_bytes() as usize;
        let mut rows = vec![0; positions.len() * stride];
        let options = bulk::pull_options(false, Some(self.deadline));
        let table = self.table.without_staleness();
        keys.at(positions).pull(&table, &mut rows, &options)?;
        Ok(self.spec().schema.non_finite_rows(&rows, stride))
    }

    /// Asks the nodes for the slots of hashed keys, and another copy if a node fails.
    fn slots(&self, keys: &[u64], progress: OnProgress<'_>) -> Result<Vec<u64>, AdminError> {
        let begun = Instant::now();
        loop {
            let is_replicated = self.version.map.options.is_replicated();
            match self.ask_for_slots(keys)? {
                Ok(slots) => return Ok(slots),
                Err(_) if is_replicated && begun.elapsed() < FAIL_OVER_WITHIN => {
                    report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
                    std::thread::sleep(HEARTBEAT_POLL_INTERVAL);
                }
                Err(why) => return Err(Refusal::unavailable(why).into()),
            }
        }
    }

    /// The inner error names a node that has failed.
    fn ask_for_slots(&self, keys: &[u64]) -> Result<Result<Vec<u64>, String>, ClientError> {
        let base = &self.version.map;
        let (now, nodes) = self.table.serving_nodes()?;
        if !self.is_previous {
            check_published(&now.spec, now.generation, base.generation)?;
        }
        let mut node_of = vec![0; self.rows.len()];
        for (at, node) in nodes.iter().enumerate() {
            node.shards()
                .iter()
                .for_each(|shard| node_of[shard.0 as usize] = at);
        }
        let mut asked = vec![Vec::new(); nodes.len()];
        keys.iter()
            .for_each(|key| asked[node_of[self.shard_of(*key)]].push(*key));
        let request = |keys| NodeRequest::LocateRows {
            table: base.table,
            generation: base.generation,
            keys,
        };
        let requests = Vec::from_iter(nodes.iter().zip(asked.into_iter().map(request)));
        let responses = self.client.ask_nodes(&requests, self.deadline)?;
        let mut answers = Vec::new();
        for (node, answer) in nodes.iter().zip(responses) {
            match answer {
                Ok(NodeResponse::Slots(slots)) => answers.push(slots.into_iter()),
                Ok(_) => return Ok(Err(format!("node '{}' gave no slots", node.name()))),
                Err(NodeFault::Refused(refusal @ Refusal::NotPermitted { .. })) => {
                    return Err(refusal.into());
                }
                Err(fault) => return Ok(Err(format!("node '{}': {fault}", node.name()))),
            }
        }
        let slot = |key: &u64| answers[node_of[self.shard_of(*key)]].next();
        let slots: Option<_> = keys.iter().map(slot).collect();
        Ok(slots.ok_or_else(|| "a node gave too few slots".into()))
    }

    /// The steps that copy all rows, still without changes, each with its number.
    fn steps(&self, each: u64) -> impl Iterator<Item = (u64, MergeStep)> {
        let shards = self.rows.len() as u64;
        let rounds = self.rows.iter().max().map_or(0, |rows| rows.div_ceil(each));
        (0..rounds * shards).filter_map(move |number| {
            let (first, shard) = (number / shards * each, number % shards);
            let step = MergeStep {
                base: self.version.map.generation,
                shard: ShardIndex(shard as u32),
                first,
                slots: self.rows[shard as usize].saturating_sub(first).min(each) as u32,
                ..MergeStep::default()
            };
            (step.slots > 0).then_some((number, step))
        })
    }
}

/// The rows of a merge. All changes have been read and checked.
pub(crate) struct MergedRows<'a> {
    base: Base<'a>,
    /// The changes to rows of the base, by their positions: the new row, or none for a delete.
    edits: Spool,
    /// The rows that the base lacks, by key.
    added: Spool,
    /// The number of those in each shard.
    added_counts: Vec<u64>,
    pub(crate) incoming: Incoming,
    merged: Merged,
    /// The rows with a NaN or an infinity that the nodes copy from the base.
    kept_non_finite: u64,
    /// Those, and the ones among the changes.
    pub(super) non_finite_rows: u64,
    errors: Errors,
    /// The digest of the rows from which the new version counts as converted.
    pub(crate) source_digest: Option<u64>,
}

impl<'a> MergedRows<'a> {
    /// Reads the changes, and finds their rows in the base. Changes nothing.
    pub(crate) fn plan(
        client: &'a Client,
        table: &'a Table,
        changes: Changes<'_>,
        progress: OnProgress<'_>,
    ) -> Result<Self, AdminError> {
        Self::plan_from(client, table, changes, false, progress)
    }

    /// As [`MergedRows::plan`]. The base may be the previous version, which only erasures change.
    pub(crate) fn plan_from(
        client: &'a Client,
        table: &'a Table,
        mut changes: Changes<'_>,
        is_previous: bool,
        progress: OnProgress<'_>,
    ) -> Result<Self, AdminError> {
        let base = Base::open(client, table, &changes, is_previous)?;
        let spec = base.spec();
        let sorter = || Sorter::new(Order::Keys, Spool::new(spec.key_type));
        let (mut edits, mut added) = (sorter(), sorter());
        let mut counts = base.rows.clone();
        let mut added_counts = vec![0; counts.len()];
        let mut merged = Merged {
            base: changes.base.0,
            ..Merged::default()
        };
        let stride = spec.row_bytes() as usize;
        let mut deleted = HashSet::new();
        let mut gone_non_finite = 0;
        let mut id_bytes = base.id_bytes();
        for batch in bulk::batch_ranges(changes.deleted.numbers.len(), stride) {
            report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
            let keys = Keys::select(changes.deleted, batch);
            let positions = base.positions(&keys, progress)?;
            let mut gone = Vec::new();
            for (at, (entry, position)) in keys.entries().zip(positions).enumerate() {
                let is_new = deleted.insert(entry.key) && Some(entry.key) != spec.padding_key;
                if let Some(position) = position.filter(|_| is_new) {
                    edits.push(position)?;
                    counts[base.shard_of(entry.key)] -= 1;
                    merged.deleted_rows += 1;
                    id_bytes = id_bytes.saturating_sub(StringIds::cost(entry.id));
                    gone.push(at);
                }
            }
            gone_non_finite += base.non_finite_among(&keys, &gone)?;
        }
        let mut last_key = 0;
        let mut new_non_finite = 0;
        let progress = RefCell::new(progress);
        let mut sort = |batch: &Batch<'_>| {
            let positions = base.positions(&batch.keys, *progress.borrow_mut())?;
            let rows = batch.keys.entries().zip(batch.rows.chunks_exact(stride));
            let mut gone = Vec::new();
            for (at, ((entry, row), position)) in rows.zip(positions).enumerate() {
                if deleted.contains(&entry.key) {
                    let key = batch.keys.text(at);
                    let line = format!(
                        "key {key} is among both the new rows and the keys to delete: remove it \
                         from one of them"
                    );
                    return Err(AdminError::Mismatch(line));
                } else if Some(entry.key) == spec.padding_key {
                    // Its row is never read.
                } else if let Some(position) = position {
                    edits.push(mneme_files::Entry::from(position).with(row))?;
                    merged.replaced_rows += 1;
                    gone.push(at);
                } else {
                    id_bytes += StringIds::cost(entry.id);
                    added.push(entry.with(row))?;
                    added_counts[base.shard_of(entry.key)] += 1;
                    last_key = last_key.max(entry.key);
                    merged.added_rows += 1;
                }
            }
            gone_non_finite += base.non_finite_among(&batch.keys, &gone)?;
            new_non_finite += spec.schema.non_finite_rows(&batch.rows, stride);
            Ok(())
        };
        let shared = &mut |now| progress.borrow_mut()(now);
        bulk::copy(&mut changes.rows, &mut sort, shared)?;
        for (count, more) in counts.iter_mut().zip(&added_counts) {
            *count += more;
        }
        merged.rows = counts.iter().sum();
        let has_gap =
            last_key >= merged.rows || changes.dense_rows.is_some_and(|all| all != merged.rows);
        if spec.kind != TableKind::Hashed && has_gap {
            return Err(AdminError::Mismatch(format!(
                "table '{}' is dense, and would have {} rows and the key {last_key}: new rows must \
                 follow its last one without a gap",
                spec.full_name(),
                merged.rows
            )));
        }
        let has_ids = spec.key_type == mneme_proto::schema::KeyType::String;
        let errors = changes.rows.converter.map(|own| own.conversion.errors);
        let kept_non_finite = base.non_finite_rows.saturating_sub(gone_non_finite);
        Ok(Self {
            edits: edits.last_of_each()?,
            added: added.last_of_each()?,
            incoming: Incoming {
                rows: merged.rows,
                counts,
                id_bytes: u64::from(has_ids) * id_bytes.div_ceil(merged.rows.max(1)),
            },
            errors: errors.unwrap_or_default(),
            source_digest: None,
            kept_non_finite,
            non_finite_rows: kept_non_finite + new_non_finite,
            added_counts,
            merged,
            base,
        })
    }

    fn put_added(&self, load: &mut Load, progress: OnProgress<'_>) -> Result<(), AdminError> {
        let spec = self.base.spec();
        let stride = spec.row_bytes() as usize;
        let mut reader = self.added.reader();
        for range in bulk::batch_ranges(self.added.count() as usize, stride) {
            let now = Progress::new(range.start as u64, self.merged.rows);
            report(progress, now, AdminError::Interrupted)?;
            let (keys, rows) = reader.take(range.len())?;
            let keys = match spec.kind {
                TableKind::Hashed => Keys::select(&keys, 0..range.len()),
                TableKind::Dense { .. } => {
                    Keys::Range(keys.numbers[0]..keys.numbers[0] + range.len() as u64)
                }
            };
            load.put(&Batch::new(keys, rows))?;
        }
        Ok(())
    }

    /// Makes the nodes copy the base in steps of `each` slots, after a hashed shard's added rows.
    fn copy_at_nodes(
        &self,
        each: u64,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let mut next = match self.base.spec().kind {
            TableKind::Hashed => self.added_counts.clone(),
            TableKind::Dense { .. } => vec![0; self.added_counts.len()],
        };
        let mut now = Progress::new(self.merged.added_rows, self.merged.rows);
        let mut send = |(_, mut step): (u64, MergeStep)| {
            report(progress, now, AdminError::Interrupted)?;
            let rows = u64::from(step.slots) - step.deleted.len() as u64;
            let next = &mut next[step.shard.0 as usize];
            step.to = *next;
            *next += rows;
            now.done_rows += rows;
            load.count_non_finite(&step.rows);
            Ok::<_, AdminError>(load.loader.merge(step)?)
        };
        let mut steps = self.base.steps(each).peekable();
        self.edits.for_each(|_, edit| {
            while let Some(complete) = steps.next_if(|(number, _)| *number < edit.key / each) {
                send(complete)?;
            }
            let (_, step) = steps.peek_mut().expect("each position is in a step");
            let slot = (edit.key % each) as u32;
            match edit.payload {
                [] => step.deleted.push(slot),
                _ => step.replaced.push(slot),
            }
            step.rows.extend_from_slice(edit.payload);
            Ok::<_, AdminError>(())
        })?;
        steps.try_for_each(send)
    }

    /// Reads the base, and sends it back with the changes, which are held in memory meanwhile.
    fn copy_here(&self, load: &mut Load, progress: OnProgress<'_>) -> Result<(), AdminError> {
        let mut edits = HashMap::new();
        self.edits.for_each(|_, edit| {
            edits.insert(edit.key, edit.payload.to_vec());
            Ok::<_, AdminError>(())
        })?;
        let spec = self.base.spec();
        let end = spec.dense_layout().map(|_| self.merged.rows);
        let mut now = Progress::new(self.merged.added_rows, self.merged.rows);
        for piece in self.base.table.scan(Some(self.base.deadline))? {
            report(progress, now, AdminError::Interrupted)?;
            let piece = piece?;
            let kept = bulk::scanned_rows(&piece).filter(|row| end.is_none_or(|end| row.key < end));
            let mut rows = Vec::from_iter(kept.filter_map(|row| match edits.get(&row.key) {
                Some(record) => (!record.is_empty()).then_some(Row { record, ..row }),
                None => Some(row),
            }));
            now.done_rows += rows.len() as u64;
            bulk::gather_for_version(spec, &mut rows, &mut |batch| load.put(batch))?;
        }
        let checked = self.base.version.check();
        checked.map_err(|why| Refusal::conflict("the base", why).into())
    }
}

impl VersionRows for MergedRows<'_> {
    fn rows(&self) -> u64 {
        self.merged.rows
    }

    fn merged(&self) -> Option<Merged> {
        // The loader requires the base of a merge to be the published version.
        (!self.base.is_previous).then_some(self.merged)
    }

    fn non_finite_rows(
        &mut self,
        _: &TableSpec,
        _: bool,
        _: OnProgress<'_>,
    ) -> Result<u64, AdminError> {
        Ok(self.non_finite_rows)
    }

    fn incoming(
        &mut self,
        _: &TableSpec,
        _: bool,
        _: OnProgress<'_>,
    ) -> Result<Incoming, AdminError> {
        Ok(self.incoming.clone())
    }

    fn fill(
        &mut self,
        _: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        load.errors = self.errors;
        load.has_source_digest = self.source_digest.is_some();
        load.sums.source_digest = self.source_digest.unwrap_or(0);
        load.sums.non_finite_rows = self.kept_non_finite;
        self.put_added(load, progress)?;
        match self.base.step_slots {
            Some(each) => self.copy_at_nodes(each, load, progress),
            None => self.copy_here(load, progress),
        }
    }
}

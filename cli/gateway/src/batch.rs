//! Consecutive commands that share their calls to each table.
//!
//! The calls are made in *stages*, each with at most one pull, one assignment and one delete. A key
//! joins the first stage that keeps the order of the commands on it, so any mix on distinct keys
//! takes one stage. A read of a key that the batch has just assigned takes the assigned row.

use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;

use mneme_client::together;

use crate::budget::{Share, Use};
use crate::call::{Call, Kind};
use crate::command::RowCommand;
use crate::failure::Failure;
use crate::info::Count;
use crate::limits::{
    BATCH_BYTES, KEPT_BUFFER_BYTES, KEY_BYTES, ROW_BYTES_MAX, STAGES_MAX, TABLES_AT_ONCE,
};
use crate::reply::Replies;
use crate::request::Request;
use crate::tables::{Tables, Target};

/// Why a command is not added to a batch.
#[derive(Debug)]
pub(crate) struct Invalid {
    pub(crate) failure: Failure,
    /// The table whose keys or rows the command does not fit.
    pub(crate) target: Option<Rc<Target>>,
}

impl<F: Into<Failure>> From<F> for Invalid {
    fn from(failure: F) -> Self {
        let failure = failure.into();
        let target = None;
        Self { failure, target }
    }
}

/// The calls that are made at the same time, by [`Kind`].
type Stage = [Call; 3];

/// What a batch asks of one table.
#[derive(Debug)]
struct Group {
    target: Rc<Target>,
    stages: Vec<Stage>,
    /// The last use of each key. It stays empty while all keys are in one call.
    last: HashMap<u64, Position>,
}

/// The call that has a key, and the key's index in it.
#[derive(Debug, Clone, Copy)]
struct Position {
    stage: usize,
    kind: Kind,
    at: usize,
}

/// A key of a command that is being added.
#[derive(Debug)]
struct Checked {
    group: usize,
    key: u64,
    prefix_bytes: usize,
}

#[derive(Debug)]
struct Queued {
    command: RowCommand,
    /// The command's range in [`CommandBatch::positions`].
    positions: Range<usize>,
    /// The offset at which its reply is inserted among the replies to unbatched commands.
    reply_at: usize,
}

#[derive(Debug, Default)]
pub(crate) struct CommandBatch {
    commands: Vec<Queued>,
    /// The group and position of each key. A key beyond a dense table has no position.
    positions: Vec<(usize, Option<Position>)>,
    groups: Vec<Group>,
    checked: Vec<Checked>,
    /// The bytes of all keys and rows.
    bytes: usize,
    /// The first stage of the previous batch's first group, kept to reuse its buffers.
    spare: Vec<Stage>,
}

impl CommandBatch {
    /// Whether the batch must run before it takes another command.
    pub(crate) fn is_full(&self) -> bool {
        let is_deep = self.groups.iter().any(|g| g.stages.len() >= STAGES_MAX);
        self.bytes >= BATCH_BYTES || self.groups.len() >= TABLES_AT_ONCE || is_deep
    }

    /// The memory that an empty batch keeps.
    pub(crate) fn held_bytes(&self) -> usize {
        let calls = self.spare.iter().flatten().map(Call::held_bytes);
        calls.sum::<usize>() + self.positions.capacity() * KEY_BYTES
    }

    /// Adds all keys of a command, or none. Its reply will follow the replies now in `replies`.
    pub(crate) async fn add(
        &mut self,
        command: RowCommand,
        request: Request<'_>,
        tables: &Tables,
        share: &Share<'_>,
        replies: &Replies,
    ) -> Result<(), Invalid> {
        let groups = self.groups.len();
        let first = self.positions.len();
        let checked = self.check(command, request, tables).await;
        self.bytes += checked.inspect_err(|_| self.groups.truncate(groups))?;
        // Each row counts twice: once in its call, and once in a reply or a frame.
        let needed = 2 * self.bytes + (first + self.checked.len()) * KEY_BYTES;
        share
            .reserve(Use::Output, replies.bytes.len() + needed)
            .await;
        let mut arguments = request.arguments();
        for checked in &self.checked {
            let rest = &arguments.next().unwrap_or_default()[checked.prefix_bytes..];
            let value = (command == RowCommand::Set)
                .then(|| arguments.next())
                .flatten();
            let group = &mut self.groups[checked.group];
            let position = group.add(
                command.kind(),
                checked.key,
                rest,
                value,
                self.commands.len(),
            );
            self.positions.push((checked.group, position));
        }
        self.commands.push(Queued {
            command,
            positions: first..self.positions.len(),
            reply_at: replies.bytes.len(),
        });
        Ok(())
    }

    /// Fills `checked`, and returns the bytes of the command's keys and rows.
    async fn check(
        &mut self,
        command: RowCommand,
        request: Request<'_>,
        tables: &Tables,
    ) -> Result<usize, Invalid> {
        let mut arguments = request.arguments();
        let mut bytes = 0;
        let mut id_bytes = 0;
        let groups_max = self.groups.len() + TABLES_AT_ONCE;
        self.checked.clear();
        while let Some(whole) = arguments.next() {
            let value = (command == RowCommand::Set)
                .then(|| arguments.next())
                .flatten();
            let (name, rest) = tables.keys.split(whole)?;
            let is_named = |group: &Group| group.target.name.as_bytes() == name;
            let group = match self.groups.iter().position(is_named) {
                Some(known) => known,
                None => self.group_of(tables.get(name).await?),
            };
            if group == groups_max {
                return Err(format!("a command names at most {TABLES_AT_ONCE} tables").into());
            }
            let target = &self.groups[group].target;
            bytes += size_of::<u64>() + target.row_bytes;
            if bytes > ROW_BYTES_MAX {
                let most = ROW_BYTES_MAX >> 20;
                return Err(format!("a command takes at most {most} MiB of rows: split it").into());
            }
            let invalid = |line: String| Invalid {
                failure: line.into(),
                target: Some(Rc::clone(target)),
            };
            let key = target.key(rest).map_err(invalid)?;
            if !command.is_read() {
                target.check_write(key, value).map_err(invalid)?;
                id_bytes += if target.has_strings() { rest.len() } else { 0 };
            }
            let prefix_bytes = whole.len() - rest.len();
            self.checked.push(Checked {
                group,
                key,
                prefix_bytes,
            });
        }
        Ok(bytes + id_bytes)
    }

    /// Finds or adds a table's group. It compares ids, because a table may have several names.
    fn group_of(&mut self, target: Rc<Target>) -> usize {
        let is_same = |group: &Group| group.target.table.id() == target.table.id();
        self.groups.iter().position(is_same).unwrap_or_else(|| {
            let stages = std::mem::take(&mut self.spare);
            let last = HashMap::new();
            self.groups.push(Group {
                target,
                stages,
                last,
            });
            self.groups.len() - 1
        })
    }

    /// Makes the calls, and writes the replies of all commands.
    pub(crate) async fn run(&mut self, tables: &Tables, replies: &mut Replies) {
        let Some(first) = self.commands.first().map(|queued| queued.reply_at) else {
            return;
        };
        match &mut self.groups[..] {
            [only] => only.run(tables).await,
            groups => {
                let calls = groups.iter_mut().map(|group| group.run(tables));
                Box::pin(futures::future::join_all(calls)).await;
            }
        }
        let between = replies.bytes[first..].to_vec();
        let mut from = 0;
        replies.bytes.truncate(first);
        if self.bytes > BATCH_BYTES {
            // Reserve exactly: growing by doubling would exceed what the budget has counted.
            replies
                .bytes
                .reserve_exact(self.bytes + self.positions.len() * KEY_BYTES);
        }
        for queued in &self.commands {
            let to = queued.reply_at - first;
            replies.bytes.extend_from_slice(&between[from..to]);
            from = to;
            let positions = &self.positions[queued.positions.clone()];
            let before = replies.bytes.len();
            let answered = if queued.command.is_read() {
                answer_read(queued.command, positions, &self.groups, replies)
            } else {
                answer_write(queued.command, positions, &self.groups, replies)
            };
            if let Err(failure) = answered {
                replies.bytes.truncate(before);
                replies.failure(&failure);
            }
        }
        replies.bytes.extend_from_slice(&between[from..]);
        self.clear();
    }

    fn clear(&mut self) {
        if self.bytes + self.positions.len() * KEY_BYTES > KEPT_BUFFER_BYTES {
            *self = Self::default();
            return;
        }
        if let Some(Group { mut stages, .. }) = self.groups.drain(..).next() {
            stages.truncate(1);
            stages.shrink_to(1);
            stages.iter_mut().flatten().for_each(Call::clear);
            self.spare = stages;
        }
        self.commands.clear();
        self.positions.clear();
        self.bytes = 0;
    }
}

impl Group {
    /// Adds a key of command `number` to the earliest stage that keeps the key's commands in order.
    /// Returns the key's position, or `None` for a read beyond the end of a dense table.
    #[inline]
    fn add(
        &mut self,
        kind: Kind,
        key: u64,
        id: &[u8],
        value: Option<&[u8]>,
        number: usize,
    ) -> Option<Position> {
        if kind == Kind::Pull && self.target.is_beyond(key) {
            return None;
        }
        let is_mixed = self.is_mixed_by(kind);
        let stage = match is_mixed.then(|| self.last.get(&key).copied()).flatten() {
            None => 0,
            Some(last) if last.kind == kind => last.stage,
            Some(last) if (last.kind, kind) == (Kind::Assign, Kind::Pull) => {
                self.stages[last.stage][Kind::Assign as usize].writers[last.at].1 = true;
                return Some(last);
            }
            Some(last) => last.stage + 1,
        };
        if stage == self.stages.len() {
            self.stages.push(Stage::default());
        }
        let target = &self.target;
        let call = &mut self.stages[stage][kind as usize];
        let at = call.keys.len();
        call.keys.push(key);
        if kind != Kind::Pull && target.has_strings() {
            call.ids.push(String::from_utf8_lossy(id).into());
        }
        if let Some(value) = value {
            call.rows.truncate(at * target.row_bytes);
            target.append_row(value, &mut call.rows);
            call.writers.push((number, false));
        }
        let position = Position { stage, kind, at };
        if is_mixed {
            self.last.insert(key, position);
        }
        Some(position)
    }

    /// Whether the group has calls of another kind than `next`. If so, `last` is filled.
    #[inline]
    fn is_mixed_by(&mut self, next: Kind) -> bool {
        if self.last.is_empty() {
            let calls = Kind::ALL.into_iter().zip(self.stages.iter().flatten());
            for (kind, call) in calls.filter(|(kind, _)| *kind != next) {
                for (at, key) in call.keys.iter().enumerate() {
                    self.last.insert(*key, Position { stage: 0, kind, at });
                }
            }
        }
        !self.last.is_empty()
    }

    async fn run(&mut self, tables: &Tables) {
        let target = &*self.target;
        let mut outage = None::<Rc<Failure>>;
        for stage in &mut self.stages {
            let count = stage.iter().filter(|call| !call.keys.is_empty()).count();
            let calls = Kind::ALL.into_iter().zip(stage.iter_mut());
            let mut calls = calls.filter(|(_, call)| !call.keys.is_empty());
            match &outage {
                // After an outage, skip later stages: each would wait until its own deadline.
                Some(failure) => calls.for_each(|(_, call)| call.skip(failure)),
                None if count > 1 => {
                    let calls = calls.map(|(kind, call)| call.run(kind, target, tables));
                    Box::pin(together(calls)).await;
                    let [_, assign, delete] = stage;
                    if assign.lacked_capacity && !delete.keys.is_empty() {
                        Box::pin(assign.assign_singly(true, target, tables)).await;
                    }
                }
                None => {
                    if let Some((kind, call)) = calls.next() {
                        call.run(kind, target, tables).await;
                    }
                }
            }
            outage = outage.or_else(|| stage.iter().find_map(Call::transient_failure).cloned());
        }
    }

    #[inline]
    fn call(&self, position: Position) -> &Call {
        &self.stages[position.stage][position.kind as usize]
    }
}

fn answer_write(
    command: RowCommand,
    positions: &[(usize, Option<Position>)],
    groups: &[Group],
    replies: &mut Replies,
) -> Result<(), Failure> {
    let mut deleted = 0;
    for (group, position) in positions {
        let position = position.expect("every key that is written has a position");
        let call = groups[*group].call(position);
        call.check(position.at)?;
        deleted += u64::from(command == RowCommand::Delete && call.had_row(position.at));
    }
    match command {
        RowCommand::Delete => replies.integer(deleted),
        _ => replies.status("OK"),
    }
    Ok(())
}

fn answer_read(
    command: RowCommand,
    positions: &[(usize, Option<Position>)],
    groups: &[Group],
    replies: &mut Replies,
) -> Result<(), Failure> {
    if command == RowCommand::MultiGet {
        replies.array(positions.len());
    }
    let mut found = 0;
    for (group, position) in positions {
        let group = &groups[*group];
        let target = &group.target;
        let row = match *position {
            Some(position) => {
                group
                    .call(position)
                    .row(position.kind, position.at, target.row_bytes)?
            }
            None => None,
        };
        found += u64::from(row.is_some());
        if command != RowCommand::Exists {
            replies.bulk(row.map(|row| target.value(row)).transpose()?);
        }
    }
    if command == RowCommand::Exists {
        replies.integer(found);
    }
    replies.counters.add(Count::Hits, found);
    replies
        .counters
        .add(Count::Misses, positions.len() as u64 - found);
    Ok(())
}

//! Consecutive commands that share one call to each of their tables: reads, or `SET`s and `MSET`s,
//! or a single `DEL`, whose count no other may mix with.

use std::ops::Range;
use std::rc::Rc;

use mneme_client::{ClientError, PullOptions, PushMode, PushOptions, Refusal, Status, Values};

use crate::command::RowCommand;
use crate::limits::{BATCH_BYTES, KEPT_BUFFER_BYTES, ROW_BYTES_MAX, TABLES_AT_ONCE};
use crate::reply::Replies;
use crate::request::Request;
use crate::tables::{Tables, Target};

/// Why a command is not added to a batch.
#[derive(Debug)]
pub(crate) struct Invalid {
    pub(crate) line: String,
    /// The table whose keys or rows the command does not fit.
    pub(crate) target: Option<Rc<Target>>,
}

impl From<String> for Invalid {
    fn from(line: String) -> Self {
        Self { line, target: None }
    }
}

/// What a batch asks of one table.
#[derive(Debug)]
struct Group {
    target: Rc<Target>,
    buffers: Buffers,
    /// The rows that the call has changed, or why it has failed.
    outcome: Result<u64, Rc<ClientError>>,
}

#[derive(Debug, Default)]
struct Buffers {
    keys: Vec<u64>,
    /// The string id of each key that is written.
    ids: Vec<String>,
    /// The rows that are written. Those that are read are at its start, and it is not cleared for
    /// them.
    rows: Vec<u8>,
    statuses: Vec<Status>,
}

/// A key's group, and its position there. A key beyond a dense table has none.
type Place = (usize, Option<usize>);

#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Each command with its part of `places`.
    commands: Vec<(RowCommand, Range<usize>)>,
    places: Vec<Place>,
    groups: Vec<Group>,
    /// The bytes of all keys and rows.
    bytes: usize,
    /// The buffers of the last batch's first group.
    spare: Buffers,
}

impl Batch {
    /// Whether `next` may join the batch. Otherwise the batch must run first.
    pub(crate) fn takes(&self, next: RowCommand) -> bool {
        let has_room = self.bytes < BATCH_BYTES && self.groups.len() < TABLES_AT_ONCE;
        self.commands.last().is_none_or(|(last, _)| {
            has_room && (last.is_read() && next.is_read() || [*last, next] == [RowCommand::Set; 2])
        })
    }

    /// Adds a command, whole or not at all.
    pub(crate) async fn add(
        &mut self,
        command: RowCommand,
        request: Request<'_>,
        tables: &Tables,
    ) -> Result<(), Invalid> {
        let (first, groups, bytes) = (self.places.len(), self.groups.len(), self.bytes);
        let added = self.add_keys(command, request, tables).await;
        if added.is_ok() {
            self.commands.push((command, first..self.places.len()));
            return added;
        }
        for (group, at) in self.places.drain(first..).rev() {
            let (group, Some(at)) = (&mut self.groups[group], at) else {
                continue;
            };
            group.buffers.keys.truncate(at);
            group.buffers.ids.truncate(at);
        }
        self.groups.truncate(groups);
        self.bytes = bytes;
        added
    }

    async fn add_keys(
        &mut self,
        command: RowCommand,
        request: Request<'_>,
        tables: &Tables,
    ) -> Result<(), Invalid> {
        let mut arguments = request.arguments();
        let (bytes_max, groups_max) = (
            self.bytes + ROW_BYTES_MAX,
            self.groups.len() + TABLES_AT_ONCE,
        );
        while let Some(key) = arguments.next() {
            let value = (command == RowCommand::Set)
                .then(|| arguments.next())
                .flatten();
            let (name, rest) = tables.keys.split(key)?;
            let known = self
                .groups
                .iter()
                .position(|group| group.target.name.as_bytes() == name);
            let number = known.unwrap_or(self.groups.len());
            if number == groups_max {
                return Err(format!("a command names at most {TABLES_AT_ONCE} tables").into());
            }
            if known.is_none() {
                let (target, buffers) = (tables.get(name).await?, std::mem::take(&mut self.spare));
                self.groups.push(Group {
                    target,
                    buffers,
                    outcome: Ok(0),
                });
            }
            let group = &mut self.groups[number];
            self.bytes += size_of::<u64>() + group.target.row_bytes;
            if self.bytes > bytes_max {
                let most = ROW_BYTES_MAX >> 20;
                return Err(format!("a command takes at most {most} MiB of rows: split it").into());
            }
            let at = group.add(command, rest, value).map_err(|line| Invalid {
                line,
                target: Some(Rc::clone(&group.target)),
            })?;
            self.places.push((number, at));
        }
        Ok(())
    }

    /// Makes the calls, and writes the replies of all commands.
    pub(crate) async fn run(&mut self, tables: &Tables, replies: &mut Replies) {
        let Some((kind, _)) = self.commands.first() else {
            return;
        };
        match &mut self.groups[..] {
            [only] => only.run(*kind, tables).await,
            groups => {
                let calls = groups.iter_mut().map(|group| group.run(*kind, tables));
                Box::pin(futures::future::join_all(calls)).await;
            }
        }
        for (command, places) in &self.commands {
            let (places, before) = (&self.places[places.clone()], replies.bytes.len());
            let answered = match command.is_read() {
                true => answer_read(*command, places, &self.groups, replies),
                false => Box::pin(self.answer_write(*command, places, replies)).await,
            };
            if let Err(line) = answered {
                replies.bytes.truncate(before);
                replies.error("ERR", line);
            }
        }
        self.commands.clear();
        self.places.clear();
        let first = self.groups.drain(..).next();
        if let Some(Group { mut buffers, .. }) = first.filter(|_| self.bytes <= KEPT_BUFFER_BYTES) {
            buffers.keys.clear();
            buffers.ids.clear();
            self.spare = buffers;
        }
        self.bytes = 0;
    }

    async fn answer_write(
        &self,
        command: RowCommand,
        places: &[Place],
        replies: &mut Replies,
    ) -> Result<(), String> {
        let mut rows = 0;
        for (number, group) in self.groups.iter().enumerate() {
            let mut own = places
                .iter()
                .filter(|place| place.0 == number)
                .flat_map(|place| place.1);
            let Some(first) = own.next() else { continue };
            let is_refused = |error: &ClientError| match error {
                ClientError::PartlyRefused(failure) => failure.refusals().next().is_some(),
                other => matches!(other, ClientError::Refused(_)),
            };
            rows += match &group.outcome {
                Ok(rows) => *rows,
                // The refusal may be due to another command. Repeating assignments in their order
                // changes nothing that was applied.
                Err(error) if self.commands.len() > 1 && is_refused(error) => {
                    let keys = first..own.next_back().unwrap_or(first) + 1;
                    group
                        .push(command, keys)
                        .await
                        .map_err(|error| error.to_string())?
                }
                Err(error) => return Err(error.to_string()),
            };
        }
        match command {
            RowCommand::Delete => replies.integer(rows),
            _ => replies.status("OK"),
        }
        Ok(())
    }
}

impl Group {
    /// Adds a key, and returns its position.
    #[inline]
    fn add(
        &mut self,
        command: RowCommand,
        rest: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<usize>, String> {
        let (target, buffers) = (&self.target, &mut self.buffers);
        let (key, at) = (target.key(rest)?, buffers.keys.len());
        if command.is_read() && target.is_beyond(key) {
            return Ok(None);
        }
        if !command.is_read() {
            target.check_write(key, value)?;
            buffers.ids.extend(
                target
                    .has_strings()
                    .then(|| String::from_utf8_lossy(rest).into()),
            );
        }
        if let Some(value) = value {
            buffers.rows.truncate(at * target.row_bytes);
            target.append_row(value, &mut buffers.rows);
        }
        buffers.keys.push(key);
        Ok(Some(at))
    }

    /// Makes the call. It is made again if the table was dropped and one like it was created.
    async fn run(&mut self, command: RowCommand, tables: &Tables) {
        let mut outcome = self.call(command).await;
        if let Err(ClientError::Refused(
            Refusal::UnknownTable { .. } | Refusal::NotPermitted { .. },
        )) = outcome
            && let Ok(current) = Box::pin(tables.open(&self.target.name)).await
            && current.table.id() != self.target.table.id()
        {
            outcome = match current.is_like(&self.target) {
                true => {
                    self.target = current;
                    self.call(command).await
                }
                false => Err(ClientError::Refused(Refusal::Conflict {
                    what: format!("table '{}'", current.name),
                    why: "it was created again with other keys or rows: repeat the command".into(),
                })),
            };
        }
        self.outcome = outcome.map_err(Rc::new);
    }

    async fn call(&mut self, command: RowCommand) -> Result<u64, ClientError> {
        let count = self.buffers.keys.len();
        if !command.is_read() {
            return Box::pin(self.push(command, 0..count)).await;
        }
        let Buffers {
            keys,
            rows,
            statuses,
            ..
        } = &mut self.buffers;
        let bytes = count * self.target.row_bytes;
        rows.resize(bytes.max(rows.len()), 0);
        statuses.resize(count, Status::Missing);
        let options = PullOptions::default();
        let pull = self
            .target
            .table
            .pull_into(keys, &mut rows[..bytes], statuses, &options);
        pull.await.map(|()| 0)
    }

    async fn push(&self, command: RowCommand, keys: Range<usize>) -> Result<u64, ClientError> {
        let (target, buffers, options) = (&self.target, &self.buffers, PushOptions::default());
        let (mode, values) = match command {
            RowCommand::Delete => (PushMode::Delete, Values::None),
            _ => {
                let rows =
                    &buffers.rows[keys.start * target.row_bytes..keys.end * target.row_bytes];
                (PushMode::Assign, Values::Rows(rows))
            }
        };
        let report = match target.has_strings() {
            true => {
                target
                    .table
                    .push_strings(mode, &buffers.ids[keys], values, &options)
                    .await
            }
            false => {
                target
                    .table
                    .push(mode, &buffers.keys[keys], values, &options)
                    .await
            }
        };
        Ok(report?.rows)
    }

    /// The row at a position, if the table has it.
    #[inline]
    fn row(&self, at: Option<usize>) -> Result<Option<&[u8]>, String> {
        self.outcome.as_ref().map_err(ToString::to_string)?;
        let (found, bytes) = (
            at.filter(|at| self.buffers.statuses[*at] == Status::Found),
            self.target.row_bytes,
        );
        Ok(found.map(|at| &self.buffers.rows[at * bytes..][..bytes]))
    }
}

fn answer_read(
    command: RowCommand,
    places: &[Place],
    groups: &[Group],
    replies: &mut Replies,
) -> Result<(), String> {
    if command == RowCommand::MultiGet {
        replies.array(places.len());
    }
    let mut found = 0;
    for (group, at) in places {
        let (target, row) = (&groups[*group].target, groups[*group].row(*at)?);
        found += u64::from(row.is_some());
        if command != RowCommand::Exists {
            let unpadded = || {
                format!(
                    "a row of table '{}' has no valid length: is it --padded?",
                    target.name
                )
            };
            replies.bulk(
                row.map(|row| target.value(row).ok_or_else(unpadded))
                    .transpose()?,
            );
        }
    }
    if command == RowCommand::Exists {
        replies.integer(found);
    }
    Ok(())
}

//! One pull or push that many commands share, and its outcome for each key.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use mneme_client::{ClientError, PullOptions, PushMode, PushOptions, Refusal, Status, Values};

use crate::failure::{Failure, is_missing};
use crate::info::Count;
use crate::tables::{Tables, Target};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Pull,
    Assign,
    Delete,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Pull, Self::Assign, Self::Delete];
}

#[derive(Debug, Default)]
pub(crate) struct Call {
    pub(crate) keys: Vec<u64>,
    /// The string id of each key that is written.
    pub(crate) ids: Vec<String>,
    /// The rows to write, or the buffer for a pull. A pull overwrites the start of the buffer
    /// without clearing it first.
    pub(crate) rows: Vec<u8>,
    /// For each assigned key, the number of its command and whether a later one reads its row.
    pub(crate) writers: Vec<(usize, bool)>,
    /// Whether keys were refused that may fit after a delete, as at a limit or a quota.
    pub(crate) lacked_capacity: bool,
    statuses: Vec<Status>,
    had_rows: Vec<Option<bool>>,
    /// Why each key has failed. It is empty if none has.
    failures: Vec<Option<Rc<Failure>>>,
    /// Pulls of the table's rows, for reads that follow a refused assignment, by key position.
    unchanged: BTreeMap<usize, Call>,
}

impl Call {
    /// Empties the call, and keeps its memory.
    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.ids.clear();
        self.writers.clear();
        self.failures.clear();
        self.unchanged.clear();
        self.lacked_capacity = false;
    }

    pub(crate) const fn held_bytes(&self) -> usize {
        self.rows.capacity()
            + self.keys.capacity() * size_of::<(u64, usize, usize)>()
            + self.ids.capacity() * size_of::<String>()
    }

    /// Makes the call.
    pub(crate) async fn run(&mut self, kind: Kind, target: &Target, tables: &Tables) {
        if let Err(error) = self.send(kind, target, tables).await {
            Box::pin(self.recover(kind, error, target, tables)).await;
        }
    }

    /// Handles a failed call. If the table was recreated with the same key and row format, the call
    /// is resent. A remaining error is narrowed down to the commands that it affects.
    async fn recover(&mut self, kind: Kind, error: ClientError, target: &Target, tables: &Tables) {
        let current = if is_missing(&error) {
            tables.open(&target.name).await.ok()
        } else {
            None
        };
        let (target, outcome) = match current.as_deref() {
            Some(current) if current.table.id() == target.table.id() => (target, Err(error)),
            Some(current) if current.is_like(target) => {
                (current, self.send(kind, current, tables).await)
            }
            Some(current) => {
                let what = format!("table '{}'", current.full_name);
                let why = "it was recreated with another key or row format: repeat the command";
                return self.fail(kind, &Refusal::conflict(what, why).into());
            }
            None => (target, Err(error)),
        };
        let Err(error) = outcome else { return };
        self.fail(kind, &error);
        if kind == Kind::Assign && !Failure::from(&error).is_transient {
            let is_shared = self.writers.first().map(|w| w.0) != self.writers.last().map(|w| w.0);
            self.lacked_capacity = is_about_keys(&error);
            self.assign_singly(self.lacked_capacity && is_shared, target, tables)
                .await;
        }
    }

    async fn send(
        &mut self,
        kind: Kind,
        target: &Target,
        tables: &Tables,
    ) -> Result<(), ClientError> {
        let table = &target.table;
        let count = self.keys.len();
        let bytes = count * target.row_bytes;
        let counted = match kind {
            Kind::Pull => Count::Pulls,
            Kind::Assign | Kind::Delete => Count::Pushes,
        };
        tables.counters.add(counted, 1);
        match kind {
            Kind::Pull => {
                self.rows.resize(bytes.max(self.rows.len()), 0);
                self.statuses.resize(count, Status::Missing);
                let rows = &mut self.rows[..bytes];
                let options = PullOptions::default();
                table
                    .pull_into(&self.keys, rows, &mut self.statuses, &options)
                    .await
            }
            Kind::Assign => {
                let mode = PushMode::Assign;
                let options = PushOptions::default();
                let rows = Values::Rows(&self.rows[..bytes]);
                let report = if target.has_strings() {
                    Box::pin(table.push_strings(mode, &self.ids, rows, &options)).await
                } else {
                    Box::pin(table.push(mode, &self.keys, rows, &options)).await
                };
                report.map(drop)
            }
            Kind::Delete => {
                self.had_rows.clear();
                self.had_rows.resize(count, None);
                table
                    .delete_each(&self.keys, &self.ids, &mut self.had_rows)
                    .await
            }
        }
    }

    /// Records the error for the keys that it affects.
    fn fail(&mut self, kind: Kind, error: &ClientError) {
        let failed: Option<HashSet<u64>> = match (kind, error, error.push_failure()) {
            (Kind::Pull, ClientError::Unavailable(all), _) => {
                let positions = all.faults.iter().flat_map(|fault| &fault.positions);
                Some(positions.map(|at| self.keys[*at as usize]).collect())
            }
            (Kind::Assign, _, Some(push)) => {
                let not_applied = push.keys_not_applied().into_iter();
                Some(not_applied.chain(push.keys_in_doubt()).collect())
            }
            (Kind::Delete, ..) => {
                let keys = self.keys.iter().zip(&self.had_rows);
                let unanswered = keys.filter(|(_, had_row)| had_row.is_none());
                Some(unanswered.map(|(key, _)| *key).collect())
            }
            _ => None,
        };
        let failed = failed.filter(|keys| !keys.is_empty());
        let failure = Rc::new(error.into());
        let has_failed = |key| failed.as_ref().is_none_or(|keys| keys.contains(key));
        let failure_of = |key| has_failed(key).then(|| Rc::clone(&failure));
        self.failures = self.keys.iter().map(failure_of).collect();
    }

    /// Fails all keys without a call.
    pub(crate) fn skip(&mut self, failure: &Rc<Failure>) {
        self.failures = vec![Some(Rc::clone(failure)); self.keys.len()];
    }

    /// Handles the commands of a refused assignment one by one, in order. With `repeats` it resends
    /// each command's failed keys alone, because another command may have caused the refusal. If a
    /// key stays refused and a later command reads it, its row is pulled from the table.
    pub(crate) async fn assign_singly(&mut self, repeats: bool, target: &Target, tables: &Tables) {
        let failed = (0..self.keys.len()).filter(|at| self.failures[*at].is_some());
        let failed = Vec::from_iter(failed);
        let writers = self.writers.clone();
        self.unchanged.clear();
        for own in failed.chunk_by(|a, b| writers[*a].0 == writers[*b].0) {
            if repeats {
                let push = self.alone(Kind::Assign, own, target, tables).await;
                for (at, position) in own.iter().enumerate() {
                    self.failures[*position] = push.failures.get(at).cloned().flatten();
                }
            }
            for &at in own {
                match &self.failures[at] {
                    // Each further command would wait until its own deadline.
                    Some(failure) if failure.is_transient => return,
                    Some(_) if writers[at].1 => {
                        let pull = self.alone(Kind::Pull, &[at], target, tables).await;
                        let is_down = pull.transient_failure().is_some();
                        self.unchanged.insert(at, pull);
                        if is_down {
                            return;
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Makes a separate call for the keys at some positions of this assignment.
    async fn alone(
        &self,
        kind: Kind,
        positions: &[usize],
        target: &Target,
        tables: &Tables,
    ) -> Self {
        let mut call = Self::default();
        let bytes = target.row_bytes;
        for &at in positions {
            call.keys.push(self.keys[at]);
            call.ids.extend(self.ids.get(at).cloned());
            call.rows
                .extend_from_slice(&self.rows[at * bytes..][..bytes]);
        }
        if let Err(error) = call.send(kind, target, tables).await {
            call.fail(kind, &error);
        }
        call
    }

    pub(crate) fn transient_failure(&self) -> Option<&Rc<Failure>> {
        let mut failures = self.failures.iter().flatten();
        failures.find(|failure| failure.is_transient)
    }

    /// Returns the failure of the key at position `at`, or `Ok` if the key succeeded.
    #[inline]
    pub(crate) fn check(&self, at: usize) -> Result<(), Failure> {
        match self.failures.get(at) {
            Some(Some(failure)) => Err(Failure::clone(failure)),
            _ => Ok(()),
        }
    }

    /// Whether a deleted key had a row.
    pub(crate) fn had_row(&self, at: usize) -> bool {
        self.had_rows[at] == Some(true)
    }

    /// The row that the key at a position has after a pull or an assignment.
    #[inline]
    pub(crate) fn row(
        &self,
        kind: Kind,
        at: usize,
        bytes: usize,
    ) -> Result<Option<&[u8]>, Failure> {
        if kind == Kind::Assign
            && let Some(pull) = self.unchanged.get(&at)
        {
            return pull.row(Kind::Pull, 0, bytes);
        }
        self.check(at)?;
        let is_found = kind == Kind::Assign || self.statuses[at] == Status::Found;
        Ok(is_found.then(|| &self.rows[at * bytes..][..bytes]))
    }
}

/// Whether the error concerns particular keys, so that other keys of the table may succeed.
const fn is_about_keys(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(Refusal::TableState { .. } | Refusal::TableLost { .. }) => false,
        ClientError::Refused(_) | ClientError::PartlyRefused(_) => !is_missing(error),
        _ => false,
    }
}

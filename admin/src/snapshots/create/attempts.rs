//! Takes a snapshot again if pushes had to wait for it, or if a shard has left its node.

use std::ops::ControlFlow;
use std::sync::mpsc::{RecvTimeoutError, SendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, NodeFault};
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::{Code, TAKE_AGAIN};
use mneme_snapshot::StoredTable;

use super::{PendingSnapshot, Snapshot};
use crate::Progress;
use crate::limits::{BEGIN_WAIT, PROGRESS_EVERY, SNAPSHOT_PAUSES, SNAPSHOT_REQUESTS_PER_NODE};
use crate::progress::{OnProgress, report};
use crate::snapshots::lanes::RemoteLanes;
use crate::snapshots::parallel::{Tally, no_thread};
use crate::snapshots::{Created, SnapshotError, StagedRows, Staging, THREAD_NAME};

const NO_ROWS: Progress = Progress::new(0, 0);

impl Snapshot {
    /// Takes the snapshot, and waits until it is complete. It has all pushes that were acknowledged
    /// before the call.
    ///
    /// It is taken again, up to four times and with a warning for each, if pushes had to wait for
    /// it too long, or if a node fails or a shard moves meanwhile.
    ///
    /// # Errors
    /// As [`Snapshot::begin`] and [`PendingSnapshot::wait`].
    pub fn run(&self, client: &Client) -> Result<Created, SnapshotError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Snapshot::run`]. `progress` is called meanwhile, and may stop it.
    ///
    /// # Errors
    /// As [`Snapshot::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Created, SnapshotError> {
        let (mut created, warnings) = repeat(progress, |progress| self.attempt(client, progress))?;
        created.warnings.extend(warnings);
        Ok(created)
    }

    /// Makes one attempt. It begins on a thread, so the caller can cancel even if storage hangs.
    fn attempt(&self, client: &Client, progress: OnProgress<'_>) -> Result<Created, SnapshotError> {
        let own = self.clone();
        let client = client.clone();
        let (sender, begun) = sync_channel(0);
        let begin = move || {
            if let Err(SendError(Ok(unwanted))) = sender.send(own.begin(&client)) {
                unwanted.cancel();
            }
        };
        let thread = thread::Builder::new().name(THREAD_NAME.into());
        thread.spawn(begin).map_err(|error| no_thread(&error))?;
        loop {
            match begun.recv_timeout(BEGIN_WAIT) {
                Ok(pending) => return follow(pending?, progress),
                Err(RecvTimeoutError::Timeout) if progress(NO_ROWS).is_continue() => {}
                Err(_) => return Err(SnapshotError::Interrupted),
            }
        }
    }
}

impl<'a> StagedRows<'a> {
    /// Makes the nodes write a table into a repository. Also returns a warning for each failed
    /// attempt.
    pub(crate) fn take(
        client: &'a Client,
        table: &Table,
        repository: &str,
        deadline: Option<Duration>,
        progress: OnProgress<'_>,
    ) -> Result<(Self, Vec<String>), SnapshotError> {
        repeat(progress, |progress| {
            let (map, nodes) = table.serving_nodes()?;
            table.check_restored()?;
            let staging = Staging::begin(client, repository, deadline)?;
            let mut lanes = RemoteLanes::new(client, staging.id, deadline);
            lanes.add(0, &map, nodes, SNAPSHOT_REQUESTS_PER_NODE, &[]);
            let written = lanes.begin().and_then(|rows| {
                let tally = Tally::new(rows);
                tally.run(&[()], 1, tally.shown(progress), |()| {
                    lanes.write(&staging.snapshots, &tally)
                })
            });
            lanes.end();
            let written = written.inspect_err(|_| drop(staging.remove()))?.concat();
            let shards = written.into_iter().flat_map(|(_, lane)| lane.shards);
            Ok(Self {
                staging,
                shape: StoredTable::of(&map).shape(),
                spec: map.spec,
                shards: shards.collect(),
            })
        })
    }
}

/// Repeats `attempt` after transient failures, and returns its result with a warning for each.
fn repeat<T>(
    progress: OnProgress<'_>,
    mut attempt: impl FnMut(OnProgress<'_>) -> Result<T, SnapshotError>,
) -> Result<(T, Vec<String>), SnapshotError> {
    let mut warnings = Vec::new();
    let mut pauses = SNAPSHOT_PAUSES.into_iter();
    loop {
        let error = match attempt(progress) {
            Ok(taken) => return Ok((taken, warnings)),
            Err(error) => error,
        };
        let is_repeated = !warnings.is_empty();
        let Some(pause) = pauses.next().filter(|_| is_transient(&error, is_repeated)) else {
            if is_repeated {
                return Err(error.during(format!("attempt {} has failed too", warnings.len() + 1)));
            }
            return Err(error);
        };
        warnings.push(warning(&error));
        wait(pause, progress)?;
    }
}

fn follow(pending: PendingSnapshot, progress: OnProgress<'_>) -> Result<Created, SnapshotError> {
    let mut is_cancelled = false;
    while !pending.wait_for(PROGRESS_EVERY) {
        if !is_cancelled && progress(pending.progress()).is_break() {
            pending.cancel();
            is_cancelled = true;
        }
    }
    match pending.wait() {
        Err(error) if is_cancelled && is_transient(&error, true) => Err(SnapshotError::Interrupted),
        outcome => outcome,
    }
}

pub(super) fn wait(pause: Duration, progress: OnProgress<'_>) -> Result<(), SnapshotError> {
    let began = Instant::now();
    while began.elapsed() < pause {
        report(progress, NO_ROWS, SnapshotError::Interrupted)?;
        thread::sleep(PROGRESS_EVERY);
    }
    Ok(())
}

/// Whether `error` is transient, so that a retry may succeed. An unavailable table counts only
/// after the first attempt, so a node that was dead from the start fails the snapshot at once.
pub(super) fn is_transient(error: &SnapshotError, is_repeated: bool) -> bool {
    match (error.root(), error.refusal()) {
        (_, Some(refusal @ Refusal::Snapshot { .. })) => refusal.has_code(Code::SnapshotTransient),
        (SnapshotError::Node { .. }, Some(refusal)) => {
            use Refusal::{GenerationGone, NotServed, WrongEpoch};
            let has_moved = matches!(
                refusal,
                NotServed { .. } | WrongEpoch { .. } | GenerationGone { .. }
            );
            has_moved || refusal.is_transient()
        }
        (SnapshotError::Node { fault, .. }, None) => {
            error.is_node_gone() || matches!(**fault, NodeFault::Deadline(_))
        }
        (SnapshotError::Client(cause), _) => {
            is_repeated
                && matches!(
                    **cause,
                    ClientError::Unavailable(_) | ClientError::Node { .. }
                )
        }
        _ => false,
    }
}

/// Says why a snapshot was taken again, without the failure's outcome and advice.
pub(super) fn warning(error: &SnapshotError) -> String {
    let cause = match error.root() {
        SnapshotError::Node { node, .. } if error.is_node_gone() => {
            format!("node '{node}' was lost")
        }
        other => other.to_string(),
    };
    let bare = cause.strip_suffix(TAKE_AGAIN).unwrap_or(&cause);
    let bare = bare.trim_end_matches([' ', ':']);
    format!("the snapshot was taken again after this failure: {bare}")
}

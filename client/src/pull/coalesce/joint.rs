//! A joint frame: one pull frame that several small pulls share, and how each gets its rows.
//!
//! Each pull costs only an entry for its keys, an entry for its waker, and a copy of its rows at
//! the end. The task that sends the frame watches the deadline once for all. A caller starts its
//! own timer only if its deadline is near or the frame is slow.

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use mneme_host::sync::lock;
use mneme_proto::frame::Status;
use tokio::sync::Notify;
use tokio::time::{Sleep, sleep_until};

use crate::error::NodeFault;
use crate::limits::JOINT_SLOW_AFTER;
use crate::options::Out;
use crate::pull::scatter::Failed;

/// The shared state of a joint frame, from its first caller until its answer.
#[derive(Debug, Default)]
pub(crate) struct JointFrame {
    /// Notified when the frame is to be sent.
    pub(crate) go: Notify,
    participants: Mutex<Participants>,
    answer: OnceLock<Result<JointRows, NodeFault>>,
}

#[derive(Debug, Default)]
struct Participants {
    keys: Vec<u64>,
    callers: Vec<Caller>,
    /// The latest deadline of any caller.
    until: Option<Instant>,
    /// Whether the frame is slow, so that each caller watches its own deadline.
    slow: bool,
}

#[derive(Debug)]
struct Caller {
    /// The end of the caller's keys in `Participants::keys`. They begin where the previous caller's
    /// end.
    end: u32,
    /// `None` if the caller has cancelled its pull.
    waker: Option<Waker>,
}

/// The keys that a joint frame requests.
#[derive(Debug, PartialEq)]
pub(crate) struct JointKeys {
    pub(crate) keys: Vec<u64>,
    /// The positions in `keys` that are still wanted, if some callers have cancelled.
    pub(crate) wanted: Option<Vec<u32>>,
    /// The latest deadline of any caller.
    pub(crate) until: Instant,
}

/// The answer for all keys of a joint frame.
#[derive(Debug)]
pub(crate) struct JointRows {
    pub(crate) rows: Vec<u8>,
    pub(crate) statuses: Vec<Status>,
    /// Positions in the frame's keys that were not served.
    pub(crate) failed: Vec<Failed>,
}

impl JointFrame {
    /// Adds a pull to the frame. The task of `waker` must await the returned future immediately.
    pub(crate) fn join(
        self: &Arc<Self>,
        keys: impl Iterator<Item = u64>,
        until: Instant,
        now: Instant,
        waker: &Waker,
    ) -> JoinedPull {
        let mut participants = lock(&self.participants);
        let first = participants.keys.len();
        participants.keys.extend(keys);
        let end = participants.keys.len();
        let place = participants.callers.len();
        participants.callers.push(Caller {
            end: end as u32,
            waker: Some(waker.clone()),
        });
        participants.until = participants.until.max(Some(until));
        let alarmed = participants.slow || until < now + JOINT_SLOW_AFTER;
        drop(participants);
        JoinedPull {
            frame: self.clone(),
            place,
            keys: first..end,
            until,
            alarm: alarmed.then(|| Box::pin(sleep_until(until.into()))),
            noted: true,
            done: false,
        }
    }

    /// Closes the frame to new pulls and returns its keys, or `None` if all callers have cancelled.
    pub(crate) fn close(&self) -> Option<JointKeys> {
        let mut participants = lock(&self.participants);
        let keys = std::mem::take(&mut participants.keys);
        let mut start = 0;
        let mut wanted = Vec::new();
        if participants
            .callers
            .iter()
            .any(|caller| caller.waker.is_none())
        {
            for caller in &participants.callers {
                let keys = start..caller.end;
                start = caller.end;
                wanted.extend(keys.filter(|_| caller.waker.is_some()));
            }
            if wanted.is_empty() {
                return None;
            }
        }
        Some(JointKeys {
            keys,
            wanted: (!wanted.is_empty()).then_some(wanted),
            until: participants.until?,
        })
    }

    /// Marks the frame as slow, and wakes the callers so that each watches its own deadline.
    pub(crate) fn mark_slow(&self) {
        let mut participants = lock(&self.participants);
        participants.slow = true;
        for waker in participants.callers.iter().filter_map(|c| c.waker.as_ref()) {
            waker.wake_by_ref();
        }
    }

    /// Stores the answer and wakes the callers. Only the first call has an effect.
    pub(crate) fn deliver(&self, answer: Result<JointRows, NodeFault>) {
        if self.answer.set(answer).is_err() {
            return;
        }
        let callers = std::mem::take(&mut lock(&self.participants).callers);
        for waker in callers.into_iter().filter_map(|caller| caller.waker) {
            waker.wake();
        }
    }
}

/// A future for one pull's part of a joint frame. Dropping it before the answer cancels the pull.
pub(crate) struct JoinedPull {
    frame: Arc<JointFrame>,
    place: usize,
    /// The range of this pull's keys in the frame.
    keys: Range<usize>,
    until: Instant,
    alarm: Option<Pin<Box<Sleep>>>,
    /// Whether the frame already has the waker for the next poll.
    noted: bool,
    done: bool,
}

impl Future for JoinedPull {
    type Output = Result<Served, NodeFault>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let joined = &mut *self;
        if !std::mem::take(&mut joined.noted) && joined.frame.answer.get().is_none() {
            joined.note(cx.waker());
        }
        // Check after registering the waker, so that a later answer wakes this task.
        if let Some(answer) = joined.frame.answer.get() {
            joined.done = true;
            let served = answer.as_ref().map(|_| Served {
                frame: joined.frame.clone(),
                keys: joined.keys.clone(),
            });
            return Poll::Ready(served.map_err(Clone::clone));
        }
        match &mut joined.alarm {
            Some(alarm) => alarm
                .as_mut()
                .poll(cx)
                .map(|()| Err(NodeFault::Deadline("the answer to a joint frame"))),
            None => Poll::Pending,
        }
    }
}

impl JoinedPull {
    fn note(&mut self, waker: &Waker) {
        let mut participants = lock(&self.frame.participants);
        let slow = participants.slow;
        if let Some(caller) = participants.callers.get_mut(self.place) {
            match &mut caller.waker {
                Some(known) => known.clone_from(waker),
                None => caller.waker = Some(waker.clone()),
            }
        }
        drop(participants);
        if slow && self.alarm.is_none() {
            self.alarm = Some(Box::pin(sleep_until(self.until.into())));
        }
    }
}

impl Drop for JoinedPull {
    fn drop(&mut self) {
        if !self.done
            && let Some(caller) = lock(&self.frame.participants).callers.get_mut(self.place)
        {
            caller.waker = None;
        }
    }
}

/// One pull's share of an answer.
pub(crate) struct Served {
    frame: Arc<JointFrame>,
    keys: Range<usize>,
}

impl Served {
    /// Copies the pull's rows into `out` at `positions`, one per key. Returns the keys that failed.
    pub(crate) fn take(
        &self,
        positions: impl Iterator<Item = u32> + Clone,
        out: &mut Out<'_>,
    ) -> Vec<Failed> {
        let Some(Ok(answer)) = self.frame.answer.get() else {
            unreachable!("it was made with a good answer");
        };
        let row_bytes = out.row_bytes;
        let rows = &answer.rows[self.keys.start * row_bytes..self.keys.end * row_bytes];
        let statuses = &answer.statuses[self.keys.clone()];
        let served = rows.chunks_exact(row_bytes).zip(statuses);
        for (position, (row, status)) in positions.clone().zip(served) {
            let at = position as usize * row_bytes;
            out.rows[at..at + row_bytes].copy_from_slice(row);
            out.statuses[position as usize] = *status;
        }
        if answer.failed.is_empty() {
            return Vec::new();
        }
        self.failed(&answer.failed, &positions.collect::<Vec<_>>())
    }

    fn failed(&self, of_frame: &[Failed], positions: &[u32]) -> Vec<Failed> {
        let own = |&key: &u32| {
            let key = key as usize;
            let index = self.keys.contains(&key).then(|| key - self.keys.start);
            index.map(|index| positions[index])
        };
        let own = of_frame.iter().map(|failed| Failed {
            positions: failed.positions.iter().filter_map(own).collect(),
            ..failed.clone()
        });
        own.filter(|failed| !failed.positions.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests;

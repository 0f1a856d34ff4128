//! A push: a sequence for every part, frames to the nodes, and the same sequence again where an
//! answer stayed out (I-2).
//!
//! * [`merge`]: what is done to a push before anything is sent.
//! * [`order`]: which pushes must wait for which; [`turn`] has them wait.
//! * [`session`]: numbers the parts, so that each takes effect once.
//! * [`attempt`]: opens sessions, and sends the frames of one try.
//! * [`parts`]: what became of each part, and what the caller is told.
//!
//! A part whose answer never came is reported as in doubt and its sequence voided: it took
//! effect once or not at all, and will not later. It is never sent under a second sequence.

mod attempt;
pub(crate) mod merge;
mod order;
pub(crate) mod parts;
mod session;
mod turn;

use std::sync::Arc;
use std::time::Instant;

use futures::future::join;
use mneme_proto::frame::PushMode;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::table_limits::RowsMax;
use tracing::Instrument;

use crate::error::{ClientError, NodeFault};
use crate::maps::CachedMap;
use crate::options::PushReport;
use crate::retry::Tries;
use crate::router::Router;
use crate::task::OwnTask;
use attempt::attempt;
use merge::Merged;
use parts::{Outcome, PendingPart, Push, report};
use session::PushSessions;
use turn::{Turns, parts_of, submit};

/// Pushes to one table, in their order.
#[derive(Debug)]
pub(crate) struct Pusher {
    map: Arc<CachedMap>,
    sessions: PushSessions,
    /// The order of its pushes.
    turns: Turns,
}

/// Why a push was not made as a whole.
#[derive(Debug)]
pub(crate) enum NotPushed {
    Failed(ClientError),
    /// Nothing was sent: the push alone would give the table so many rows.
    OverLimit(RowsMax, u64),
}

impl<E: Into<ClientError>> From<E> for NotPushed {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Pusher {
    pub(crate) fn new(map: &Arc<CachedMap>) -> Arc<Self> {
        Arc::new(Self {
            map: map.clone(),
            sessions: PushSessions::default(),
            turns: Turns::new(map.router().spec.padding_key),
        })
    }
}

/// Sends a push. It is made, and takes its place in the order of pushes, before anything is waited
/// for. From then on a task drives it, so that no push waits for one whose future is not polled.
///
/// # Errors
/// [`ClientError::Refused`] and [`ClientError::Unavailable`] if nothing was applied;
/// [`ClientError::PartlyRefused`]; [`ClientError::InDoubt`]; [`NotPushed::OverLimit`].
pub(crate) async fn push(pusher: &Arc<Pusher>, push: Push) -> Result<PushReport, NotPushed> {
    let push = Arc::new(push);
    let parts = parts_of(pusher, &push);
    pusher.map.cluster.budget.earn();
    let whole = whole(pusher.clone(), push, parts).in_current_span();
    let task = OwnTask(pusher.map.cluster.endpoint.background().spawn(whole));
    task.ended()
        .await
        .unwrap_or(Err(NotPushed::Failed(ClientError::Interrupted)))
}

async fn whole(
    pusher: Arc<Pusher>,
    push: Arc<Push>,
    parts: Vec<PendingPart>,
) -> Result<PushReport, NotPushed> {
    let mut router = pusher
        .map
        .served(pusher.map.router(), push.deadline)
        .await?;
    if router.state == TableState::Sealed {
        // The map at hand may be old: nothing is refused on its word alone.
        router = pusher.map.refresh(&router, push.deadline).await?;
        check_mutable(&router)?;
    }
    if push.mode != PushMode::Delete && over_limit(&router, &push.merged).is_some() {
        router = pusher.map.refresh(&router, push.deadline).await?;
        if let Some((max, rows)) = over_limit(&router, &push.merged) {
            return Err(NotPushed::OverLimit(max, rows));
        }
    }
    let outcomes = deliver(&pusher, parts, Tries::new(push.deadline), push.deadline).await;
    Ok(report(&pusher.map.router(), &push, outcomes)?)
}

/// Brings parts of one push to their shards: those that may go here, those that must wait for their
/// turn together with others.
async fn deliver(
    pusher: &Arc<Pusher>,
    parts: Vec<PendingPart>,
    tries: Tries,
    deadline: Instant,
) -> Vec<Outcome> {
    let (free, away) = submit(pusher, parts);
    let Some(away) = away else {
        return send_all(pusher, free, tries).await;
    };
    let again = tries.clone();
    let rest = async {
        let (returned, mut outcomes) = away.returned(deadline).await;
        outcomes.extend(deliver_again(pusher, returned, again, deadline).await);
        outcomes
    };
    let (mut outcomes, rest) = join(send_all(pusher, free, tries), rest).await;
    outcomes.extend(rest);
    outcomes
}

/// Goes on with parts that were sent once together with those of other pushes.
async fn deliver_again(
    pusher: &Arc<Pusher>,
    parts: Vec<PendingPart>,
    mut tries: Tries,
    deadline: Instant,
) -> Vec<Outcome> {
    let stuck = |part: &PendingPart| part.problem.as_ref().is_some_and(NodeFault::is_final);
    let (open, mut done): (Vec<PendingPart>, Vec<PendingPart>) = parts
        .into_iter()
        .partition(|part| part.is_open() && !stuck(part));
    let mut outcomes = Vec::new();
    if !open.is_empty() {
        let now = Instant::now();
        tries.begin(now);
        match tries.pause(now, &pusher.map.cluster.budget, rand::random()) {
            Some(pause) => {
                tokio::time::sleep(pause).await;
                outcomes = Box::pin(deliver(pusher, open, tries, deadline)).await;
            }
            None => done.extend(open),
        }
    }
    outcomes.extend(done.into_iter().map(PendingPart::into_outcome));
    outcomes
}

/// Sends parts that nothing is in the way of, and tries again where that may help.
async fn send_all(
    pusher: &Arc<Pusher>,
    mut parts: Vec<PendingPart>,
    mut tries: Tries,
) -> Vec<Outcome> {
    let mut router = pusher.map.router();
    while parts.iter().any(PendingPart::is_open) {
        let by = tries.begin(Instant::now());
        attempt(pusher, &router, &mut parts, by).await;
        let stuck = |part: &PendingPart| part.problem.as_ref().is_some_and(NodeFault::is_final);
        if !parts.iter().any(PendingPart::is_open) || parts.iter().any(stuck) {
            break;
        }
        tries.ended(parts.iter().filter_map(|part| part.problem.as_ref()));
        let Some(pause) = tries.pause(Instant::now(), &pusher.map.cluster.budget, rand::random())
        else {
            break;
        };
        let faults = parts.iter().filter_map(|part| part.problem.as_ref());
        let fresh = pusher.map.after_faults(&router, faults, by).await;
        match fresh.and_then(|fresh| check_mutable(&fresh).map(|()| fresh)) {
            Ok(fresh) => router = fresh,
            Err(refusal) => {
                for part in parts.iter_mut().filter(|part| part.is_open()) {
                    part.problem = Some(NodeFault::Refused(refusal.clone()));
                }
                break;
            }
        }
        tokio::time::sleep(pause).await;
    }
    parts.into_iter().map(PendingPart::into_outcome).collect()
}

/// A push of more keys than the table may have rows: some parts of it would fit, so none is sent.
/// With the limit, and the rows that the push would have.
fn over_limit(router: &Router, merged: &Merged) -> Option<(RowsMax, u64)> {
    let max = router
        .spec
        .rows_max()
        .filter(|_| router.dense().is_none())?;
    let keys = merged.keys.len() as u64 / 8;
    let rows = keys - u64::from(router.spec.padding_key.is_some()).min(keys);
    (rows > max.rows).then_some((max, rows))
}

/// A sealed table takes no push.
fn check_mutable(router: &Router) -> Result<(), Refusal> {
    if router.state != TableState::Sealed {
        return Ok(());
    }
    Err(Refusal::TableState {
        table: router.spec.name.clone(),
        state: router.state.word().into(),
        remedy: "a sealed table never changes; `mneme import --seal` publishes a new version"
            .into(),
    })
}

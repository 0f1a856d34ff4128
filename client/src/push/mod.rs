//! Pushes: every part takes effect once, and parts of one key in the order of their pushes (I-2).
//!
//! Without I/O:
//!
//! * [`merge`]: checks a push, merges repeated keys, and splits it into [`part`]s.
//! * [`dispatcher`]: owns all unfinished parts and decides what is sent and retried. [`order`]
//!   tells it which parts wait for which, and a [`window`] numbers the parts of a session.
//! * [`report`]: the result that the caller gets.
//!
//! With I/O:
//!
//! * [`driver`]: runs a dispatcher. [`transport`] makes each [`request`] of it.
//! * [`pushers`]: the drivers of one client. [`trouble`]: counts and logs pushes.
//!
//! A part whose answer never came is in doubt. Its sequence is voided, which tells whether it was
//! applied. Only a part that is known not to be applied is ever sent under a second sequence.

mod dispatcher;
mod driver;
pub(crate) mod merge;
mod order;
mod part;
mod pushers;
mod report;
mod request;
mod transport;
mod trouble;
mod window;

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use mneme_proto::frame::PushMode;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::string_ids::IdList;
use mneme_proto::table_limits::RowsMax;
use rustc_hash::FxHashMap;
use tracing::Instrument;

use crate::counts::TableCounts;
use crate::error::{ClientError, PushFailure, PushSource};
use crate::maps::CachedMap;
use crate::options::PushReport;
use crate::router::Router;
use crate::task::AbortOnDrop;
use dispatcher::{Context, Dispatcher, PushId};
use driver::Completion;
pub(crate) use driver::Pusher;
pub(crate) use part::Push;
use part::{Finished, Outcome, Part};
pub use pushers::PushOrder;
pub(crate) use pushers::Pushers;
use trouble::Counted;

/// Why a push was not applied as a whole.
#[derive(Debug)]
pub(crate) enum NotPushed {
    Failed(ClientError),
    /// Nothing was sent, because the push alone would give the table this many rows.
    OverLimit(RowsMax, u64),
}

impl<E: Into<ClientError>> From<E> for NotPushed {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Sends a push. The first poll fixes its order among other pushes. It then runs without further
/// polls, and is cancelled if the future is dropped. For a delete with per-key results, `deleted`
/// receives whether each key of the applied parts had a row.
///
/// # Errors
/// [`ClientError::Refused`] and [`ClientError::Unavailable`] if nothing was applied;
/// [`ClientError::PartlyRefused`]; [`ClientError::InDoubt`]; [`NotPushed::OverLimit`].
pub(crate) async fn push(
    pushers: &Arc<Pushers>,
    pusher: &Arc<Pusher>,
    counts: &TableCounts,
    push: Push,
    deadline: Instant,
    deleted: Option<&mut FxHashMap<u64, bool>>,
) -> Result<PushReport, NotPushed> {
    let mut counted = Counted::new(counts, &pusher.map, push.merged.keys.len() / 8, deadline);
    let pushed = run(pushers, pusher, &mut counted, push, deadline, deleted).await;
    match &pushed {
        Ok(_) => counted.end(None),
        Err(NotPushed::Failed(error)) => counted.end(Some(error)),
        Err(NotPushed::OverLimit(max, rows)) => {
            counted.end(Some(&max.refusal(&counts.name, *rows, 0, max.rows).into()));
        }
    }
    pushed
}

async fn run(
    pushers: &Arc<Pushers>,
    pusher: &Arc<Pusher>,
    counted: &mut Counted<'_>,
    push: Push,
    deadline: Instant,
    deleted: Option<&mut FxHashMap<u64, bool>>,
) -> Result<PushReport, NotPushed> {
    let push = Arc::new(push);
    let router = pusher.map.router();
    pusher.map.cluster.budget.earn();
    let peer = pushers.peer(router.table);
    let peer = peer.filter(|peer| peer.has_voids_before(&push, deadline));
    let is_ready = peer.is_none() && is_admitted(&router, &push);
    let (id, completion) =
        pusher.subscribe(push.is_small().then_some(deadline), |dispatcher, cx| {
            let id = dispatcher.submit(push.clone(), cx);
            if is_ready {
                dispatcher.start(id, deadline);
            }
            id
        });
    let mut owner = OnDrop::new(pusher, id, Dispatcher::release);
    if !is_ready {
        let map = pusher.map.clone();
        let push = push.clone();
        let admission = async move {
            admit(&map, &push, deadline).await?;
            Ok::<_, NotPushed>(wait_for_peer(peer, &push, deadline).await)
        };
        start_after(pusher, id, deadline, admission).await?;
    }
    let Finished { outcomes, cause } = finished(completion).await?;
    counted.cause = cause;
    if let Some(deleted) = deleted {
        deleted.extend(report::deleted(&push, &outcomes));
    }
    if let Some(report) = report::success(&outcomes) {
        owner.disarm(); // The dispatcher has forgotten the push.
        return Ok(report);
    }
    let failed = FailedPush {
        owner,
        push: push.clone(),
        pushers: pushers.clone(),
        resuming: tokio::sync::Mutex::new(()),
    };
    Err(report::failure(&pusher.map.router(), &push, outcomes, Arc::new(failed)).into())
}

/// Finishes a push that has failed: learns the outcome of every part in doubt, then sends the parts
/// that were not applied. `table` must be the table of that push.
///
/// # Errors
/// As [`push`], with the outcomes of all parts of the push. [`Refusal::Mode`] if `failure` is not
/// that of a push to this table.
pub(crate) async fn resume(
    failure: &PushFailure,
    table: Option<&Router>,
    deadline: Instant,
) -> Result<PushReport, ClientError> {
    let failed = FailedPush::of(failure, table)?;
    let pusher = &failed.owner.pusher;
    let id = failed.owner.id;
    let resuming = tokio::time::timeout_at(deadline.into(), failed.resuming.lock()).await;
    let _resuming =
        resuming.map_err(|_| Refusal::unavailable("another call is still resuming this push"))?;
    let _running = OnDrop::new(pusher, id, Dispatcher::cancel);
    let (_, resolved) = pusher.subscribe(None, |dispatcher, _| {
        dispatcher.resolve(id, deadline);
        id
    });
    let mut parts = finished(resolved).await?.outcomes;
    if !parts.iter().any(Outcome::is_in_doubt) && !parts.iter().all(Outcome::is_applied) {
        let (_, sent) = pusher.subscribe(None, |dispatcher, cx| {
            dispatcher.resubmit(id, cx);
            id
        });
        let peer = failed.pushers.peer(pusher.map.router().table);
        let push = failed.push.clone();
        let admission =
            async move { Ok::<_, ClientError>(wait_for_peer(peer, &push, deadline).await) };
        start_after(pusher, id, deadline, admission).await?;
        parts = finished(sent).await?.outcomes;
    }
    report::success(&parts)
        .ok_or_else(|| report::failure(&pusher.map.router(), &failed.push, parts, failed.clone()))
}

/// Starts a submitted push if `admission` returns true, and cancels it otherwise. This runs in a
/// spawned task, so that a caller who stops polling cannot block later pushes.
async fn start_after<E: From<ClientError> + Send + 'static>(
    pusher: &Arc<Pusher>,
    id: PushId,
    deadline: Instant,
    admission: impl Future<Output = Result<bool, E>> + Send + 'static,
) -> Result<(), E> {
    let own = pusher.clone();
    let task = async move {
        let admitted = admission.await;
        own.update(|dispatcher, cx| match admitted {
            Ok(true) => dispatcher.start(id, deadline),
            Ok(false) | Err(_) => dispatcher.cancel(id, cx),
        });
        admitted.map(drop)
    };
    let background = pusher.map.cluster.endpoint.background();
    let ended = AbortOnDrop(background.spawn(task.in_current_span())).ended();
    ended.await.unwrap_or(Err(ClientError::Interrupted.into()))
}

async fn finished(completion: Completion) -> Result<Finished, ClientError> {
    completion.await.map_err(|_| ClientError::Interrupted)
}

/// Waits until a paired client (`share_push_order`) has cancelled its abandoned parts on the shards
/// of `push`. Returns false if `deadline` passes first.
async fn wait_for_peer(peer: Option<Arc<Pusher>>, push: &Push, deadline: Instant) -> bool {
    match peer {
        Some(peer) => peer.wait_for_voids(push, deadline).await,
        None => true,
    }
}

/// Whether the table's state and row limit in this map allow the push.
fn is_admitted(router: &Router, push: &Push) -> bool {
    router.state == TableState::Mutable
        && check_restored(router, push).is_ok()
        && over_limit(router, push).is_none()
}

/// Refuses a push to a half-restored table, unless it assigns rows as the restore does.
fn check_restored(router: &Router, push: &Push) -> Result<(), Refusal> {
    match push.mode {
        PushMode::Assign => Ok(()),
        _ => router.check_restored(),
    }
}

/// Checks a push against the table's state and limit. The cached map may be old, so the push is
/// refused only if a fresh map agrees.
async fn admit(map: &CachedMap, push: &Push, deadline: Instant) -> Result<(), NotPushed> {
    let mut router = map.served(map.router(), deadline).await?;
    if !is_admitted(&router, push) {
        router = map.refresh(&router, deadline).await?;
    }
    router.check_pushable()?;
    check_restored(&router, push)?;
    over_limit(&router, push).map_or(Ok(()), Err)
}

/// Returns an error if the push alone has more keys than the table's row limit. Without this check
/// the nodes would apply some of its parts and refuse the rest.
fn over_limit(router: &Router, push: &Push) -> Option<NotPushed> {
    let is_limited = router.dense().is_none() && push.mode != PushMode::Delete;
    let max = is_limited.then(|| router.spec.rows_max())??;
    let keys = push.merged.keys.len() as u64 / 8;
    let rows = keys - u64::from(router.spec.padding_key.is_some()).min(keys);
    (rows > max.rows).then_some(NotPushed::OverLimit(max, rows))
}

type Input = fn(&mut Dispatcher, PushId, &Context<'_>);

/// Notifies the dispatcher when a caller drops a push.
struct OnDrop {
    pusher: Arc<Pusher>,
    id: PushId,
    input: Option<Input>,
}

impl OnDrop {
    fn new(pusher: &Arc<Pusher>, id: PushId, input: Input) -> Self {
        let pusher = pusher.clone();
        let input = Some(input);
        Self { pusher, id, input }
    }

    const fn disarm(&mut self) {
        self.input = None;
    }
}

impl Drop for OnDrop {
    fn drop(&mut self) {
        if let Some(input) = self.input {
            self.pusher.update(|own, cx| input(own, self.id, cx));
        }
    }
}

/// A push that has failed. The dispatcher keeps its outcomes for as long as an error refers to it.
struct FailedPush {
    owner: OnDrop,
    push: Arc<Push>,
    pushers: Arc<Pushers>,
    /// Held by [`resume`], so that concurrent calls run one after the other.
    resuming: tokio::sync::Mutex<()>,
}

impl FailedPush {
    fn of(failure: &PushFailure, table: Option<&Router>) -> Result<Arc<Self>, Refusal> {
        let source = failure.push_source().cloned();
        let failed = source.and_then(|s| (s as Arc<dyn Any + Send + Sync>).downcast::<Self>().ok());
        let is_of_table = |failed: &Arc<Self>| {
            let own = failed.owner.pusher.map.router();
            table.is_none_or(|table| (own.cluster, own.table) == (table.cluster, table.table))
        };
        failed
            .filter(is_of_table)
            .ok_or_else(|| Refusal::mode("resume", "the failure is not from a push to this table"))
    }

    fn part(&self, index: usize) -> Option<Part> {
        (index < self.push.merged.parts.len()).then(|| Part::of(&self.push, index))
    }
}

impl PushSource for FailedPush {
    fn keys(&self, part: usize) -> Vec<u64> {
        let part = self.part(part);
        part.iter().flat_map(Part::key_values).collect()
    }

    fn ids(&self, part: usize) -> Vec<String> {
        let merged = &self.push.merged;
        let ids = merged.parts.get(part).map(|part| merged.ids_of(part));
        IdList(&ids.unwrap_or_default()).map(String::from).collect()
    }
}

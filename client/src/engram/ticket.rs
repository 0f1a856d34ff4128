//! Prefetch tickets: rows that are requested early and collected when the model needs them.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use mneme_host::blocking::Thread;
use mneme_host::pieces::HELPER_NAME;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::{Buffers, Engram, Shape};
use crate::error::{ClientError, NodeFault};
use crate::limits::PREFETCH_THREAD_FROM_BYTES;
use crate::options::PullOptions;
use crate::task::AbortOnDrop;
use crate::{RowBuffer, large};

/// A prefetch in progress. Dropping the ticket cancels the fetch.
#[derive(Debug)]
pub struct Ticket {
    engram: Engram,
    shape: Shape,
    fetch: Fetch,
}

type Fetched = Result<RowBuffer, ClientError>;
type Fetching = BoxFuture<'static, Fetched>;

#[derive(Debug)]
enum Fetch {
    /// The fetch completed without waiting.
    Done(Fetched),
    /// A task waits for the answers.
    Waiting {
        task: AbortOnDrop<Fetched>,
        /// Closes when the task ends.
        ended: Option<oneshot::Receiver<()>>,
    },
}

async fn fetch(engram: Engram, mut buffers: Buffers, mut rows: RowBuffer) -> Fetched {
    let Buffers { ids, statuses, .. } = &mut buffers;
    let options = PullOptions::default();
    let pulled = engram.pull_ids(ids, &mut rows, statuses, &options).await;
    engram.keep(buffers);
    pulled.map(|()| rows)
}

/// Runs a fetch on a new thread, if one can be started. Dropping the result ends it.
fn on_another_thread(fetch: Fetching) -> Fetching {
    let (give, given) = oneshot::channel::<Fetching>();
    let (mut done, fetched) = oneshot::channel();
    let run = async move {
        let fetch = given.await.ok()?;
        let ended = match select(pin!(done.closed()), fetch).await {
            Either::Left(_) => return None,
            Either::Right((ended, _)) => ended,
        };
        done.send(ended).ok()
    };
    let runtime = Handle::current();
    let _ = Thread::spawn(HELPER_NAME, move || _ = runtime.block_on(run));
    let or_lost = |own: Result<_, _>| own.unwrap_or(Err(ClientError::Interrupted));
    match give.send(fetch) {
        Ok(()) => fetched.map(or_lost).boxed(),
        Err(fetch) => fetch,
    }
}

#[mneme_macros::blocking]
impl Ticket {
    /// Polls the fetch once on the caller's thread, so that the requests are written before the
    /// caller continues. A small read from mapped memory even completes here. A task does the rest.
    pub(super) fn begin(engram: Engram, shape: Shape, buffers: Buffers, rows: RowBuffer) -> Self {
        let is_long =
            rows.len() >= PREFETCH_THREAD_FROM_BYTES && engram.table.mapped().was_mapped();
        let mut fetching = fetch(engram.clone(), buffers, rows).boxed();
        if is_long {
            fetching = on_another_thread(fetching);
        }
        let fetch = match fetching.as_mut().now_or_never() {
            Some(fetched) => Fetch::Done(fetched),
            None => {
                let (ends, ended) = oneshot::channel::<()>();
                let task = tokio::spawn(async move {
                    let _ends = ends;
                    fetching.await
                });
                Fetch::Waiting {
                    task: AbortOnDrop(task),
                    ended: Some(ended),
                }
            }
        };
        Self {
            engram,
            shape,
            fetch,
        }
    }

    /// The layout that the rows will have in the buffer.
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.shape
    }

    /// Takes a channel that closes when the fetch ends, for callers that must drive the runtime
    /// until then.
    pub(crate) fn take_ended(&mut self) -> Option<oneshot::Receiver<()>> {
        match &mut self.fetch {
            Fetch::Done(_) => None,
            Fetch::Waiting { ended, .. } => ended.take(),
        }
    }

    /// Waits for the rows and copies them into `out`, which must be [`Shape::bytes`] long. Waits at
    /// most `within`, or with `None` until the client's deadline for pulls.
    ///
    /// # Errors
    /// [`ClientError::Prefetch`] if the rows are late, which also cancels the fetch. Otherwise the
    /// errors of a pull, including an `out` of the wrong length.
    #[blocking(busy_poll)]
    pub async fn wait_into(
        self,
        out: &mut [u8],
        within: Option<Duration>,
    ) -> Result<(), ClientError> {
        if out.len() != self.shape.bytes() {
            let found = format!("{} B", out.len());
            let wanted = format!("{} B", self.shape.bytes());
            return Err(ClientError::shape("the buffer", found, wanted));
        }
        self.wait(within).await.map(|rows| large::copy(&rows, out))
    }

    /// As [`Ticket::wait_into`], but returns the rows without a copy.
    ///
    /// # Errors
    /// As [`Ticket::wait_into`].
    #[blocking(busy_poll)]
    pub async fn wait(self, within: Option<Duration>) -> Result<RowBuffer, ClientError> {
        let late = |why| ClientError::Prefetch {
            table: self.engram.table.name(),
            why,
        };
        let task = match self.fetch {
            Fetch::Done(fetched) => return fetched,
            Fetch::Waiting { task, .. } => task,
        };
        let ended = match within {
            None => task.ended().await,
            Some(within) => tokio::time::timeout(within, task.ended())
                .await
                .map_err(|_| late(NodeFault::Deadline("prefetched rows")))?,
        };
        let why = "the runtime that fetched rows has ended";
        ended.unwrap_or_else(|| Err(late(NodeFault::Lost(why.into()))))
    }
}

//! Prefetch tickets: rows that are requested early and collected when the model needs them.

use std::time::Duration;

use futures::FutureExt;
use tokio::sync::oneshot;

use super::{Buffers, Engram, Shape};
use crate::error::{ClientError, NodeFault};
use crate::options::PullOptions;
use crate::task::AbortOnDrop;

/// A prefetch in progress. Dropping the ticket cancels the fetch.
#[derive(Debug)]
pub struct Ticket {
    engram: Engram,
    shape: Shape,
    fetch: Fetch,
}

type Fetched = (Buffers, Result<(), ClientError>);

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

async fn fetch(engram: Engram, mut buffers: Buffers) -> Fetched {
    let Buffers {
        ids,
        statuses,
        rows,
        ..
    } = &mut buffers;
    let options = PullOptions::default();
    let pulled = engram.table.pull_into(ids, rows, statuses, &options).await;
    (buffers, pulled)
}

#[mneme_macros::blocking]
impl Ticket {
    /// Polls the fetch once on the caller's thread, so that the requests are written before the
    /// caller continues. A read from mapped memory even completes here. A task does the rest.
    pub(super) fn begin(engram: Engram, shape: Shape, buffers: Buffers) -> Self {
        let mut fetching = Box::pin(fetch(engram.clone(), buffers));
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
        let late = |why| ClientError::Prefetch {
            table: self.engram.table.name(),
            why,
        };
        let (buffers, pulled) = match self.fetch {
            Fetch::Done(fetched) => fetched,
            Fetch::Waiting { task, .. } => {
                let ended = match within {
                    None => task.ended().await,
                    Some(within) => tokio::time::timeout(within, task.ended())
                        .await
                        .map_err(|_| late(NodeFault::Deadline("prefetched rows")))?,
                };
                ended.ok_or_else(|| {
                    let why = "the runtime that fetched rows has ended".into();
                    late(NodeFault::Lost(why))
                })?
            }
        };
        if pulled.is_ok() {
            out.copy_from_slice(&buffers.rows);
        }
        self.engram.keep(buffers);
        pulled
    }
}

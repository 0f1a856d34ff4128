//! Lets concurrent callers share one request, as in a group commit.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use tokio::sync::oneshot;

use crate::limits::{BATCH_FLOOD_ITEMS, BATCH_LULL, BATCH_PAUSE_MAX, BATCH_PAUSE_PER_ITEM};

/// A queue of items. One caller at a time sends those that wait, so no task is needed.
#[derive(Debug)]
pub struct Batcher<I, O> {
    waiting: Mutex<VecDeque<(I, oneshot::Sender<O>)>>,
    /// Locked by the caller that sends. Holds the earliest time for the next batch, and the number
    /// of items sent since the queue was last idle.
    sending: tokio::sync::Mutex<Option<(Instant, usize)>>,
    items_max: usize,
}

impl<I: Clone, O> Batcher<I, O> {
    /// A queue whose batches have `items_max` items at most.
    #[must_use]
    pub fn new(items_max: usize) -> Self {
        Self {
            waiting: Mutex::default(),
            sending: tokio::sync::Mutex::default(),
            items_max,
        }
    }

    /// Sends `item` in a batch that begins after this call, and returns its outcome. `send` returns
    /// outcomes for a non-empty prefix of the batch, and the remaining items are sent again. So is
    /// the whole batch if the caller that sends it fails or is cancelled.
    ///
    /// # Errors
    /// The error of `send`, if this caller was the one that sent the batch.
    pub async fn run<E, F>(&self, item: I, send: impl Fn(Vec<I>) -> F) -> Result<O, E>
    where
        F: Future<Output = Result<Vec<O>, E>>,
    {
        loop {
            let (sender, mut outcome) = oneshot::channel();
            lock(&self.waiting).push_back((item.clone(), sender));
            // Callers that were woken together get into one batch.
            tokio::task::yield_now().await;
            loop {
                let mut turn = tokio::select! {
                    biased;
                    outcome = &mut outcome => match outcome {
                        Ok(outcome) => return Ok(outcome),
                        Err(_) => break,
                    },
                    turn = self.sending.lock() => turn,
                };
                turn.take_if(|(due, _)| clock::now() > *due + BATCH_LULL);
                let (due, recent) = turn.unwrap_or((clock::now(), 0));
                if recent > BATCH_FLOOD_ITEMS && clock::now() < due {
                    tokio::time::sleep_until(due.into()).await;
                }
                let (items, senders) = self.next_batch();
                if !items.is_empty() {
                    let pause = BATCH_PAUSE_PER_ITEM * (items.len() as u32 - 1);
                    *turn = Some((
                        clock::now() + pause.min(BATCH_PAUSE_MAX),
                        recent + items.len(),
                    ));
                    for (outcome, sender) in send(items).await?.into_iter().zip(senders) {
                        // That caller may have stopped waiting.
                        let _ = sender.send(outcome);
                    }
                }
            }
        }
    }

    fn next_batch(&self) -> (Vec<I>, Vec<oneshot::Sender<O>>) {
        let mut waiting = lock(&self.waiting);
        let wanted = std::iter::from_fn(|| waiting.pop_front()).filter(|(_, to)| !to.is_closed());
        wanted.take(self.items_max).unzip()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn items_are_sent_again_after_the_failure_of_another_caller_or_a_short_answer() {
        let (batcher, sizes) = (Batcher::new(4), RefCell::new(Vec::new()));
        let send = |mut items: Vec<u32>| {
            sizes.borrow_mut().push(items.len());
            items.truncate(3);
            ready(if items[0] == 0 { Err(()) } else { Ok(items) })
        };
        let outcomes = join_all((0..6).map(|item| batcher.run(item, send))).await;
        assert_eq!(outcomes, [Err(()), Ok(1), Ok(2), Ok(3), Ok(4), Ok(5)]);
        assert_eq!(sizes.take(), [4, 4, 2]);
    }
}

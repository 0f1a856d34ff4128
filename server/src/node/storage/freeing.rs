//! Tracks dropped mutable shards until their memory is free. A request or a checkpoint may own one
//! for a moment longer, and a new shard that needs the memory must wait for that.

use std::sync::{Mutex, Weak};

use mneme_host::sync::lock;
use tokio::time::{Duration, Instant, sleep};

use crate::limits::{FREEING_BYTES_PER_S, FREEING_POLL_INTERVAL, FREEING_WAIT};

/// Each shard's lifetime, and the time until which it is waited for.
#[derive(Debug, Default)]
pub(super) struct Freeing(Mutex<Vec<(Weak<()>, Instant)>>);

fn is_pending((lifetime, until): &(Weak<()>, Instant)) -> bool {
    lifetime.strong_count() > 0 && Instant::now() < *until
}

impl Freeing {
    /// One thread may free all shards, so the time for `bytes` is added to that of earlier shards.
    pub(super) fn add(&self, lifetime: Weak<()>, bytes: u64) {
        let mut shards = lock(&self.0);
        if shards.len() == shards.capacity() {
            shards.retain(is_pending);
        }
        let least = Instant::now() + FREEING_WAIT;
        while shards.pop_if(|shard| !is_pending(shard)).is_some() {}
        let begins = shards.last().map_or(least, |(_, until)| least.max(*until));
        let takes = Duration::from_secs_f64(bytes as f64 / FREEING_BYTES_PER_S);
        shards.push((lifetime, begins + takes));
    }

    /// Waits for the shards that were dropped before this call.
    pub(super) async fn until_freed(&self) {
        let shards = lock(&self.0).clone();
        while shards.iter().any(is_pending) {
            sleep(FREEING_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_wait_ends_with_the_last_owner_or_at_the_limit() {
        let freeing = Freeing::default();
        let [brief, lasting] = [Arc::new(()), Arc::new(())];
        lock(&freeing.0).push((Arc::downgrade(&lasting), Instant::now()));
        freeing.add(Arc::downgrade(&brief), 0);
        assert_eq!(freeing.until_freed().now_or_never(), None);
        drop(brief);
        assert_eq!(freeing.until_freed().now_or_never(), Some(()));
    }

    #[test]
    fn large_shards_get_the_time_to_be_freed_one_after_another() {
        let (freeing, owner) = (Freeing::default(), Arc::new(()));
        let began = Instant::now();
        freeing.add(Arc::downgrade(&owner), 37_000_000_000);
        freeing.add(Arc::downgrade(&owner), 37_000_000_000);
        assert!(lock(&freeing.0)[1].1 >= began + Duration::from_secs(74));
        drop(owner);
        freeing.add(Weak::new(), 0);
        assert!(lock(&freeing.0)[0].1 <= Instant::now() + FREEING_WAIT);
    }
}

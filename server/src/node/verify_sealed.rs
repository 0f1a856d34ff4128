//! Verifying sealed shards that were taken over from a pool's folder: they are served at once and
//! verified afterwards.
//!
//! A shard that fails verification is taken out of use, counted, and reloaded from its file in the
//! data directory. If the file is damaged too, the shard is reported to the catalogue as lost.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_proto::refusal::Refusal;

use super::local_copies::LocalCopies;
use super::storage::UnverifiedShard;
use crate::limits::RETRY_PAUSE;
use crate::sharing::Dropped;

/// Verifies the adopted shards one at a time, after the node has loaded all its tables.
pub(super) async fn verify_adopted(local_copies: Arc<LocalCopies>) {
    let unverified = &local_copies.storage.unverified;
    unverified.begun().await;
    loop {
        let kept = unverified.next().await;
        if let Some(sealed) = kept.sealed.upgrade()
            && !block_in_place(|| sealed.verify())
        {
            replace_damaged(&local_copies, kept, sealed).await;
        }
    }
}

/// Takes a damaged shard out of use and loads it again.
pub(super) async fn replace_damaged(
    local_copies: &LocalCopies,
    kept: UnverifiedShard,
    sealed: Arc<SealedShard>,
) {
    let UnverifiedShard {
        table,
        generation,
        shard,
        file,
        ..
    } = kept;
    sealed.condemn();
    let region = sealed.header().region;
    tracing::error!(
        %table, %generation, %shard, %region,
        "a kept region is damaged and no longer served: its rows are loaded again"
    );
    let mut held = local_copies.held.lock(table).await;
    let set = held.versions.sealed.get_mut(&generation);
    let served = set.and_then(|set| {
        let same = set.get(&shard).is_some_and(|s| Arc::ptr_eq(s, &sealed));
        same.then(|| set.remove(&shard)).flatten()
    });
    let Some(served) = served else {
        // The shard was dropped meanwhile.
        return;
    };
    let files = held.versions.files.entry(generation).or_default();
    files.insert(shard, file);
    // Release the damaged shard first: there may not be enough memory for both copies.
    local_copies.republish(table, &held);
    drop((sealed, held));
    let sharing = &local_copies.storage.sharing;
    sharing.retire(table, Dropped::Sealed(served));
    sharing.until_drained().await;
    while let Err(refusal) = local_copies.refresh(table).await {
        if matches!(refusal, Refusal::UnknownTable { .. }) {
            return;
        }
        tracing::warn!(%table, %refusal, "a damaged shard could not be loaded again yet");
        tokio::time::sleep(RETRY_PAUSE[1]).await;
    }
}

//! Verifying sealed shards that were taken over from a pool's folder: they are served at once and
//! verified afterwards.
//!
//! A shard that fails verification is taken out of use, counted, and reloaded from its file in the
//! data directory. If the file is damaged too, the shard is reported to the catalogue as lost.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_proto::refusal::Refusal;

use super::holdings::Holdings;
use super::storage::UnverifiedShard;
use crate::limits::RETRY_PAUSE;
use crate::sharing::Dropped;
use crate::tables::Table;

/// Verifies the adopted shards one at a time, after the node has loaded all its tables.
pub(super) async fn verify_adopted(holdings: Arc<Holdings>) {
    let unverified = &holdings.storage.unverified;
    unverified.begun().await;
    loop {
        let kept = unverified.next().await;
        if let Some(sealed) = kept.sealed.upgrade()
            && !block_in_place(|| sealed.verify())
        {
            replace_damaged(&holdings, kept, sealed).await;
        }
    }
}

/// Takes a damaged shard out of use and loads it again.
pub(super) async fn replace_damaged(
    holdings: &Holdings,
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
    let cell = holdings.table_cell(table);
    let mut held = cell.lock().await;
    let set = held.sealed.get_mut(&generation);
    let served = set.and_then(|set| {
        let same = set.get(&shard).is_some_and(|s| Arc::ptr_eq(s, &sealed));
        same.then(|| set.remove(&shard)).flatten()
    });
    let Some(served) = served else {
        // The shard was dropped meanwhile.
        return;
    };
    let files = held.files.entry(generation).or_default();
    files.insert(shard, file);
    // Release the damaged shard first: there may not be enough memory for both copies.
    if let Some(known) = holdings.engine.tables.get(table) {
        let mut without = Table::clone(&known);
        if let Some(set) = held.sealed.get(&generation) {
            without.sealed.insert(generation, Arc::new(set.clone()));
        }
        holdings.engine.tables.put(Arc::new(without));
    }
    drop((sealed, held));
    holdings
        .storage
        .sharing
        .retire(table, Dropped::Sealed(served));
    holdings.storage.sharing.until_drained().await;
    while let Err(refusal) = holdings.refresh(table).await {
        if matches!(refusal, Refusal::UnknownTable { .. }) {
            return;
        }
        tracing::warn!(%table, %refusal, "a damaged shard could not be loaded again yet");
        tokio::time::sleep(RETRY_PAUSE[1]).await;
    }
}

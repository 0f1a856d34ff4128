//! The task that drives the moves of one table's primaries, and has the catalogue complete them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mneme_host::clock;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};
use mneme_proto::moves::FinishedMove;
use tokio::time::sleep;

use super::Shared;
use crate::clock::now_ms;
use crate::limits::{MOVE_LOOK_INTERVAL, RETRY_PAUSE};
use crate::node::catalogue::CopyProgress;

/// Runs until it is aborted, when the table has no move on this node.
pub(super) async fn run(shared: Arc<Shared>, table: TableId) {
    let mut progress = BTreeMap::new();
    let mut told = BTreeMap::<_, (Epoch, Instant)>::new();
    loop {
        sleep(MOVE_LOOK_INTERVAL).await;
        // Until this node's lease begins, clients may still read its previous process's memory. No
        // shard may be handed to a new primary before then (I-3).
        if !shared.engine.moment().lease_live {
            continue;
        }
        let mut ended = advance(&shared, table, &mut progress);
        // Skip moves that were just reported: the map that ends them is on its way.
        ended.retain(|end| {
            let last = told
                .get(&end.shard)
                .filter(|(epoch, _)| *epoch == end.epoch);
            last.is_none_or(|(_, at)| clock::since(*at) >= RETRY_PAUSE[1])
        });
        if ended.is_empty() {
            continue;
        }
        let now = clock::now();
        let sent = Vec::from_iter(ended.iter().map(|end| (end.shard, (end.epoch, now))));
        match shared.catalogue.finish_moves(table, ended).await {
            Ok(()) => told.extend(sent),
            Err(refusal) => {
                tracing::debug!(%table, %refusal, "moves have not ended yet");
                sleep(RETRY_PAUSE[0]).await;
            }
        }
    }
}

/// Advances all moves of the table's primaries. Returns those that can end.
fn advance(
    shared: &Shared,
    id: TableId,
    progress: &mut BTreeMap<ShardIndex, CopyProgress>,
) -> Vec<FinishedMove> {
    let mut before = std::mem::take(progress);
    let mut ended = Vec::new();
    let Some(table) = shared.engine.tables.get(id) else {
        return ended;
    };
    let is_moving = |index: &ShardIndex| table.places[index.0 as usize].moving.is_some();
    for (index, shard) in table.primaries().filter(|(index, _)| is_moving(index)) {
        let was_serving = shard.is_serving();
        let local = &table.places[index.0 as usize];
        let (end, epoch, copied, why_whole) = shard.change(|core| {
            if local.is_move_optional && (core.is_captured() || core.is_scanned(now_ms())) {
                core.give_up("a scan or a snapshot is reading the shard".into());
            }
            let end = core.advance_move(now_ms());
            (end, core.epoch(), core.rows_copied(), core.take_why_whole())
        });
        if let (Some(why), Some(peer)) = (why_whole, local.joining_peer()) {
            let name = table.spec.full_name();
            let node = &peer.name;
            tracing::info!("shard {index} of '{name}' on node '{node}' cannot catch up: {why}");
        }
        if !shard.is_serving() && (was_serving || end.is_some()) {
            // RDMA READs ignore region headers, so deregister before the successor serves.
            let region = shard.core().rows().header().region;
            shared.sharing.rdma().deregister(id, region);
            shard.wake_senders();
        }
        let activity = &shared.catalogue.activity;
        let begin = || activity.copying(table.rules.shard_id(index.0));
        let shown = before.remove(&index).unwrap_or_else(begin);
        shown.set(copied, shard.reader.rows());
        progress.insert(index, shown);
        let shard = index;
        ended.extend(end.map(|end| FinishedMove { shard, epoch, end }));
    }
    ended
}

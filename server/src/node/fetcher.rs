//! Fetches files of sealed shards from other copies, for a new copy or for a scrub. `offers` has
//! the other side.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_host::blocking::block_in_place;
use mneme_host::{clock, disk};
use mneme_net::private;
use mneme_proto::codec;
use mneme_proto::ids::{Epoch, ShardId};
use mneme_proto::refusal::Refusal;
use tokio::time::sleep_until;

use super::catalogue::{CatalogueConnection, peer};
use super::error::internal;
use super::sealed_files::{FileList, FileRequest, MISSING_BYTES, Part, ShardFile, Temporary};
use super::storage::Storage;
use crate::engine::Engine;
use crate::limits::RETRY_PAUSE;
use crate::log::LogError;
use crate::senders::Links;
use crate::tables::Peer;

/// Another node's copy of a shard, from which files are fetched.
#[derive(Clone, Copy)]
pub(crate) struct RemoteCopy<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) id: ShardId,
    pub(crate) epoch: Epoch,
}

const NO_OTHER_COPY: &str = "no other copy has it";

/// Downloads files within the node's limits of bandwidth and disk space.
pub(crate) struct Fetcher {
    pub(super) catalogue: Arc<CatalogueConnection>,
    pub(super) engine: Arc<Engine>,
    pub(super) storage: Arc<Storage>,
    pub(super) links: Arc<Links>,
}

impl Fetcher {
    /// Fetches one part of a shard from the first other copy whose file passes `check`.
    ///
    /// # Errors
    /// Why no copy has given it.
    pub(crate) async fn fetch_part(
        &self,
        id: ShardId,
        part: Part,
        temporary: &Temporary,
        progress: &(dyn Fn(u64) + Sync),
        check: &(dyn Fn(ShardFile) -> Result<(), LogError> + Sync),
    ) -> Result<ShardFile, String> {
        let (sources, epoch) = self.other_copies(id).await?;
        let mut failure = NO_OTHER_COPY.to_owned();
        for peer in &sources {
            let source = RemoteCopy { peer, id, epoch };
            let fetched = async {
                let list = self.list_of(source).await?;
                let mut files = list.files.into_iter();
                let Some((file, bytes)) = files.find(|(file, _)| file.part() == part) else {
                    return Ok(None);
                };
                self.storage.check_room(bytes)?;
                self.download(source, file, bytes, temporary, progress)
                    .await?;
                let is_intact = block_in_place(|| check(file)).is_ok();
                Ok::<_, Refusal>(is_intact.then_some(file))
            };
            match fetched.await {
                Ok(Some(file)) => return Ok(file),
                Ok(None) => {}
                Err(refusal) => failure = refusal.to_string(),
            }
        }
        Err(failure)
    }

    /// Fetches a file's bytes from `offset` on from each other replica in order, until `accept`
    /// accepts them.
    ///
    /// # Errors
    /// Why no copy has given them.
    pub(crate) async fn fetch_piece(
        &self,
        id: ShardId,
        file: ShardFile,
        offset: u64,
        accept: &(dyn Fn(&[u8]) -> io::Result<bool> + Sync),
    ) -> Result<(), String> {
        let (sources, epoch) = self.other_copies(id).await?;
        let mut failure = NO_OTHER_COPY.to_owned();
        for peer in &sources {
            let source = RemoteCopy { peer, id, epoch };
            let answer = self.ask_source(source, Some((file, offset))).await;
            // Pulls wait for these bytes, so ignore the pause that the answer's prefix asks for.
            match answer.map(|answer| accept(answer.get(size_of::<u64>()..).unwrap_or_default())) {
                Ok(Ok(true)) => return Ok(()),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return Err(format!("the file cannot be written: {error}")),
                Err(refusal) => failure = refusal.to_string(),
            }
        }
        Err(failure)
    }

    /// The other live copies of a shard, and the shard's epoch.
    async fn other_copies(&self, id: ShardId) -> Result<(Vec<Peer>, Epoch), String> {
        let map = self.catalogue.map_of(id.table).await;
        let map = map.map_err(|e| e.to_string())?;
        let entry = &map.shards[id.shard.0 as usize];
        let nodes = map
            .live_copies(entry)
            .map(|copy| &map.nodes[copy.node as usize]);
        let others = nodes.filter(|node| node.node != self.catalogue.registration.node);
        Ok((others.map(|node| peer(node, false)).collect(), entry.epoch))
    }

    /// Asks for a file's bytes from an offset on or, without `read`, for the list of files.
    async fn ask_source(
        &self,
        source: RemoteCopy<'_>,
        read: Option<(ShardFile, u64)>,
    ) -> Result<Bytes, Refusal> {
        let RemoteCopy { peer, id, epoch } = source;
        let ShardId { table, shard } = id;
        let request = codec::encode_bytes(&FileRequest { shard, epoch, read });
        let answer = self.links.ask_for_file(table, peer, request);
        answer
            .await
            .map_err(|why| Refusal::unavailable(format!("node '{}': {why}", peer.name)))
    }

    /// Asks which files a copy has.
    pub(crate) async fn list_of(&self, source: RemoteCopy<'_>) -> Result<FileList, Refusal> {
        codec::decode(&self.ask_source(source, None).await?).map_err(internal)
    }

    /// Copies a file as far as its source can read it. The caller checks the result. `progress` is
    /// told how many bytes have arrived.
    pub(crate) async fn download(
        &self,
        source: RemoteCopy<'_>,
        file: ShardFile,
        bytes: u64,
        Temporary(path): &Temporary,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), Refusal> {
        let failed = |error| internal(format!("{}: {error}", path.display()));
        let mut written = block_in_place(|| private::create(path)).map_err(failed)?;
        let mut offset = 0;
        while offset < bytes && bytes != MISSING_BYTES {
            // The bandwidth limit delays only later pieces.
            let turn = match offset {
                0 => self.engine.pacer.turn().await,
                _ => None,
            };
            let asked = clock::now();
            let answer = self.ask_source(source, Some((file, offset))).await?;
            let piece = answer.split_first_chunk();
            let Some((pause_us, piece)) = piece.filter(|(_, piece)| !piece.is_empty()) else {
                break;
            };
            block_in_place(|| written.write_all(piece)).map_err(failed)?;
            drop(turn);
            offset += piece.len() as u64;
            progress(offset);
            let own = self.engine.pacer.receive(piece.len(), asked);
            let pause = own.max(Duration::from_micros(u64::from_le_bytes(*pause_us)));
            sleep_until((asked + pause.min(RETRY_PAUSE[1])).into()).await;
        }
        block_in_place(|| disk::sync_all(&written)).map_err(failed)
    }
}

//! Regions handed to clients that read in place: the same rows as a pull's, refused for the same
//! reasons, with the files or the entries of a device that hold them.

use std::os::fd::OwnedFd;

use mneme_memory::region::Region;
use mneme_proto::control::{AttachedShard, NodeResponse};
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::refusal::Refusal;

use super::Sharing;
use crate::clock::Lease;
use crate::sharing::client_leases::SessionNumber;
use crate::tables::{Source, Table};

/// The session that attaches.
#[derive(Debug, Clone, Copy)]
pub enum Reader {
    /// Of the local socket: it is sent files.
    Local(SessionNumber),
    /// Of another host, which has a pool's device itself.
    Pool(SessionNumber),
}

impl Sharing {
    /// Attaches shards of a table for a client that may read it; mutable ones under the node's
    /// `lease`. The files are those of the answer's shards that have one, in the same order.
    ///
    /// # Errors
    /// As a pull of these shards; [`Refusal::Limit`]. What was attached before the refusal counts
    /// as attached, and drains like the rest.
    pub fn attach(
        &self,
        lease: &Lease,
        reader: Reader,
        table: &Table,
        generation: TableGeneration,
        shards: &[ShardIndex],
    ) -> Result<(NodeResponse, Vec<OwnedFd>), Refusal> {
        if shards.len() > LOCAL_FILES_MAX {
            return Err(Refusal::Limit {
                what: "shards attached by one request".into(),
                asked: shards.len() as u64,
                used: 0,
                limit: LOCAL_FILES_MAX as u64,
            });
        }
        let (Reader::Local(session) | Reader::Pool(session)) = reader;
        let is_local = matches!(reader, Reader::Local(_));
        // Asked first: what drains meanwhile makes the answer an old one.
        let drained = self.drained();
        let (mut attached, mut files) = (Vec::new(), Vec::new());
        for shard in shards {
            let place = table.places.get(shard.0 as usize);
            let epoch = place.map_or(Epoch(0), |place| place.epoch);
            let source = table.source(generation, shard.0, epoch)?;
            let (region, memory) = match source {
                Source::Mutable(mutable) => {
                    lease.moment().check_lease()?;
                    let core = mutable.core();
                    (
                        self.pools.describe_mutable(core.rows()),
                        core.rows().region().cloned(),
                    )
                }
                Source::Sealed(sealed) => {
                    (self.pools.describe_sealed(sealed), sealed.region().cloned())
                }
            };
            let is_sealed = matches!(source, Source::Sealed(_));
            let memory = memory.filter(|memory| {
                let coherence = memory.pool().spec().coherence();
                memory.is_shared() && (is_local || coherence.reaches_hosts(is_sealed))
            });
            let file = memory
                .as_deref()
                .filter(|_| is_local)
                .map(file_of)
                .transpose()?;
            if memory.is_some() {
                let header = || match source {
                    Source::Mutable(mutable) => mutable.reader.header(),
                    Source::Sealed(sealed) => sealed.header(),
                };
                self.attach_region(session, table.id, *shard, header)?;
            }
            attached.push(AttachedShard {
                shard: *shard,
                epoch,
                region,
                has_file: file.is_some(),
                entry: memory.and_then(|memory| memory.entry()),
            });
            files.extend(file);
        }
        let shards = attached;
        Ok((NodeResponse::Attached { drained, shards }, files))
    }
}

fn file_of(region: &Region) -> Result<OwnedFd, Refusal> {
    region.share().map_err(|error| Refusal::Internal {
        why: format!("a region cannot be shared: {error}"),
    })
}

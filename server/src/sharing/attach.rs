//! Regions handed to clients on this host: the same rows as a pull's, refused for the same
//! reasons, with the files that hold them.

use std::os::fd::OwnedFd;

use mneme_memory::region::Region;
use mneme_proto::control::{AttachedShard, NodeResponse};
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::refusal::Refusal;

use super::Sharing;
use crate::clock::Lease;
use crate::sharing::tickets::LocalPeer;
use crate::tables::{Source, Table};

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
        peer: &LocalPeer,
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
            let memory = memory.filter(|memory| memory.is_shared());
            let file = memory.as_deref().map(file_of).transpose()?;
            if memory.is_some() {
                let header = || match source {
                    Source::Mutable(mutable) => mutable.reader.header(),
                    Source::Sealed(sealed) => sealed.header(),
                };
                self.attach_region(peer, table.id, *shard, header)?;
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

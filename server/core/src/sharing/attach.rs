//! Attaches regions for clients that read in place. The same checks apply as for a pull. The answer
//! carries the regions' file descriptors or their entries on a device.

use std::os::fd::OwnedFd;

use mneme_memory::region::Region;
use mneme_proto::control::{AttachedShard, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::refusal::Refusal;

use super::SharedRegions;
use crate::clock::Lease;
use crate::limits::check_limit;
use crate::sharing::client_leases::SessionNumber;
use crate::tables::{Source, Table};

/// The session that attaches regions.
#[derive(Debug, Clone, Copy)]
pub enum Reader {
    /// A session on the local socket. It receives file descriptors.
    Local(SessionNumber),
    /// A session of another host, which opens the pool's device itself.
    Pool(SessionNumber),
}

impl SharedRegions {
    /// Attaches shards of a table for a client whose read access has been checked. Mutable shards
    /// require the node's `lease`. Returns the answer, and a file descriptor for each of its shards
    /// that has one, in the same order.
    ///
    /// # Errors
    /// The refusals of a pull of these shards, or [`Refusal::Limit`]. Shards attached before a
    /// refusal stay attached, and are drained like any others.
    pub fn attach(
        &self,
        lease: &Lease,
        reader: Reader,
        table: &Table,
        generation: TableGeneration,
        shards: &[ShardIndex],
    ) -> Result<(NodeResponse, Vec<OwnedFd>), Refusal> {
        table.check_restored()?;
        let what = "shards attached by one request";
        check_limit(what, shards.len() as u64, 0, LOCAL_FILES_MAX as u64)?;
        let (Reader::Local(session) | Reader::Pool(session)) = reader;
        let is_local = matches!(reader, Reader::Local(_));
        // Read this first, so that the client can detect a drain that starts during the attach.
        let drained = self.drained();
        let mut attached = Vec::new();
        let mut files = Vec::new();
        for shard in shards {
            let epoch = table.epoch_of(*shard);
            let moment = lease.moment();
            let source = table.source(generation, shard.0, epoch)?;
            let (region, memory) = match source {
                Source::Mutable(mutable) => {
                    moment.check_lease()?;
                    let core = mutable.core();
                    let rows = core.rows();
                    (self.pools.describe_mutable(rows), rows.region().cloned())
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
            let passed = memory.as_deref().filter(|_| is_local);
            let file = passed.map(file_of).transpose()?;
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

pub(super) fn file_of(region: &Region) -> Result<OwnedFd, Refusal> {
    region
        .share()
        .map_err(|error| Refusal::internal(format!("a region cannot be shared: {error}")))
}

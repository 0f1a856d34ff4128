//! Opening a sealed file whose rows stay on disk.

use std::path::Path;
use std::sync::Arc;

use super::disk::{DiskRows, SharedDisk};
use super::file::{LoadAs, SealedFileError, SealedInfo};
use super::{SealedBuilder, SealedShard};
use crate::pool::Pool;

impl SealedShard {
    /// Opens a file that [`SealedShard::save`] wrote, and leaves its rows there. `pool` is charged
    /// for the index and the string ids.
    ///
    /// No row is read, unless the checksum file is missing or unusable. That is then made from the
    /// sealed file, all of which is checked.
    ///
    /// # Errors
    /// As [`SealedShard::load`].
    pub fn open_on_disk(
        path: &Path,
        pool: &Arc<Pool>,
        load: &LoadAs,
        shared: &Arc<SharedDisk>,
    ) -> Result<Self, SealedFileError> {
        let (info, file) = SealedInfo::open(path, load)?;
        let ids = info.read_ids(&file, path, pool)?;
        let rows = DiskRows::open(path, &info.spec, &info.digests, pool, shared)?;
        let mut builder = SealedBuilder::without_slab(pool, &info.spec)?;
        *builder.ids_mut() = ids;
        Ok(builder.finish_with(rows))
    }

    /// Switches a shard on disk to the file now at `path`, such as the replacement of a damaged
    /// file. Does nothing unless that file's digests equal the shard's.
    pub fn reopen(&self, path: &Path) {
        let header = self.header();
        let found = SealedInfo::open(path, &LoadAs::to_check(header.cluster, header.shard));
        if found.is_ok_and(|(info, _)| info.digests == *self.digests())
            && let Some(disk) = self.disk()
        {
            disk.reopen(path);
        }
    }
}

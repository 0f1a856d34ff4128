//! Files with correct checksums but impossible counts and sizes (I-12).

use mneme_proto::snapshot::{StoredFile, StoredShard};

use super::*;
use crate::chunk::ChunkWriter;
use crate::index::Layer;

#[test]
fn impossible_counts_are_refused_before_rows_are_read() {
    let folder = TempDir::new().unwrap();
    let store = Store::directory(folder.path());
    let manifest = write(&store, 1, None, &rows(0..40, 0)).unwrap();
    let decoded = |change: fn(&mut StoredShard)| {
        let mut changed = manifest.clone();
        change(&mut changed.tables[0].shards[0]);
        Manifest::decode("m", &changed.encode().unwrap()).is_ok()
    };
    assert!(decoded(|_| ()));
    assert!(!decoded(|shard| shard.rows = u64::MAX));
    assert!(!decoded(|shard| shard.id_bytes = u64::MAX));

    let shard = &manifest.tables[0].shards[0];
    let is_read = |lane, change: fn(&mut Vec<Layer>)| {
        let mut index = Index::read(&store, shard).unwrap();
        change(&mut index.layers);
        let file = FileId { lane, ..shard.file };
        let rows = index.rows();
        let mut to = ChunkWriter::create(&store, &StoredFile::Index(file), 0).unwrap();
        let index = index.write(&mut to).unwrap();
        to.finish().unwrap();
        Index::read(
            &store,
            &StoredShard {
                rows,
                file,
                index,
                ..shard.clone()
            },
        )
        .is_ok()
    };
    assert!(is_read(1, |_| ()));
    assert!(!is_read(2, |layers| layers[0].chunks[0].rows = u32::MAX));
    assert!(!is_read(3, |layers| layers[0]
        .chunks
        .extend_from_within(..)));
    assert!(!is_read(4, |layers| layers.extend_from_within(..)));
}

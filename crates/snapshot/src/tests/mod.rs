//! Snapshots in a directory, compared with a plain map of rows.

mod claims;
mod faults;

use std::collections::BTreeMap;
use std::path::Path;

use mneme_proto::ids::{LogIndex, ShardIndex};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::schema::{Dtype, KeyType, Optimizer, RowSchema, TableKind, TableSpec};
use mneme_proto::snapshot::{
    FileId, Piece, PieceKind, PlaceRequest, PlaceResponse, Removed, RowBatch, SnapshotId,
    SnapshotInfo, SnapshotState,
};
use mneme_proto::string_ids::string_key;
use tempfile::TempDir;

use crate::{Error, Index, LaneWriter, Manifest, Store, StoredTable, group_of, read_rows};

/// The record of each string id: a row of one f32, and its accumulator.
type Model = BTreeMap<String, [u8; 8]>;

const SHARDS: u32 = 2;

fn spec() -> TableSpec {
    TableSpec {
        tenant: "default".into(),
        shards: SHARDS,
        key_type: KeyType::String,
        // serde_json reads this number back with a different last bit.
        optimizer: Optimizer::adagrad(0.212_915_890_726_713_46),
        ..TableSpec::new("t", TableKind::Hashed, RowSchema::single(Dtype::F32, 1))
    }
}

fn table() -> StoredTable {
    StoredTable::of(&TableMap {
        cluster: 1.into(),
        table: 2.into(),
        revision: 3.into(),
        spec: spec(),
        state: TableState::Mutable,
        generation: 0.into(),
        previous: 0.into(),
        nodes: Vec::new(),
        shards: Vec::new(),
        grants: Vec::new(),
        loads: Vec::new(),
        allocated: 0.into(),
        options: Default::default(),
        moves: Default::default(),
    })
}

/// Rows for the ids `ids`, whose bytes depend on `version`.
fn rows(ids: std::ops::Range<u64>, version: u64) -> Model {
    let row = |id: u64| (format!("id{id}"), (id << 32 | version).to_le_bytes());
    ids.map(row).collect()
}

fn pieces(model: &Model) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for shard in (0..SHARDS).map(ShardIndex) {
        let is_own = |(id, _): &(&String, _)| shard_of_key(string_key(id), SHARDS) == shard.0;
        let own = Vec::from_iter(model.iter().filter(is_own));
        for some in own.chunks(8) {
            let mut rows = RowBatch::default();
            let kind = PieceKind::Walked;
            for (id, record) in some {
                rows.push(string_key(id), *record, &[], Some(id));
            }
            pieces.push(Piece { shard, rows, kind });
        }
        let rows = own.len() as u64;
        let log_index = LogIndex(7);
        pieces.push(Piece {
            shard,
            rows: RowBatch::default(),
            kind: PieceKind::End {
                rows,
                log_index,
                clock: Default::default(),
            },
        });
    }
    pieces
}

/// Begins the snapshot `s<number>` and writes its files. Returns the manifest to commit.
fn write(store: &Store, number: u64, since: Option<u64>, model: &Model) -> Result<Manifest, Error> {
    let id = SnapshotId(number);
    let name = format!("s{number}");
    let since = since.map(|number| format!("s{number}"));
    let base = since.as_ref().map(|name| Manifest::read(store, name));
    let base = base.transpose()?.flatten();
    let begin = PlaceRequest::Begin {
        id,
        name: name.clone(),
        base: since.clone(),
    };
    store.execute("ann", begin)?;
    let bases = base.map_or(Vec::new(), |mut base| base.tables.remove(0).shards);
    let mut table = table();
    let file = FileId {
        snapshot: id,
        lane: 0,
    };
    let mut writer = LaneWriter::new(store, file, (table.shape(), model.len() as u64), bases)?;
    pieces(model)
        .iter()
        .try_for_each(|piece| writer.add(piece))?;
    let written = writer.finish()?;
    table.shards = written.shards;
    Ok(Manifest {
        all: None,
        chain: None,
        name,
        id,
        created_ms: number,
        since,
        needs: written.needs.into_iter().collect(),
        written_bytes: written.bytes,
        tables: vec![table],
    })
}

/// Begins a snapshot without a base.
fn begin(store: &Store, id: SnapshotId, name: &str) -> Result<PlaceResponse, Error> {
    let name = name.to_owned();
    let base = None;
    store.execute("ann", PlaceRequest::Begin { id, name, base })
}

fn commit(store: &Store, manifest: &Manifest) -> Result<(), Error> {
    let manifest = manifest.encode()?;
    store
        .execute("ann", PlaceRequest::Commit { manifest })
        .map(drop)
}

/// Takes a snapshot, and returns the number of rows that it wrote.
fn take(store: &Store, number: u64, since: Option<u64>, model: &Model) -> Result<u64, Error> {
    let manifest = write(store, number, since, model)?;
    commit(store, &manifest)?;
    Ok(manifest.tables[0]
        .shards
        .iter()
        .map(|s| s.written_rows)
        .sum())
}

/// Verifies a snapshot, and returns its rows.
fn read(store: &Store, number: u64) -> Result<Model, Error> {
    let name = format!("s{number}");
    let manifest = Manifest::read(store, &name)?.ok_or_else(|| Store::unknown("here", &name))?;
    let table = &manifest.tables[0];
    let mut model = Model::new();
    assert_eq!(table.spec, spec());
    for shard in &table.shards {
        let index = Index::read(store, shard)?;
        let shape = table.shape();
        read_rows(store, &index, shape, 0..index.chunks(), |rows| {
            for row in rows {
                let earlier = model.insert(row.id.unwrap().into(), row.record.try_into().unwrap());
                assert_eq!(earlier, None, "a key is in one chunk only");
            }
            Ok(())
        })?;
        let shard = shard.clone();
        store.execute("ann", PlaceRequest::Verify { shard, shape })?;
    }
    Ok(model)
}

fn list(store: &Store) -> Vec<SnapshotInfo> {
    match store.execute("ann", PlaceRequest::List).unwrap() {
        PlaceResponse::List(all) => all,
        other => panic!("{other:?}"),
    }
}

fn remove(store: &Store, request: PlaceRequest) -> Result<Removed, Error> {
    match store.execute("ann", request)? {
        PlaceResponse::Removed(removed) => Ok(removed),
        other => panic!("{other:?}"),
    }
}

fn delete(store: &Store, number: u64) -> Result<Removed, Error> {
    let names = vec![format!("s{number}")];
    remove(store, PlaceRequest::Delete { names })
}

fn prune(store: &Store, keep: u32) -> Result<Removed, Error> {
    let dry_run = false;
    remove(store, PlaceRequest::Prune { keep, dry_run })
}

fn data_files(store: &Store) -> usize {
    store.list("data").unwrap().len()
}

fn place() -> (TempDir, Store) {
    let folder = TempDir::new().unwrap();
    let store = Store::directory(folder.path());
    (folder, store)
}

/// The second snapshot: five rows are changed, five deleted and five new.
fn changed() -> Model {
    let mut model = rows(5..45, 1);
    model.extend(rows(10..15, 2));
    model
}

#[test]
fn an_incremental_snapshot_writes_the_changes_and_outlives_its_base() {
    let (_folder, store) = place();
    assert_eq!(take(&store, 1, None, &rows(0..40, 1)).unwrap(), 40);
    assert_eq!(take(&store, 2, Some(1), &changed()).unwrap(), 10);
    assert_eq!(take(&store, 3, Some(2), &changed()).unwrap(), 0);
    assert_eq!(read(&store, 1).unwrap(), rows(0..40, 1));
    assert_eq!(prune(&store, 1).unwrap().removed, ["s1", "s2"]);
    assert_eq!(read(&store, 3).unwrap(), changed());
    assert_eq!(data_files(&store), 4, "two files of rows, and its own pair");
    assert!(delete(&store, 3).unwrap().freed_bytes > 0);
    assert_eq!(data_files(&store), 0);
}

#[test]
fn a_damaged_snapshot_does_not_take_the_place_of_an_intact_one() {
    let (folder, store) = place();
    for number in 1..=3 {
        take(&store, number, None, &rows(0..40, number)).unwrap();
    }
    let file = format!("data/{}.0.rows", SnapshotId(3));
    std::fs::remove_file(folder.path().join(file)).unwrap();
    let removed = prune(&store, 1).unwrap();
    assert_eq!(removed.removed, ["s1"]);
    assert!(
        removed
            .warning
            .unwrap()
            .contains("'s3' failed to verify, so it stays")
    );
    assert_eq!(read(&store, 2).unwrap(), rows(0..40, 2));
    take(&store, 4, None, &changed()).unwrap();
    assert_eq!(prune(&store, 1).unwrap().removed, ["s2", "s3"]);
}

#[test]
fn nothing_is_pruned_if_the_snapshot_to_keep_was_deleted_meanwhile() {
    let (_folder, store) = place();
    for number in 1..=2 {
        take(&store, number, None, &changed()).unwrap();
    }
    let listed = store.contents().unwrap();
    store.remove("s2.snapshot").unwrap();
    let refused = store.prune_listed(&listed, 1, false).unwrap_err();
    assert!(refused.to_string().contains("'s2' was deleted meanwhile"));
    assert_eq!(read(&store, 1).unwrap(), changed());
}

#[test]
fn prune_does_not_count_snapshots_of_another_table_with_the_same_name() {
    let (_folder, store) = place();
    let mut earlier = write(&store, 1, None, &changed()).unwrap();
    earlier.tables[0].spec.schema = RowSchema::single(Dtype::F32, 2);
    commit(&store, &earlier).unwrap();
    take(&store, 2, None, &changed()).unwrap();
    assert_eq!(prune(&store, 1).unwrap(), Removed::default());
}

#[test]
fn a_long_incremental_chain_stops_using_old_files() {
    let (_folder, store) = place();
    let mut model = rows(0..200, 0);
    take(&store, 1, None, &model).unwrap();
    for number in 2..60 {
        let first = number * 37 % 170;
        model.extend(rows(first..first + 30, number));
        take(&store, number, Some(number - 1), &model).unwrap();
        prune(&store, 1).unwrap();
        assert_eq!(read(&store, number).unwrap(), model);
        assert!(data_files(&store) < 16, "{number}: {}", data_files(&store));
    }
}

#[test]
fn a_base_that_is_deleted_meanwhile_keeps_its_files() {
    let (_folder, store) = place();
    take(&store, 1, None, &rows(0..40, 1)).unwrap();
    let manifest = write(&store, 2, Some(1), &changed()).unwrap();
    assert_eq!(delete(&store, 1).unwrap().freed_bytes, 0);
    assert_eq!(list(&store)[0].state, SnapshotState::Unfinished);
    assert_eq!(prune(&store, 1).unwrap(), Removed::default());
    commit(&store, &manifest).unwrap();
    assert_eq!(read(&store, 2).unwrap(), changed());
}

#[test]
fn a_snapshot_that_is_deleted_while_unfinished_cannot_be_committed() {
    let (_folder, store) = place();
    let manifest = write(&store, 1, None, &changed()).unwrap();
    let by_other = store.execute("bob", PlaceRequest::Abandon { id: manifest.id });
    let line = by_other.unwrap_err().to_string();
    assert!(line.contains("another principal"), "{line}");
    delete(&store, 1).unwrap();
    assert!(commit(&store, &manifest).is_err());
    assert_eq!((list(&store), data_files(&store)), (vec![], 0));
}

#[test]
fn an_unfinished_snapshot_is_deleted_apart_from_its_second_attempt() {
    let (folder, store) = place();
    let id = SnapshotId(9);
    begin(&store, id, "s1").unwrap();
    take(&store, 1, None, &changed()).unwrap();
    std::fs::write(folder.path().join("._s1.snapshot"), "not ours").unwrap();
    let names = || Vec::from_iter(list(&store).into_iter().map(|info| info.name));
    assert_eq!(names(), ["s1".into(), id.to_string()]);
    let unfinished = vec![id.to_string()];
    remove(&store, PlaceRequest::Delete { names: unfinished }).unwrap();
    assert_eq!(names(), ["s1"]);
    assert_eq!(read(&store, 1).unwrap(), changed());
}

#[test]
fn a_name_cannot_be_reused_or_escape_its_directory() {
    let (folder, store) = place();
    take(&store, 1, None, &changed()).unwrap();
    for (name, why) in [
        ("s1", "exists"),
        ("latest", "newest"),
        ("../x", "not a name"),
    ] {
        let refused = begin(&store, SnapshotId(9), name).unwrap_err();
        assert!(refused.to_string().contains(why), "{name}");
    }
    let foreign = folder.path().join("data/0000000000000001.notes");
    std::fs::write(&foreign, "not ours").unwrap();
    assert!(delete(&store, 2).is_err() && prune(&store, 0).is_err());
    delete(&store, 1).unwrap();
    assert!(foreign.exists());
}

#[test]
fn a_key_is_in_the_same_group_under_two_shard_counts() {
    let with = |kind, shards| TableSpec {
        kind,
        shards,
        ..spec()
    };
    for kind in [TableKind::Hashed, TableKind::Dense { rows: 1 << 40 }] {
        for (a, b) in [(1, 8), (4, 4), (16, 2), (2, 64)] {
            let group = |own: u32, other, key| {
                let spec = with(kind, own);
                let dense = spec.dense_layout().map(|l| l.locate(key).unwrap().0);
                group_of(&spec, dense.unwrap_or(shard_of_key(key, own)), other)
            };
            for key in (0..500).map(|at| at * 1_234_567) {
                assert_eq!(group(a, b, key), group(b, a, key), "{kind:?} {a} {b}");
            }
        }
    }
}

/// `MNEME_BLESS=1` writes the files. Those of a released format never change.
#[test]
fn the_files_of_format_1_are_read() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/1");
    let store = Store::directory(&folder);
    if std::env::var_os("MNEME_BLESS").is_some() && !folder.exists() {
        std::fs::create_dir_all(&folder).unwrap();
        take(&store, 1, None, &rows(0..40, 1)).unwrap();
        take(&store, 2, Some(1), &changed()).unwrap();
    }
    assert_eq!(read(&store, 1).unwrap(), rows(0..40, 1));
    assert_eq!(read(&store, 2).unwrap(), changed());
}

#[test]
fn a_manifest_that_is_too_large_for_one_file_has_parts() {
    let folder = TempDir::new().unwrap();
    let store = Store::directory(folder.path());
    let mut manifest = write(&store, 1, None, &rows(0..10, 0)).unwrap();
    let table = &mut manifest.tables[0];
    table.spec.shards = 4096;
    table.shards.resize(4096, table.shards[0].clone());
    (0..)
        .zip(&mut table.shards)
        .for_each(|(at, own)| own.shard = ShardIndex(at));
    let tables = if std::env::var_os("MNEME_SOAK").is_some() {
        256
    } else {
        12
    };
    manifest.tables = vec![table.clone(); tables];
    assert!(manifest.encode().is_err());
    let partless = manifest.encode_in_parts(|_, _| Ok::<_, Error>(())).unwrap();
    assert!(
        store
            .execute("ann", PlaceRequest::Commit { manifest: partless })
            .is_err()
    );
    let put = |file, bytes| {
        store
            .execute("ann", PlaceRequest::WritePart { file, bytes })
            .map(drop)
    };
    let commit = PlaceRequest::Commit {
        manifest: manifest.encode_in_parts(put).unwrap(),
    };
    store.execute("ann", commit).unwrap();
    assert!(Manifest::read(&store, "s1").unwrap() == Some(manifest));
    let data = folder.path().join("data");
    std::fs::write(data.join("0000000000000001.1.part"), "").unwrap();
    let error = Manifest::read(&store, "s1").unwrap_err().to_string();
    assert!(error.contains("1.1.part"), "{error}");
    let names = vec!["s1".into()];
    store
        .execute("ann", PlaceRequest::Delete { names })
        .unwrap();
    assert_eq!(std::fs::read_dir(data).unwrap().count(), 0);
}

#[test]
fn a_lane_that_outlives_its_snapshot_leaves_no_files() {
    let (folder, store) = place();
    let snapshot = write(&store, 1, None, &rows(0..1, 0)).unwrap().id;
    let late = LaneWriter::new(
        &store,
        FileId { snapshot, lane: 1 },
        (table().shape(), 0),
        Vec::new(),
    );
    std::fs::remove_file(folder.path().join(format!("{snapshot}.unfinished"))).unwrap();
    assert!(late.unwrap().finish().is_err());
    assert_eq!(data_files(&store), 2, "only those of the first lane");
}

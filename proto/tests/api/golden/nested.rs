//! Tagged fields, nested variants and optional fields of frames. The shared samples
//! leave these fields at their defaults, which take no bytes.

use std::fmt::Debug;
use std::time::Duration;

use mneme_proto::codec::{self, Message};
use mneme_proto::control::{NodeRequest, ShardStatus};
use mneme_proto::conversion::Errors;
use mneme_proto::frame::{FrameKind, LoadHeader, PullHeader};
use mneme_proto::health::{ClusterHealth, NodeHealth, StagedVersion, TableNotes};
use mneme_proto::ids::{LogIndex, Revision, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map_update::{MapHistory, MapUpdate, PreparedMap};
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::AgeClock;
use mneme_proto::schema::{Dtype, RowSchema};
use mneme_proto::snapshot::{
    ChunkRef, FileId, PlaceRequest, PlaceResponse, RowShape, SnapshotId, SnapshotRequest,
    SnapshotResponse, StoredFile, StoredShard, Survey,
};
use mneme_proto::{batch, refusal_code};
use zerocopy::{FromBytes, IntoBytes};

use super::{check_golden, listed, parse};
use crate::samples::{self, frames};

const TABLE: TableId = TableId(1);
const GENERATION: TableGeneration = TableGeneration(2);
const FILE: FileId = FileId {
    snapshot: SnapshotId(3),
    lane: 4,
};

/// Encodes a message, and checks that it decodes to the same.
pub(super) fn archive<T: Message + PartialEq + Debug>(message: &T) -> Vec<u8> {
    let bytes = codec::encode(message).to_vec();
    assert_eq!(&codec::decode::<T>(&bytes).unwrap(), message);
    bytes
}

fn stored_shard() -> StoredShard {
    StoredShard {
        shard: ShardIndex(5),
        rows: 6,
        written_rows: 7,
        id_bytes: 8,
        log_index: LogIndex(9),
        file: FILE,
        index: ChunkRef {
            offset: 10,
            bytes: 11,
            checksum: 12,
        },
        clock: AgeClock { now: 13, since: 14 },
    }
}

fn refusals_with_codes() -> Vec<Refusal> {
    let unavailable = [
        refusal_code::OUT_OF_SERVICE,
        refusal_code::NOT_FOUNDED,
        refusal_code::BLOCK_NOT_REPLACED,
        refusal_code::EXPIRED,
    ];
    let of_snapshots = [refusal_code::TAKE_AGAIN, refusal_code::IS_DAMAGED];
    let mut all = Vec::from(unavailable.map(|why| Refusal::Unavailable { why: why.into() }));
    all.extend(of_snapshots.map(|why| Refusal::Snapshot { why: why.into() }));
    all
}

fn node_health() -> NodeHealth {
    let shard = |index| ShardId {
        table: TABLE,
        shard: ShardIndex(index),
    };
    let mut health = NodeHealth {
        progress: 15,
        ..NodeHealth::default()
    };
    health.versions.damaged.insert((shard(16), GENERATION));
    health.versions.checked.insert((shard(17), GENERATION));
    health.versions.staged_at_s.insert((TABLE, GENERATION), 18);
    health
}

fn cluster_health() -> ClusterHealth {
    let mut staged = StagedVersion::default();
    staged.generation = GENERATION;
    staged.rows = 19;
    staged.loaded_at_s = Some(20);
    let mut notes = TableNotes::default();
    notes.damaged_shards = 21;
    notes.staged = Some(staged);
    notes.progress = 22;
    let mut health = ClusterHealth::default();
    health.tables = vec![TableNotes::default(), notes];
    health.members.insert(23, "behind".into());
    health
}

/// Tags 1 to 12. The last is required in a table's options, and optional in its map.
#[test]
fn tagged_fields() {
    let mut map = samples::map();
    map.options.nodes = 24;
    let archives = [
        archive(&refusals_with_codes()),
        archive(&node_health()),
        archive(&cluster_health()),
        archive(&NodeRequest::Scan {
            table: TABLE,
            shard: ShardIndex(25),
            generation: GENERATION,
            cursor: 26,
            rows_max: 27,
            with_state: false,
            min_count: 0,
            keys_only: true,
        }),
        archive(&SnapshotRequest::Restore {
            repository: "backups".into(),
            source: stored_shard(),
            shape: RowShape::of(&map.spec, false),
            first_chunk: 28,
            generation: GENERATION,
            targets: vec![(ShardIndex(29), 30)],
            converted_from: Some(Box::new(samples::spec().schema)),
        }),
        archive(&SnapshotResponse::Restored {
            rows: vec![31],
            next_chunk: Some(32),
            sums: Vec::new(),
            errors: Errors {
                max: 0.5,
                sum: 1.5,
                count: 33,
            },
        }),
        archive(&map.options),
        map.to_bytes().to_vec(),
    ];
    assert!(archives.iter().all(|one| one.starts_with(b"\xFFmnemetg")));
    check_golden("tags_1_to_12", &listed(archives.into_iter()));
}

#[test]
fn nested_variants() {
    let survey = Survey {
        shard: stored_shard(),
        shape: RowShape::of(&samples::spec(), true),
        shards: 34,
        schemas: Some((samples::spec().schema, RowSchema::single(Dtype::F16, 35))),
    };
    let archives = [
        archive(&ShardStatus::Abandoned(())),
        archive(&StoredFile::Part(FILE)),
        archive(&PlaceRequest::WritePart {
            file: FILE,
            bytes: vec![36],
        }),
        archive(&PlaceRequest::Survey(Box::new(survey))),
        archive(&PlaceResponse::Counts(vec![(37, 38)])),
        archive(&MapUpdate::Refused(Refusal::RowOutOfRange {
            row: 9,
            rows: 9,
        })),
    ];
    check_golden("nested_variants", &listed(archives.into_iter()));
}

#[test]
fn map_delta() {
    let mut before = samples::map();
    before.shards = vec![before.shards[0].clone(); 2];
    let mut after = before.clone();
    after.revision.0 += 1;
    after.shards[1].epoch.0 += 1;
    let mut history = MapHistory::default();
    history.record(&before);
    history.record(&after);
    let update = history.update(&PreparedMap::from(after), before.revision);
    assert!(matches!(update, MapUpdate::Delta(_)));
    check_golden("map_delta", &archive(&update));
}

/// The time left, the revision of a map, a bound of staleness, and a load of several shards.
#[test]
fn frame_fields() {
    let pull = frames::pull();
    let (mut timed, _, body) = parse(&pull);
    timed.version.set(7);
    timed.set_time_left(Duration::from_millis(20));
    let (mut revised, _) = PullHeader::read_from_prefix(body).unwrap();
    let mut stale = revised;
    revised.reserved = PullHeader::revision_bytes(Revision(0x4142_4344_4546_4748));
    stale.set_max_staleness(0x0102);

    let load = frames::load();
    let (_, _, body) = parse(&load);
    let (mut several, _) = LoadHeader::read_from_prefix(body).unwrap();
    several.keyed = LoadHeader::SEVERAL;
    let item = (FrameKind::Load, vec![bytes::Bytes::copy_from_slice(body)]);
    let shards: Vec<u8> = batch::encode(vec![Some(item)]).concat();
    let pieces = [
        timed.as_bytes().to_vec(),
        revised.as_bytes().to_vec(),
        stale.as_bytes().to_vec(),
        [several.as_bytes(), &shards[..]].concat(),
    ];
    check_golden("frame_fields", &listed(pieces.into_iter()));
}

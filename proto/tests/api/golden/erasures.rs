//! The tagged fields about erasures, incomplete tables and RDMA, and the frames with sums.

use mneme_proto::bundle::BundleEdit;
use mneme_proto::control::{CatalogueRequest, TableRef};
use mneme_proto::frame::{PUSH_OF_SUMS, PushHeader};
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::publish::{EraseStep, KnownErasure, Source, Switch, VersionNote};
use mneme_proto::rdma::{PairAddress, Qos, RdmaResponse};
use mneme_proto::schema::TableKind;
use mneme_proto::sums::{FIRST, Terms, split_pull};
use mneme_proto::table_options::ReplacedTable;
use zerocopy::{FromBytes, IntoBytes};

use super::nested::archive;
use super::{check_golden, listed, parse};
use crate::samples::{self, frames};

const TABLE: TableId = TableId(1);

/// Tags 33 to 43. Those that are required in a table's options are optional in its map.
#[test]
fn tagged_fields() {
    let sources = vec![Source::of(&samples::spec())];
    let mut map = samples::map();
    map.options.erased_ms = 2;
    map.options.sources = sources.clone();
    map.options.restore_id = 3;
    map.options.reset_at = 4;
    map.options.replaced = Some(ReplacedTable {
        kind: TableKind::Hashed,
        was_marked: true,
    });
    let archives = [
        archive(&map.options),
        map.to_bytes().to_vec(),
        archive(&Switch {
            table: TABLE,
            from: TableGeneration(5),
            to: TableGeneration(6),
            replicas: Vec::new(),
            erasures: vec![KnownErasure {
                table: TABLE,
                erased_ms: 7,
            }],
        }),
        archive(&CatalogueRequest::NoteVersion {
            table: TABLE,
            generation: TableGeneration(8),
            note: VersionNote::default(),
            sources,
        }),
        archive(&CatalogueRequest::ResetTable {
            table: TableRef::Id(TABLE),
            restore_id: 9,
            keeps_rows: false,
        }),
        archive(&BundleEdit::Begin {
            number: None,
            note: String::new(),
            writers: Vec::new(),
            replace_open: true,
            spare_ms: 10,
        }),
        archive(&PairAddress {
            qos: Qos {
                traffic_class: Some(11),
                service_level: Some(12),
            },
            ..PairAddress::default()
        }),
        archive(&RdmaResponse::Unavailable {
            why: "full".into(),
            is_full: true,
        }),
    ];
    assert!(archives.iter().all(|one| one.starts_with(b"\xFFmnemetg")));
    check_golden("tags_33_to_43", &listed(archives.into_iter()));
}

#[test]
fn the_end_of_an_erasure() {
    check_golden("erasure_end", &archive(&EraseStep::End(())));
}

/// A pull of the sums of the rows 0 and 2, and of row 1, and the header of a push of sums.
#[test]
fn sums() {
    let terms = [FIRST, 2, FIRST | 1].map(u32::to_le_bytes).concat();
    let pull = [parse(&frames::pull()).2, &terms].concat();
    let (_, sums) = Terms::parse(split_pull(&pull).1, 3, 12).unwrap();
    assert_eq!(sums, 2);
    let (mut push, _) = PushHeader::read_from_prefix(parse(&frames::push()).2).unwrap();
    push.flags = PUSH_OF_SUMS;
    let pieces = [pull, push.as_bytes().to_vec()];
    check_golden("frame_sums", &listed(pieces.into_iter()));
}

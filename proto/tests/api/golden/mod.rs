//! Tests the current encodings, and feeds the decoders invalid bytes.
//!
//! `proto/golden` pins a released version of the wire byte by byte: a difference is a change of the
//! wire. `CONTRIBUTING.md` says what such a change needs.

mod bundles;
mod erasures;
mod nested;

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse};
use mneme_proto::first_version::{self, Server};
use mneme_proto::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, LoadView, PullView, PulledView, PushView,
    PushedView,
};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::{WIRE_VERSION, WIRE_VERSION_MIN};
use proptest::prelude::*;
use zerocopy::IntoBytes;

use crate::samples;
use crate::samples::frames;

fn golden_path(name: &str, version: u16) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("golden")
        .join(format!("{name}_v{version}.bin"))
}

/// The newest version of the wire that a release speaks. A later one has no golden files yet.
const WIRE_VERSION_RELEASED: u16 = 7;

/// The released versions that peers may speak.
const RELEASED: RangeInclusive<u16> = WIRE_VERSION_MIN..=WIRE_VERSION_RELEASED;

fn check_golden(name: &str, bytes: &[u8]) {
    RELEASED.for_each(|version| check_version(name, version, bytes));
}

/// Compares `bytes` with the golden file, after which a later version may have more messages.
/// `MNEME_BLESS=1` writes a file that is missing.
fn check_version(name: &str, version: u16, bytes: &[u8]) {
    let path = golden_path(name, version);
    if std::env::var_os("MNEME_BLESS").is_some() && !path.exists() {
        std::fs::write(&path, bytes).expect("the golden folder is writable");
    }
    let golden = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let first = golden.iter().zip(bytes).position(|(a, b)| a != b);
    assert!(
        golden == bytes || WIRE_VERSION > version && bytes.starts_with(&golden),
        "{name}: {} B are golden, {} B are encoded now, first difference at {first:?}: see \
         CONTRIBUTING.md",
        golden.len(),
        bytes.len(),
    );
}

/// Length-prefixed (u32) encodings of many messages in one file.
fn listed(archives: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    archives
        .flat_map(|a| [&(a.len() as u32).to_le_bytes()[..], &a].concat())
        .collect()
}

macro_rules! pins_archives {
    ($test:ident, $type:ty, $samples:expr) => {
        #[test]
        fn $test() {
            let samples: Vec<$type> = $samples;
            let archives = samples.iter().map(|s| codec::encode(s).to_vec());
            check_golden(stringify!($test), &listed(archives));
            for sample in &samples {
                let decoded: $type = codec::decode(&codec::encode(sample)).expect("valid");
                assert_eq!(&decoded, sample);
            }
            let kinds: std::collections::HashSet<String> =
                samples.iter().map(variant_name).collect();
            assert_eq!(kinds.len(), samples.len(), "two samples of one variant");
        }
    };
}

fn variant_name<T: Debug>(value: &T) -> String {
    let text = format!("{value:?}");
    let end = text.find(|c: char| !c.is_alphanumeric());
    text[..end.unwrap_or(text.len())].to_owned()
}

pins_archives!(
    catalogue_request,
    CatalogueRequest,
    samples::catalogue_requests()
);
pins_archives!(
    catalogue_response,
    CatalogueResponse,
    samples::catalogue_responses()
);
pins_archives!(node_request, NodeRequest, samples::node_requests());
pins_archives!(node_response, NodeResponse, samples::node_responses());
pins_archives!(refusal, Refusal, samples::refusals());
pins_archives!(table_map, TableMap, vec![samples::map()]);

/// An older server is sent the requests that its release had, and no others.
#[test]
fn a_released_server_is_sent_only_what_it_knows() {
    let catalogue = samples::catalogue_requests();
    let catalogue: Vec<_> = catalogue.iter().map(CatalogueRequest::to_bytes).collect();
    let node = Vec::from_iter(samples::node_requests().iter().map(NodeRequest::to_bytes));
    for (server, name, requests) in [
        (Server::Catalogue, "catalogue_request", catalogue),
        (Server::Node, "node_request", node),
    ] {
        for version in RELEASED {
            let is_sent = |request: &&bytes::Bytes| {
                let body = [(*request).clone()];
                first_version::check_request(version, server, FrameKind::Control, &body).is_ok()
            };
            let sent = listed(requests.iter().filter(is_sent).map(|bytes| bytes.to_vec()));
            assert!(
                sent == std::fs::read(golden_path(name, version)).unwrap(),
                "{name}"
            );
        }
    }
}

#[test]
fn create_table() {
    let archives = samples::create_tables()
        .into_iter()
        .map(|r| codec::encode(&r).to_vec());
    check_golden("create_table", &listed(archives));
}

/// Four options of a table lie in bytes that were padding. Each sample sets one more.
#[test]
fn options_in_padding() {
    let archives = (0..4).map(|last| {
        let mut options = samples::map().options;
        options.padded = true;
        options.pad_ends_text = last >= 1;
        options.on_disk = last >= 2;
        options.previous_on_disk = last >= 3;
        codec::encode(&options).to_vec()
    });
    check_golden("table_options", &listed(archives));
}

/// Splits a frame into its kind and its body.
fn parse(frame: &[u8]) -> (FrameHeader, FrameKind, &[u8]) {
    let (head, body) = frame
        .split_first_chunk::<FRAME_HEADER_BYTES>()
        .expect("a header");
    let (header, kind) = FrameHeader::parse(head).expect("a frame");
    (header, kind, body)
}

/// The frames with a released version in their headers.
fn as_released(mut frames: &[u8], version: u16) -> Vec<u8> {
    let mut released = Vec::new();
    while !frames.is_empty() {
        let (mut header, _, rest) = parse(frames);
        header.version = version.into();
        let (body, rest) = rest.split_at(header.body_bytes.get() as usize);
        released.extend([header.as_bytes(), body].concat());
        frames = rest;
    }
    released
}

/// A node of release 0.7.0 greets a TCP connection with these bytes.
#[test]
fn the_greeting_over_tcp_is_read() {
    let greeting = [&b"MNEM\x03\0\x06\0"[..], &[0; FRAME_HEADER_BYTES - 8]].concat();
    assert_eq!(parse(&greeting).1, FrameKind::Control);
}

#[test]
fn frames() {
    let pull = frames::pull();
    let (header, kind, body) = parse(&pull);
    assert_eq!(
        (kind, header.body_bytes.get()),
        (FrameKind::Pull, body.len() as u32)
    );
    let view = PullView::parse(body).expect("a pull");
    assert_eq!((view.groups.len(), view.keys[2].get()), (2, u64::MAX));

    let pulled = frames::pulled();
    let view = PulledView::parse(parse(&pulled).2).expect("an answer");
    assert_eq!((view.statuses, view.rows.len()), (&[0, 1, 2][..], 36));
    // Rows start at a multiple of 8 from the body's start: readers may load words from them.
    let start = view.rows.as_ptr() as usize - pulled[FRAME_HEADER_BYTES..].as_ptr() as usize;
    assert_eq!(start % 8, 0);
    let refusals: Vec<Refusal> = codec::decode(view.refusals).expect("refusals");
    assert_eq!(refusals, [Refusal::RowOutOfRange { row: 9, rows: 9 }]);

    let push = frames::push();
    let view = PushView::parse(parse(&push).2).expect("a push");
    assert_eq!((view.parts.len(), view.payload.len()), (2, 36));

    let pushed = frames::pushed();
    let view = PushedView::parse(parse(&pushed).2).expect("an answer");
    assert_eq!(view.outcomes[0].index.get(), 0x8182_8384);

    let load = frames::load();
    let view = LoadView::parse(parse(&load).2, frames::ROW_BYTES).expect("a load");
    assert_eq!((view.keys.len(), view.rows.len()), (3, 36));

    let check_golden = |name, frames: &[u8]| {
        RELEASED.for_each(|version| check_version(name, version, &as_released(frames, version)));
    };
    check_golden("frame_pull", &pull);
    check_golden("frame_pulled", &pulled);
    check_golden("frame_push", &push);
    check_golden("frame_pushed", &pushed);
    check_golden("frame_load", &load);
    check_golden("frame_checked", &frames::checked());
    check_golden("frame_batch", &frames::batch());
    check_golden("frame_fill", &frames::fill());
}

/// Runs every decoder; the test is that none panics and none allocates on a claim (I-12).
fn decode_all(bytes: &[u8]) {
    if let Some((head, body)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()
        && let Ok((header, _)) = FrameHeader::parse(head)
    {
        let _ = header.check_crc(body);
    }
    let _ = PullView::parse(bytes);
    let _ = PulledView::parse(bytes);
    let _ = PushView::parse(bytes);
    let _ = PushedView::parse(bytes);
    let _ = LoadView::parse(bytes, frames::ROW_BYTES);
    let _ = codec::decode::<CatalogueRequest>(bytes);
    let _ = codec::decode::<CatalogueResponse>(bytes);
    let _ = codec::decode::<NodeRequest>(bytes);
    let _ = codec::decode::<NodeResponse>(bytes);
    let _ = codec::decode::<TableMap>(bytes);
    let _ = codec::decode::<Vec<Refusal>>(bytes);
}

/// Good bytes of every kind, to be damaged.
fn good() -> Vec<Vec<u8>> {
    let mut all = vec![
        frames::pull(),
        frames::pulled(),
        frames::push(),
        frames::pushed(),
        frames::load(),
    ];
    let bodies: Vec<Vec<u8>> = all
        .iter()
        .map(|f| f[FRAME_HEADER_BYTES..].to_vec())
        .collect();
    all.extend(bodies);
    all.push(codec::encode(&samples::map()).to_vec());
    all.push(codec::encode(&samples::refusals()).to_vec());
    let archive = |r: &CatalogueRequest| codec::encode(r).to_vec();
    all.extend(samples::catalogue_requests().iter().map(archive));
    let archive = |r: &CatalogueResponse| codec::encode(r).to_vec();
    all.extend(samples::catalogue_responses().iter().map(archive));
    all.extend(
        samples::node_requests()
            .iter()
            .map(|r| codec::encode(r).to_vec()),
    );
    all.extend(
        samples::node_responses()
            .iter()
            .map(|r| codec::encode(r).to_vec()),
    );
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn random_bytes_are_an_error_not_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        decode_all(&bytes);
    }

    #[test]
    fn damaged_messages_are_an_error_not_a_panic(
        which in any::<prop::sample::Index>(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in any::<prop::sample::Index>(),
        truncate in any::<bool>(),
    ) {
        let all = good();
        let mut bytes = which.get(&all).clone();
        for (at, value) in flips {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if truncate {
            bytes.truncate(cut.index(bytes.len()));
        }
        decode_all(&bytes);
    }
}

//! Version 1 of the wire, held against the bytes of the release that spoke it: `golden/*_v1.bin`.
//! The samples of today say the same, with more where messages have grown.

use bytes::Bytes;
use mneme_proto::codec::{self, Message};
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::wire1::{self, Server};

use crate::samples;
use crate::samples::frames;

fn golden(name: &str) -> Vec<u8> {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    std::fs::read(folder.join(format!("{name}_v1.bin"))).expect("the bytes of version 1")
}

/// The archives of one file, each after its length (u32).
fn archives(name: &str) -> Vec<Bytes> {
    let file = golden(name);
    let (mut rest, mut archives) = (&file[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk() {
        let (archive, after) = after.split_at(u32::from_le_bytes(*length) as usize);
        archives.push(Bytes::copy_from_slice(archive));
        rest = after;
    }
    archives
}

/// Both ways over every golden archive, beside today's sample of the same. Returns how many of them
/// are closed to clients.
fn requests<T: Message>(server: Server, name: &str, samples: &[T]) -> usize {
    let golden = archives(name);
    assert!(
        golden.len() <= samples.len(),
        "{name}: samples are never taken away"
    );
    let mut closed = 0;
    for (at, (golden, sample)) in golden.iter().zip(samples).enumerate() {
        let asked = wire1::request(
            server,
            FrameKind::Control,
            vec![codec::encode_bytes(sample)],
        );
        let today = wire1::request_today(server, FrameKind::Control, golden.clone());
        let (Ok(asked), Ok(today)) = (asked, &today) else {
            assert!(
                matches!(today, Err(Refusal::Version { theirs: 1, .. })),
                "{name} {at}"
            );
            closed += 1;
            continue;
        };
        assert_eq!(asked.concat(), golden[..], "{name} {at}");
        let again = wire1::request(server, FrameKind::Control, vec![today.clone()]);
        assert_eq!(
            again.expect("it came from there").concat(),
            golden[..],
            "{name} {at}"
        );
    }
    closed
}

/// The same for answers.
fn answers<T: Message>(server: Server, kind: FrameKind, name: &str, samples: &[T]) -> usize {
    let golden = archives(name);
    assert!(
        golden.len() <= samples.len(),
        "{name}: samples are never taken away"
    );
    let mut closed = 0;
    for (at, (golden, sample)) in golden.iter().zip(samples).enumerate() {
        let (told, body) = wire1::answer(server, kind, vec![codec::encode_bytes(sample)]);
        let today = wire1::answer_today(server, kind, golden.clone());
        let Ok(today) = today else {
            assert_eq!(told, FrameKind::Refused, "{name} {at}");
            closed += 1;
            continue;
        };
        assert_eq!(
            (told, body.concat()),
            (kind, golden.to_vec()),
            "{name} {at}"
        );
        let (_, again) = wire1::answer(server, kind, vec![today]);
        assert_eq!(again.concat(), golden[..], "{name} {at}");
    }
    closed
}

#[test]
fn clients_ask_as_they_did() {
    let (catalogue, node) = (Server::Catalogue, Server::Node);
    let closed = requests(
        catalogue,
        "catalogue_request",
        &samples::catalogue_requests(),
    );
    assert_eq!(closed, 7, "requests of nodes and members");
    assert_eq!(
        requests(catalogue, "create_table", &samples::create_tables()),
        0
    );
    assert_eq!(requests(node, "node_request", &samples::node_requests()), 0);
}

#[test]
fn clients_are_answered_as_they_were() {
    let control = FrameKind::Control;
    let (catalogue, node) = (Server::Catalogue, Server::Node);
    let responses = samples::catalogue_responses();
    let closed = answers(catalogue, control, "catalogue_response", &responses);
    assert_eq!(closed, 5, "answers to nodes");
    assert_eq!(
        answers(node, control, "node_response", &samples::node_responses()),
        0
    );
    assert_eq!(
        answers(node, FrameKind::Refused, "refusal", &samples::refusals()),
        0
    );
}

/// Rows travel as they did; only the refusals behind them are archives.
#[test]
fn data_frames_are_as_they_were() {
    let frames = [
        ("frame_pull", frames::pull()),
        ("frame_pulled", frames::pulled()),
        ("frame_push", frames::push()),
        ("frame_pushed", frames::pushed()),
        ("frame_load", frames::load()),
    ];
    for (name, frame) in frames {
        let golden = golden(name);
        let (head, body) = golden
            .split_first_chunk::<FRAME_HEADER_BYTES>()
            .expect("a header");
        let (header, kind) = FrameHeader::parse(head).expect("a frame");
        assert_eq!(header.version.get(), wire1::VERSION);
        let today = Bytes::copy_from_slice(&frame[FRAME_HEADER_BYTES..]);
        match kind {
            FrameKind::Pulled | FrameKind::Pushed => {
                let (_, told) = wire1::answer(Server::Node, kind, vec![today.clone()]);
                assert_eq!(told.concat(), body, "{name}");
                let read = wire1::answer_today(Server::Node, kind, Bytes::copy_from_slice(body));
                assert_eq!(read.expect("an answer"), today, "{name}");
            }
            _ => assert_eq!(today, body, "{name}"),
        }
    }
}

/// I-12: a length that is too long is an error, not a panic.
#[test]
fn refusals_that_are_not_there_are_an_error() {
    let mut pushed = frames::pushed().split_off(FRAME_HEADER_BYTES);
    pushed[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let read = wire1::answer_today(Server::Node, FrameKind::Pushed, pushed.into());
    assert_eq!(read.expect_err("a lie").what, "refusals");
}

#[test]
fn what_is_no_archive_is_named() {
    let noise = Bytes::from_static(&[7; 40]);
    let refused = wire1::request_today(Server::Node, FrameKind::Control, noise);
    assert!(matches!(refused, Err(Refusal::Malformed { why }) if why.contains("NodeRequest")));
}

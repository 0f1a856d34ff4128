//! The released versions of the wire, compared with the bytes that their releases wrote:
//! `golden/*`. The current samples hold the same values, plus any fields added since.

use bytes::Bytes;
use mneme_proto::codec::{self, Message};
use mneme_proto::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, PUSH_WITH_LR, PushHeader, PushView,
};
use mneme_proto::refusal::Refusal;
use mneme_proto::released::RELEASED;
use mneme_proto::translation::{Server, Translation};

use crate::samples;
use crate::samples::frames;

fn golden(wire: &Translation, name: &str) -> Vec<u8> {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    std::fs::read(folder.join(format!("{name}_v{}.bin", wire.version)))
        .expect("the release's bytes")
}

/// The archives of one file, each after its length (u32).
fn archives(wire: &Translation, name: &str) -> Vec<Bytes> {
    let file = golden(wire, name);
    let (mut rest, mut archives) = (&file[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk() {
        let (archive, after) = after.split_at(u32::from_le_bytes(*length) as usize);
        archives.push(Bytes::copy_from_slice(archive));
        rest = after;
    }
    archives
}

/// Converts every golden request in both directions and compares it with the current sample.
/// Returns the number of requests that clients may not send.
fn requests<T: Message>(wire: &Translation, server: Server, name: &str, samples: &[T]) -> usize {
    let golden = archives(wire, name);
    assert!(
        golden.len() <= samples.len(),
        "{name}: samples are never taken away"
    );
    let mut closed = 0;
    for (at, (golden, sample)) in golden.iter().zip(samples).enumerate() {
        let asked = wire.request(
            server,
            FrameKind::Control,
            vec![codec::encode_bytes(sample)],
        );
        let today = wire.request_today(server, FrameKind::Control, golden.clone());
        let (Ok(asked), Ok(today)) = (asked, &today) else {
            assert!(
                matches!(today, Err(Refusal::Version { theirs, .. }) if theirs == wire.version),
                "{name} {at}"
            );
            closed += 1;
            continue;
        };
        assert_eq!(asked.concat(), golden[..], "{name} {at}");
        let again = wire.request(server, FrameKind::Control, vec![today.clone()]);
        assert_eq!(
            again.expect("it came from there").concat(),
            golden[..],
            "{name} {at}"
        );
    }
    closed
}

/// Like `requests`, but for answers.
fn answers<T: Message>(
    wire: &Translation,
    server: Server,
    kind: FrameKind,
    name: &str,
    samples: &[T],
) -> usize {
    let golden = archives(wire, name);
    assert!(
        golden.len() <= samples.len(),
        "{name}: samples are never taken away"
    );
    let mut closed = 0;
    for (at, (golden, sample)) in golden.iter().zip(samples).enumerate() {
        let (told, body) = wire.answer(server, kind, vec![codec::encode_bytes(sample)]);
        let today = wire.answer_today(server, kind, golden.clone());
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
        let (_, again) = wire.answer(server, kind, vec![today]);
        assert_eq!(again.concat(), golden[..], "{name} {at}");
    }
    closed
}

#[test]
fn requests_of_released_clients_match_their_golden_bytes() {
    for wire in RELEASED {
        let (catalogue, node) = (Server::Catalogue, Server::Node);
        let closed = requests(
            wire,
            catalogue,
            "catalogue_request",
            &samples::catalogue_requests(),
        );
        assert_eq!(closed, 7, "requests of nodes and members");
        assert_eq!(
            requests(wire, catalogue, "create_table", &samples::create_tables()),
            0
        );
        assert_eq!(
            requests(wire, node, "node_request", &samples::node_requests()),
            0
        );
    }
}

#[test]
fn answers_to_released_clients_match_their_golden_bytes() {
    for wire in RELEASED {
        let control = FrameKind::Control;
        let (catalogue, node) = (Server::Catalogue, Server::Node);
        let responses = samples::catalogue_responses();
        let closed = answers(wire, catalogue, control, "catalogue_response", &responses);
        assert_eq!(closed, 5, "answers to nodes");
        assert_eq!(
            answers(
                wire,
                node,
                control,
                "node_response",
                &samples::node_responses()
            ),
            0
        );
        assert_eq!(
            answers(
                wire,
                node,
                FrameKind::Refused,
                "refusal",
                &samples::refusals()
            ),
            0
        );
    }
}

/// Data frames are the same in all versions. Only the refusals at their end need translation.
#[test]
fn data_frames_of_released_versions_match_their_golden_bytes() {
    for wire in RELEASED {
        let frames = [
            ("frame_pull", frames::pull()),
            ("frame_pulled", frames::pulled()),
            ("frame_push", frames::push()),
            ("frame_pushed", frames::pushed()),
            ("frame_load", frames::load()),
        ];
        for (name, frame) in frames {
            let golden = golden(wire, name);
            let (head, body) = golden
                .split_first_chunk::<FRAME_HEADER_BYTES>()
                .expect("a header");
            let (header, kind) = FrameHeader::parse(head).expect("a frame");
            assert_eq!(header.version.get(), wire.version);
            let today = Bytes::copy_from_slice(&frame[FRAME_HEADER_BYTES..]);
            match kind {
                FrameKind::Pulled | FrameKind::Pushed => {
                    let (_, told) = wire.answer(Server::Node, kind, vec![today.clone()]);
                    assert_eq!(told.concat(), body, "{name}");
                    let read = wire.answer_today(Server::Node, kind, Bytes::copy_from_slice(body));
                    assert_eq!(read.expect("an answer"), today, "{name}");
                }
                _ => assert_eq!(today, body, "{name}"),
            }
        }
    }
}

/// I-12: a length that is too long is an error, not a panic.
#[test]
fn a_refusals_length_beyond_the_body_is_an_error() {
    for wire in RELEASED {
        let mut pushed = frames::pushed().split_off(FRAME_HEADER_BYTES);
        pushed[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        let read = wire.answer_today(Server::Node, FrameKind::Pushed, pushed.into());
        assert_eq!(read.expect_err("a lie").what, "refusals");
    }
}

#[test]
fn a_malformed_request_is_refused_with_its_type_name() {
    for wire in RELEASED {
        let noise = Bytes::from_static(&[7; 40]);
        let refused = wire.request_today(Server::Node, FrameKind::Control, noise);
        assert!(matches!(refused, Err(Refusal::Malformed { why }) if why.contains("NodeRequest")));
    }
}

/// A node of a release would apply the push at its table's rate, or not know the frame.
#[test]
fn released_nodes_get_no_learning_rate_and_no_batch() {
    let plain = frames::push().split_off(FRAME_HEADER_BYTES);
    let (header, rest) = plain.split_at(size_of::<PushHeader>());
    let mut with_lr = [header, &0.25_f64.to_le_bytes(), rest].concat();
    with_lr[std::mem::offset_of!(PushHeader, flags)] = PUSH_WITH_LR;
    assert_eq!(
        PushView::parse(&with_lr).map(|view| view.lr),
        Ok(Some(0.25))
    );
    for wire in RELEASED {
        let send = |kind, body: &[u8]| wire.request(Server::Node, kind, vec![body.to_vec().into()]);
        assert!(send(FrameKind::Push, &plain).is_ok());
        for (kind, body) in [(FrameKind::Push, &with_lr[..]), (FrameKind::Batch, &[0; 4])] {
            assert!(matches!(send(kind, body), Err(Refusal::Version { .. })));
        }
    }
}

//! Running servers get requests with fields of a later release.

use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse};
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::tags::Tag;
use mneme_tests::Fleet;
use mneme_tests::raw::{self, Exchange};
use zerocopy::IntoBytes;

/// A request with three more fields.
#[derive(rkyv::Archive, rkyv::Serialize)]
struct Later<R> {
    request: R,
    #[rkyv(with = Tag<60_000>)]
    optional: bool,
    #[rkyv(with = Tag<60_001, 3>)]
    required_from_3: bool,
    #[rkyv(with = Tag<60_002, 99>)]
    required_from_99: bool,
}

/// `request` with the optional field, and with the field of `cluster_version` if there is one.
fn later<R>(request: R, cluster_version: u32) -> Later<R> {
    Later {
        request,
        optional: true,
        required_from_3: cluster_version == 3,
        required_from_99: cluster_version == 99,
    }
}

/// Returns the body of the answer, or the line of the refusal.
fn ask(fleet: &Fleet, server: &str, request: &[u8]) -> Result<Vec<u8>, String> {
    let header = FrameHeader::checked(FrameKind::Control, 1, request);
    let exchange = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = mneme_client::ClientConfig::load(fleet.config())
            .unwrap()
            .identity;
        let connection = raw::connect(server.parse().unwrap(), &identity).await;
        raw::exchange(&connection, &[header.as_bytes(), request].concat()).await
    });
    let Exchange::Answered(answer) = exchange else {
        panic!("{exchange:?}");
    };
    let (header, body) = answer.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    match FrameHeader::parse(header).unwrap().1 {
        FrameKind::Refused => Err(Refusal::from_bytes(body).unwrap().to_string()),
        _ => Ok(body.into()),
    }
}

#[test]
fn servers_skip_an_optional_field_and_refuse_a_required_one() {
    let fleet = Fleet::start(&[32]);
    let list = |version| {
        let request = codec::encode(&later(CatalogueRequest::ListTables, version));
        ask(&fleet, fleet.catalogue(), &request)
    };
    assert_eq!(
        list(0).unwrap(),
        CatalogueResponse::Tables(vec![]).to_bytes()
    );
    assert_contains!(list(3).unwrap_err(), "newer release");

    let holders = |version| {
        let request = NodeRequest::Holders {
            table: None,
            revoke: false,
        };
        ask(
            &fleet,
            &fleet.address(0),
            &codec::encode(&later(request, version)),
        )
    };
    assert_eq!(
        holders(0).unwrap(),
        NodeResponse::Holders(vec![]).to_bytes()
    );
    assert_contains!(holders(3).unwrap_err(), "newer release");
    assert_contains!(holders(99).unwrap_err(), "needs cluster version 99");
}

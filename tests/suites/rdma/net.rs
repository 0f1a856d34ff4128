//! The RDMA of `mneme-net`, without a client or a node.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use mneme_net::limits::RDMA_RAILS_MAX;
use mneme_net::rdma::{Device, Devices, FramePort, Route, next_routes, routes};
use mneme_proto::codec;
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::PortOffer;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use mneme_tests::cards::{Card, Fabric, IRDMA, MLX5};

use super::rig::PATIENCE;

/// Four slow ports that lead to the host's own NVSwitch, and four cards on each of two sockets.
fn hgx(fabric: &Fabric) -> Vec<Device> {
    let cards = (0..8).map(|card| Card {
        cpus: (card / 4).to_string(),
        ..Card::infiniband()
    });
    let ports = Vec::from_iter(std::iter::repeat_n(Card::nowhere(), 4).chain(cards));
    Devices::open(&fabric.host(&ports).rdma()).unwrap().all()
}

fn offers(devices: &[Device]) -> Vec<PortOffer> {
    devices
        .iter()
        .map(|device| device.offer().unwrap())
        .collect()
}

#[test]
fn clients_spread_over_the_fast_cards_and_begin_with_a_near_one() {
    let fabric = Fabric::new(0);
    let own = hgx(&fabric);
    let offers = offers(&hgx(&fabric));
    let mut firsts = BTreeSet::new();
    for salt in 0..100 {
        let cpu = salt as u32 % 2;
        let rails = next_routes(&mut routes(&own, &offers, cpu, salt), |_| true);
        assert_eq!(rails.len(), RDMA_RAILS_MAX);
        assert!(
            rails
                .iter()
                .all(|rail| rail.gbits() == 400 && rail.names().0 == rail.names().1)
        );
        assert!(rails[0].port.is_near(cpu) && rails[1].port.is_near(1 - cpu));
        firsts.insert(rails[0].names().0.to_owned());
    }
    assert_eq!(firsts.len(), 8);
}

#[test]
fn infiniband_is_no_route_to_a_node_on_ethernet() {
    let fabric = Fabric::new(0);
    let host = |ports: &[Card]| Devices::open(&fabric.host(ports).rdma()).unwrap().all();
    let own = host(&[Card::infiniband(), Card::new(IRDMA, "10.0.0.1")]);
    let found = routes(&own, &offers(&host(&[Card::new(MLX5, "10.0.0.2")])), 0, 0);
    let names = Vec::from_iter(found.iter().map(Route::names));
    assert_eq!(names, [("card1,port=1", "card0,port=1")]);
    assert!(!found[0].takes_frames());
}

/// A released client reads the version of every frame, also of those that come by RDMA.
#[tokio::test(flavor = "multi_thread")]
async fn frames_over_rdma_are_answered_in_the_version_of_their_request() {
    let fabric = Fabric::new(1);
    let host = fabric.host(&[Card::new(MLX5, "10.0.0.1")]);
    let soon = || Instant::now() + PATIENCE;
    let port = || {
        let domain = host.rdma().open().unwrap().domain().unwrap();
        FramePort::new(
            &domain,
            &tokio::runtime::Handle::current(),
            Default::default(),
        )
        .unwrap()
    };
    let (client_port, node_port) = (port(), port());
    let (arrived, mut requests) = tokio::sync::mpsc::unbounded_channel();
    let node = node_port
        .serving_pair(move |frame| drop(arrived.send(frame)))
        .unwrap();
    let client = client_port.pair().unwrap();
    let (to_client, to_node) = (client.address(), node.address());
    let (_node, client) = (
        node.connect(&to_client).unwrap(),
        client.connect(&to_node).unwrap(),
    );
    let refusal = Refusal::UnknownTable { table: "#7".into() };
    for version in mneme_proto::version::WIRE_VERSION_MIN..=WIRE_VERSION {
        let body = vec![Bytes::from_static(b"keys")];
        let call = client.call_in(version, FrameKind::Pull, version.into(), body, soon());
        let refuse = async {
            let frame = requests.recv().await.unwrap();
            frame.answer(FrameKind::Refused, vec![codec::encode_bytes(&refusal)]);
        };
        let answer = tokio::join!(call, refuse).0.unwrap();
        assert_eq!(answer.header.version.get(), version);
        assert_eq!(
            codec::decode(&answer.body.into_contiguous()),
            Ok(refusal.clone())
        );
    }
}

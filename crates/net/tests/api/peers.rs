//! The link to one peer: who dials it, and when it is replaced.

use std::assert_matches;
use std::time::Duration;

use futures::future::join_all;
use mneme_net::{Endpoint, NoLink, PeerLink, Role};

use crate::support::{Authority, check, echo, in_ms, soon, until};

fn peer(authority: &Authority, node: &Endpoint, role: Role) -> PeerLink {
    echo(node);
    let (address, timeout) = (node.local_addr().to_string(), Duration::from_secs(20));
    PeerLink::new(&authority.dialer(), &address, role.into(), timeout)
}

#[tokio::test]
async fn one_dial_serves_all_callers_and_outlives_those_that_give_up() {
    let authority = Authority::new();
    let node = authority.node();
    let peer = peer(&authority, &node, Role::Node);
    let given_up = futures::FutureExt::now_or_never(peer.get(in_ms(0)));
    assert!(!matches!(given_up, Some(Ok(_))));
    until("a link", || peer.live().is_some()).await;
    peer.forget(&peer.last());
    for link in join_all((0..8).map(|_| peer.get(soon()))).await {
        check(&link.unwrap()).await;
    }
    assert_eq!(node.stats().handshakes, 2);
}

#[tokio::test]
async fn a_closed_link_is_replaced_and_its_successor_is_not_forgotten() {
    let authority = Authority::new();
    let node = authority.node();
    let peer = peer(&authority, &node, Role::Node);
    let first = peer.get(soon()).await.unwrap();
    let last = peer.last();
    first.close("the test ends it");
    let second = peer.get(soon()).await.unwrap();
    peer.forget(&last);
    assert!(peer.live().unwrap().is_same(&second));
}

#[tokio::test]
async fn a_peer_of_another_role_is_rejected() {
    let authority = Authority::new();
    let node = authority.node();
    let refused = peer(&authority, &node, Role::Catalogue).get(soon()).await;
    assert_matches!(refused, Err(NoLink::Rejected(_)));
}

//! The cost of links to a node: session resumption, refusals before the handshake, idle links and
//! dead peers.

use std::time::Duration;

use mneme_net::limits::KEEP_ALIVE;
use mneme_net::{
    Endpoint, FairSemaphore, HandshakeFault, Link, LinkOptions, NetError, Party, Role,
};
use mneme_proto::frame::FrameKind;
use mneme_proto::revocation::Revocation;
use tokio::runtime::{Builder, Handle};

use crate::support::{Authority, check, echo, in_ms, loopback, soon};

async fn dial(dialer: &Endpoint, node: &Endpoint) -> Result<Link, NetError> {
    dialer.connect(node.local_addr(), Role::Node, soon()).await
}

#[tokio::test]
async fn sessions_are_resumed_until_either_certificate_is_revoked() {
    for (name, expected) in [("c1", "this end's"), ("n1", "the peer's")] {
        let authority = Authority::new();
        let (node, dialer) = (authority.node(), authority.dialer());
        echo(&node);
        for resumed in 0..4 {
            let link = dial(&dialer, &node).await.expect("a link");
            check(&link).await;
            assert_eq!(link.peer().name, "n1");
            assert_eq!(node.stats().handshakes_resumed, resumed);
        }
        let revoked = [Revocation {
            name: name.into(),
            role: None,
            issued_until_ms: u64::MAX,
        }];
        node.guard().revoke(&revoked);
        dialer.guard().revoke(&revoked);
        match dial(&dialer, &node).await {
            Err(NetError::Handshake {
                why: HandshakeFault::Revoked { whose },
                ..
            }) => assert_eq!(whose, expected),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_full_node_refuses_before_the_handshake() {
    let authority = Authority::new();
    let (places, identity) = (
        FairSemaphore::new(1, 0),
        authority.identity(Role::Node, "n1"),
    );
    let (options, threads) = (LinkOptions::default(), [Handle::current()]);
    let node = Endpoint::bind_threads(
        loopback(),
        identity,
        options,
        &threads,
        Some(places.clone()),
    );
    let (node, dialer) = (node.expect("a free port"), authority.dialer());
    let taken = places.try_take(vec![Party::User(0)]);
    assert!(dial(&dialer, &node).await.expect_err("no room").is_busy());
    assert_eq!((node.stats().handshakes, node.stats().links), (0, 0));
    drop(taken);
    dial(&dialer, &node).await.expect("a link");
}

/// Keep-alives are rare, so a waiting call must probe the peer itself.
#[tokio::test]
async fn a_call_outlasts_a_slow_node_but_not_a_frozen_one() {
    let authority = Authority::new();
    let other = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let frozen = {
        let _within = other.enter();
        authority.node()
    };
    let (slow, dialer) = (authority.node(), authority.dialer());
    echo(&slow);
    let to_slow = dial(&dialer, &slow).await.expect("a link");
    let idle = dial(&dialer, &slow).await.expect("a link");
    let to_frozen = dial(&dialer, &frozen).await.expect("a link");
    let held =
        |link: Link| async move { link.call(FrameKind::Push, 1, vec![], in_ms(60_000)).await };
    let patient = tokio::spawn(held(to_slow));
    let mut doomed = tokio::spawn(held(to_frozen));
    // Wait a second, so that both requests are acknowledged and nothing is left to retransmit.
    assert!(
        tokio::time::timeout(Duration::from_secs(1), &mut doomed)
            .await
            .is_err()
    );
    let sent = idle.stats().sent_packets;
    let (_thaw, cold) = std::sync::mpsc::channel::<()>();
    other.spawn(async move { cold.recv() });
    let ended = tokio::time::timeout(KEEP_ALIVE - Duration::from_secs(2), doomed).await;
    other.shutdown_background();
    let error = ended.expect("before any keep-alive").unwrap().unwrap_err();
    assert_contains!(error, "nothing was heard");
    assert!(!patient.is_finished());
    assert_eq!(idle.stats().sent_packets, sent, "an idle link is quiet");
    check(&idle).await;
}

//! Links close when their certificates expire. Calls continue if those are renewed in time.

use std::assert_matches;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use mneme_net::cert::issue_between;
use mneme_net::{Endpoint, HandshakeFault, Identity, Link, LinkOptions, NetError, Role, issue};

use crate::support::{Authority, check, echo, loopback, node_link, soon, until};

const HOUR: Duration = Duration::from_hours(1);

/// An identity whose certificate expires at `end`.
fn short_lived(authority: &Authority, role: Role, name: &str, end: SystemTime) -> Identity {
    let dir = authority.dir_of(role, name);
    issue_between(&authority.path(), role, name, &dir, end - HOUR, end).expect("a certificate");
    Identity::load(&dir).expect("an identity")
}

/// The time `seconds` from now, rounded down to a whole second as in certificates.
fn in_seconds(seconds: u64) -> SystemTime {
    let since = SystemTime::UNIX_EPOCH
        .elapsed()
        .expect("it is later")
        .as_secs();
    SystemTime::UNIX_EPOCH + Duration::from_secs(since + seconds)
}

/// Calls `link` continuously. The returned closure stops the calls and returns their count.
fn caller(link: &Link) -> impl AsyncFnOnce() -> u64 {
    let (over, calls) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicU64::new(0)),
    );
    let (link, told, counted) = (link.clone(), over.clone(), calls.clone());
    let calling = tokio::spawn(async move {
        while !told.load(Ordering::Relaxed) {
            check(&link).await;
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    async move || {
        over.store(true, Ordering::Relaxed);
        calling.await.expect("every call is answered");
        calls.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn a_link_ends_with_its_dialers_certificate() {
    let authority = Authority::new();
    let node = authority.node();
    echo(&node);
    let end = in_seconds(5);
    let identity = short_lived(&authority, Role::Client, "c1", end);
    let dialer = Endpoint::dialer(identity, LinkOptions::default()).unwrap();
    let link = node_link(&dialer, node.local_addr()).await;
    check(&link).await;
    let why = link.closed_for().await;
    assert!(SystemTime::now() >= end, "not before its time");
    assert_contains!(why, "the certificate of client 'c1' expired on 20");
    let again = dialer.connect(node.local_addr(), Role::Node, soon()).await;
    let Err(NetError::Handshake { why, .. }) = again else {
        panic!("{again:?}");
    };
    assert_matches!(why, HandshakeFault::Expired { .. });
}

#[tokio::test]
async fn a_link_ends_with_its_nodes_certificate() {
    let authority = Authority::new();
    let identity = short_lived(&authority, Role::Node, "n1", in_seconds(5));
    let node = Endpoint::bind(loopback(), identity, LinkOptions::default()).unwrap();
    echo(&node);
    let dialer = authority.dialer();
    let link = node_link(&dialer, node.local_addr()).await;
    check(&link).await;
    assert_eq!(link.closed_for().await, "this end closed it");
}

/// No call fails while both ends get new certificates and the old ones end.
#[tokio::test]
async fn calls_go_on_with_renewed_certificates() {
    let authority = Authority::new();
    let options = LinkOptions {
        reload_interval: Duration::from_millis(50),
        ..LinkOptions::default()
    };
    let end = in_seconds(8);
    let identity = short_lived(&authority, Role::Node, "n1", end);
    let node = Endpoint::bind(loopback(), identity, options.clone()).unwrap();
    echo(&node);
    let identity = short_lived(&authority, Role::Client, "c1", end);
    let dialer = Endpoint::dialer(identity, options).unwrap();
    let link = node_link(&dialer, node.local_addr()).await;
    let stop = caller(&link);
    // Renew the dialer's certificate first. It must find the node's new one by itself.
    for (role, name) in [(Role::Client, "c1"), (Role::Node, "n1")] {
        let dir = authority.dir_of(role, name);
        issue(&authority.path(), role, name, &dir).unwrap();
    }
    until("the old certificates are over", || {
        SystemTime::now() > end + Duration::from_secs(2)
    })
    .await;
    assert!(stop().await > 0);
    assert!(link.certificate().not_after > end + HOUR);
}

/// An authority is replaced in three steps: add the new one to every `ca.pem`, issue certificates
/// from it, and remove the old one. No call fails, on old or new links.
#[tokio::test]
async fn an_authority_is_replaced_under_calls() {
    let (old, new) = (Authority::new(), Authority::new());
    let (node, dialer) = (old.node(), old.dialer());
    echo(&node);
    let connect = async || {
        let link = node_link(&dialer, node.local_addr()).await;
        check(&link).await;
        link
    };
    let link = connect().await;
    let stop = caller(&link);
    let of_old = Endpoint::dialer(old.identity(Role::Client, "c2"), LinkOptions::default());
    let of_old = of_old.unwrap();

    let dirs = [(&node, Role::Node, "n1"), (&dialer, Role::Client, "c1")];
    let [old_ca, new_ca] =
        [&old, &new].map(|a| fs::read_to_string(a.path().join("ca.pem")).unwrap());
    let both = old_ca + &new_ca;
    for (endpoint, role, name) in dirs {
        fs::write(old.dir_of(role, name).join("ca.pem"), &both).unwrap();
        assert!(endpoint.reload().unwrap());
        connect().await;
    }
    // Issuing copies the authority's `ca.pem`, so that must contain both.
    fs::write(new.path().join("ca.pem"), &both).unwrap();
    for (endpoint, role, name) in dirs {
        issue(&new.path(), role, name, &old.dir_of(role, name)).unwrap();
        assert!(endpoint.reload().unwrap());
        connect().await;
    }
    let issued = Identity::load(&old.dir_of(Role::Node, "n1")).unwrap();
    until("the link shows the new certificates", || {
        *link.certificate() == *issued.certificate()
    })
    .await;
    for (endpoint, role, name) in dirs {
        fs::write(old.dir_of(role, name).join("ca.pem"), &new_ca).unwrap();
        assert!(endpoint.reload().unwrap());
        connect().await;
    }
    assert!(stop().await > 0);
    let refused = of_old.connect(node.local_addr(), Role::Node, soon()).await;
    assert!(refused.is_err(), "the old authority is gone");
}

//! Certificates that expire, are renewed and are revoked while a cluster runs.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use mneme_client::blocking::Client;
use mneme_client::{PathChoice, PullOptions};
use mneme_net::cert::issue_between;
use mneme_net::{Endpoint, HandshakeFault, Identity, LinkOptions, NetError, Role};
use mneme_tests::limits::pace;
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Fleet, Mneme, Trio, limits, wait_until};
use serde_json::json;

/// Gives client `ann` a certificate that is over at `end`.
fn issue_until(trio: &Fleet, end: SystemTime) {
    let (ca, out) = (trio.path("ca"), trio.path("certs/ann"));
    let begin = end - Duration::from_hours(1);
    issue_between(&ca, Role::Client, "ann", &out, begin, end).expect("a certificate");
}

fn client(trio: &Fleet, path: PathChoice) -> Client {
    mneme_tests::connect_with(&trio.path("ann.toml"), |config| config.path = path)
}

/// No pull or push fails while a certificate is renewed and the old one expires. If it is not
/// renewed, calls fail once it expires, on every path.
#[test]
fn calls_end_with_a_certificate_that_is_not_renewed() {
    let trio = Trio::start();
    let admin = trio.client();
    let all = Rows::create(&admin, hashed("emb", 1, sgd(1.0)));
    all.assign(&[0, 1, 2, 3], &[0.0; 4]);
    let _config = trio.principal("ann");
    trio.mneme().ok("grant emb ann write");

    let first = SystemTime::now() + Duration::from_secs(10);
    issue_until(&trio, first);
    let clients = [
        PathChoice::Auto,
        PathChoice::Quic,
        PathChoice::Tcp,
        PathChoice::Local,
    ]
    .map(|p| client(&trio, p));
    let second = first + Duration::from_secs(12);
    issue_until(&trio, second);
    let over = AtomicBool::new(false);
    let pushed = [(); 4].map(|()| AtomicU64::new(0));
    std::thread::scope(|scope| {
        for (key, (client, pushed)) in clients.iter().zip(&pushed).enumerate() {
            let (rows, key, over) = (Rows::open(client, "emb"), key as u64, &over);
            scope.spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    // Each gradient lowers the row by one.
                    rows.gradient(&[key], &[1.0]);
                    let count = pushed.fetch_add(1, Ordering::Relaxed) + 1;
                    assert_eq!(rows.pull(&[key]), [-(count as f32)], "client {key}");
                    pace();
                }
            });
        }
        wait_until(limits::SOON, "the end of the first certificate", || {
            SystemTime::now() > first + Duration::from_secs(2)
        });
        over.store(true, Ordering::Relaxed);
    });
    assert!(
        pushed
            .iter()
            .all(|pushed| pushed.load(Ordering::Relaxed) > 0)
    );

    // Open all tables first: once the first client has seen the expiry, the others cannot open any.
    let tables = clients
        .each_ref()
        .map(|client| client.table("emb").expect("it is granted"));
    for table in tables {
        let mut said = String::new();
        wait_until(limits::SOON, "a call that is refused", || {
            match table.pull_f32(&[0], &mut [0.0], &PullOptions::default()) {
                Ok(_) => false,
                Err(error) => {
                    said = error.to_string();
                    said.contains("expired on")
                }
            }
        });
        assert!(SystemTime::now() >= second, "too early: {said}");
    }
}

/// Dials servers directly with a client's certificate.
struct Dialer {
    runtime: tokio::runtime::Runtime,
    endpoint: Endpoint,
}

impl Dialer {
    fn new(trio: &Fleet, name: &str) -> Self {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let identity = Identity::load(&trio.path("certs").join(name)).expect("its files");
        let inside = runtime.enter();
        let endpoint = Endpoint::dialer(identity, LinkOptions::default()).expect("a socket");
        drop(inside);
        Self { runtime, endpoint }
    }

    /// Whether a server lets the dialer in; none while it does not answer.
    fn is_let_in(&self, role: Role, at: &str) -> Option<bool> {
        let at: SocketAddr = at.parse().expect("an address");
        let deadline = Instant::now() + Duration::from_secs(2);
        match self
            .runtime
            .block_on(self.endpoint.connect(at, role, deadline))
        {
            Ok(_) => Some(true),
            Err(NetError::Handshake { why, .. }) => {
                // A revocation that arrives during the handshake closes the link instead.
                let is_revoked = matches!(why, HandshakeFault::Revoked { .. });
                assert!(is_revoked || why.to_string().contains("revoked"), "{why}");
                Some(false)
            }
            Err(_) => None,
        }
    }
}

/// A revoked certificate is refused everywhere within seconds, also by a node that starts while the
/// catalogue is away. One that is issued later under the same name is good.
#[test]
fn a_revoked_certificate_is_refused_everywhere() {
    let mut trio = Trio::start();
    let (admin, ann) = (trio.mneme(), Mneme::on(trio.principal("ann")));
    let bob = Mneme::on(trio.principal("bob"));
    let rows = Rows::create(&trio.client(), hashed("emb", 1, sgd(1.0)));
    rows.assign(&[7], &[1.0]);
    admin.ok("grant emb ann read");
    let standing = [PathChoice::Auto, PathChoice::Quic].map(|path| client(&trio, path));
    for client in &standing {
        assert_eq!(Rows::open(client, "emb").pull(&[7]), [1.0]);
    }
    let (old, other) = (Dialer::new(&trio, "ann"), Dialer::new(&trio, "bob"));

    bob.refused(1, "cert revoke ann", &["permission denied", "client 'bob'"]);
    let revoked = admin.json("cert revoke ann");
    assert_eq!(
        (&revoked["name"], &revoked["role"]),
        (&json!("ann"), &json!(null))
    );
    assert_eq!(admin.json("cert revoked")["revoked"], json!([revoked]));
    let servers = [
        (Role::Catalogue, trio.catalogue().to_owned()),
        (Role::Node, trio.address(0)),
        (Role::Node, trio.address(1)),
    ];
    for (role, at) in &servers {
        wait_until(limits::SOON, "a refusal", || {
            old.is_let_in(*role, at) == Some(false)
        });
        assert_eq!(other.is_let_in(*role, at), Some(true), "{role} lets bob in");
    }
    for client in &standing {
        let table = client.table("emb");
        assert!(table.is_err(), "the catalogue closed its link");
    }
    ann.refused(1, "status", &["this end's certificate was revoked"]);

    // A node enforces a revocation before it has stored it.
    wait_until(limits::SOON, "the revocation on disk", || {
        let record = std::fs::read(trio.path("n1/revoked")).unwrap_or_default();
        record.windows(3).any(|name| name == b"ann")
    });
    // A restarted node remembers the revocation while the catalogue is down.
    trio.meta.kill();
    trio.restart(0);
    let (_, at) = &servers[1];
    wait_until(limits::READY, "an answer of the node", || {
        old.is_let_in(Role::Node, at).is_some()
    });
    assert_eq!(old.is_let_in(Role::Node, at), Some(false));
    assert_eq!(other.is_let_in(Role::Node, at), Some(true));
    trio.restart_meta();
    trio.nodes[0].line("ready");
    assert_eq!(
        old.is_let_in(Role::Catalogue, trio.catalogue()),
        Some(false)
    );

    let again = Mneme::on(trio.principal("ann"));
    let tables = again.json("table list");
    assert_eq!(tables["tables"][0]["name"], "emb");
    admin.ok("cert unrevoke ann");
    assert_eq!(admin.json("cert revoked")["revoked"], json!([]));
    for (role, at) in &servers {
        wait_until(limits::SOON, "the old certificate again", || {
            old.is_let_in(*role, at) == Some(true)
        });
    }
    admin.refused(1, "cert unrevoke ann", &["'ann'", "not revoked"]);
}

/// `status` tells when the certificates of nodes and members end.
#[test]
fn status_shows_when_certificates_end() {
    let trio = Trio::start();
    let year = |end: &serde_json::Value| end.as_str().map(|text| text.ends_with(" UTC"));
    wait_until(limits::SOON, "all ends", || {
        let status = trio.ok("status");
        let all = ["members", "nodes"].map(|kind| status[kind].as_array().cloned());
        let mut all = all.into_iter().flatten().flatten();
        all.all(|one| year(&one["certificate_expires"]) == Some(true))
    });
    assert!(!trio.mneme().ok("status").stdout.contains("expires"));
    // A node whose certificate is over in a day or so says so at its start, and `status` too.
    let (ca, out) = (trio.path("ca"), trio.path("certs/n1"));
    let end = SystemTime::now() + Duration::from_secs(100_000);
    issue_between(
        &ca,
        Role::Node,
        "n1",
        &out,
        end - Duration::from_secs(200_000),
        end,
    )
    .unwrap();
    wait_until(limits::SOON, "the node's warning", || {
        trio.nodes[0]
            .stderr()
            .contains("the certificate of node 'n1' expires on")
    });
    wait_until(limits::SOON, "the warning in the status", || {
        let status = trio.mneme().ok("status").stdout;
        status.contains("the certificate of node n1 expires on")
    });
}

//! The client's cache of hot rows, against real nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{ClientError, ClientSettings, Level, Missing, PathChoice, Refusal, Status};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, hashed, in_memory, sgd};
use mneme_tests::{Trio, wait_until};

fn caching(config: &Path) -> Client {
    let mut settings = ClientSettings::load(config).unwrap();
    (settings.config.path, settings.cache_bytes) = (PathChoice::Tcp, 1 << 20);
    Client::connect_with_settings(settings).unwrap()
}

/// I-8, I-13: hits are exact, follow the published version, and end with the grant.
#[test]
fn cached_rows_follow_versions_and_grants() {
    let trio = Trio::start();
    let admin = trio.client();
    let owned = Rows::create(&admin, in_memory(hashed("t", 1, sgd(1.0))));
    let keys: Vec<u64> = (0..200).collect();
    let client = caching(&trio.principal("ann"));
    admin.grant("t", "ann", Some(Level::Read)).unwrap();
    let rows = Rows::open(&client, "t");
    for value in [9.0, 1.0] {
        owned.assign(&keys, &[value; 200]);
        assert_eq!(rows.pull(&keys), [value; 200]);
    }
    assert_eq!(client.cache_stats().bytes, 0, "mutable rows are not cached");

    owned.table.seal(None).unwrap();
    wait_until(SOON, "hits", || {
        assert_eq!(rows.pull(&keys[..100]), [1.0; 100]);
        client.cache_stats().hits >= 100
    });
    for _ in 0..2 {
        let (_, statuses) = rows.pull_with(&[1, 777, 1], Missing::Default).unwrap();
        assert_eq!(statuses, [Status::Found, Status::Default, Status::Found]);
        assert!(rows.pull_with(&[1, 777], Missing::Error).is_err());
        assert!(rows.pull_with(&[1], Missing::Init).is_err());
    }

    owned.table.rollback_to_mutable(None).unwrap();
    owned.assign(&keys, &[2.0; 200]);
    owned.table.seal(None).unwrap();
    wait_until(SOON, "the new version", || {
        let pulled = rows.pull(&keys);
        assert!(pulled.iter().all(|value| *value == pulled[0]), "{pulled:?}");
        pulled[0] == 2.0
    });

    admin.grant("t", "ann", None).unwrap();
    let revoked = Instant::now();
    wait_until(SOON, "a refusal", || {
        let asked = revoked.elapsed();
        let pulled = rows.pull_with(&keys[..10], Missing::Default);
        assert!(pulled.is_err() || asked < Duration::from_secs(2));
        matches!(
            pulled,
            Err(ClientError::Refused(Refusal::NotPermitted { .. }))
        )
    });
}

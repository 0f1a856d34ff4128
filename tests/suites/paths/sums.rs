//! Sums of rows that the nodes add up: what travels, and what older nodes get.

use std::path::Path;

use mneme_client::blocking::Client;
use mneme_client::{ClientSettings, PathChoice, PushMode, PushSettings, TablePull};
use mneme_proto::sums::FIRST;
use mneme_tests::rows::{Rows, hashed, sgd, with_shards};
use mneme_tests::{Dev, Process, http};
use serde_json::json;

const KEYS: u32 = 2000;
const DIM: usize = 32;

/// Pushes a gradient of two bags for many keys, and pulls their sums.
fn train(config: &Path) {
    let mut settings = ClientSettings::load(config).expect("a configuration");
    settings.config.path = PathChoice::Tcp;
    let client = Client::connect_with_settings(settings).expect("a client");
    let rows = Rows::create(&client, with_shards(4, hashed("t", DIM as u32, sgd(1.0))));
    let keys = Vec::from_iter(0..KEYS.into());
    // Odd keys are in both bags.
    let terms = (0..KEYS).flat_map(|key| [FIRST, 1].into_iter().take(1 + key as usize % 2));
    let mut settings = PushSettings::default();
    settings.terms = Some(Vec::from_iter(terms).into());
    let bags = [[-1.0; DIM], [-2.0; DIM]].concat();
    let pushed = (rows.table).push_with_settings(PushMode::Gradient, &keys, &bags, &settings);
    assert_eq!(pushed.expect("a push").rows, u64::from(KEYS));
    let mut sums = [0.0; 2 * DIM];
    let pull = TablePull::sums(&rows.table, &keys, &[0, 3], &mut sums);
    assert!(client.pull_many(vec![pull])[0].is_ok());
    assert_eq!([sums[0], sums[DIM]], [5.0, 3995.0]);
}

#[test]
fn a_push_of_bags_sends_one_gradient_for_each_bag() {
    let mut dev = Dev::start_with(&["--nodes", "1"]);
    train(dev.config());
    let bytes = http::series(&dev.process().metrics(), "mneme_pushed_bytes_total");
    assert!(bytes.unwrap() < f64::from(KEYS) * 16.0, "{bytes:?}");
    let printed = dev.ok("pull t --keys 0,1,1,2 --offsets 0,3,4");
    let first = |bag: usize| &printed["sums"][bag][0];
    assert_eq!(
        json!([first(0), first(1), first(2)]),
        json!([7.0, 1.0, 0.0])
    );
    dev.refused("pull t --keys 0,1 --offsets 1", &["ascend from 0"]);
}

#[test]
#[ignore = "needs released binaries"]
fn a_node_of_the_last_release_sums_bags() {
    let binaries = std::env::var_os("MNEME_RELEASED").unwrap();
    let binary = std::env::split_paths(&binaries).last().unwrap();
    let data = tempfile::TempDir::new().unwrap();
    let mut dev = Process::of(&binary, "a released dev", Dev::arguments(data.path(), &[]));
    let ready = dev.line("ready");
    train(Path::new(ready.split_once("config=").unwrap().1.trim()));
    assert!(!dev.metrics().contains("alformed"));
}

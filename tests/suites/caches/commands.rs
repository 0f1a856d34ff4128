//! Caches and views through the Rust client and the command line.

use mneme_client::CacheOptions;
use mneme_tests::Trio;

#[test]
fn a_value_of_the_command_line_is_read_by_the_library() {
    let trio = Trio::start();
    let (mneme, file) = (trio.mneme(), trio.path("value"));
    let value = Vec::from_iter((0..200_000_u32).map(|n| (n % 251) as u8));
    std::fs::write(&file, &value).unwrap();
    let client = trio.client();
    let cache = client.create_cache("kv", &CacheOptions::new(16 << 20));
    let cache = cache.unwrap();
    mneme.ok(&["cache", "put", "kv", "block", file.to_str().unwrap()]);

    let (mut first, mut second) = (vec![0; 70_001], vec![0; 200_000]);
    let mut buffers = [&mut first[..], &mut second[..]];
    let got = cache.get(&["block"], &mut [&mut buffers[..]], None);
    assert_eq!(got.unwrap(), [Some(200_000)]);
    assert!([first, second].concat()[..200_000] == value);
    let described = mneme.json("cache describe kv");
    assert_eq!(described["values"], 1, "{described}");
    let touched = mneme.json("cache touch kv block none");
    assert_eq!(touched["touched"], serde_json::json!([true, false]));
    assert_eq!(mneme.json("cache describe kv"), described);

    mneme.ok("cache clear kv --deadline 30s");
    assert_eq!(cache.exists(&["block"], None).unwrap(), [false]);
}

/// A cache's futures are `Send`, because an inference engine's tasks move between threads.
#[test]
fn the_calls_of_a_cache_can_be_spawned() {
    fn is_send(_: impl Send) {}
    let _compiles = |cache: &mneme_client::Cache| {
        is_send(cache.put(&["a"], &[&[b"value"]], None));
        is_send(cache.get(&["a"], &mut [&mut [&mut [0; 5]]], None));
        is_send(cache.touch(&["a"], None));
        is_send(cache.locate(&["a"], None));
    };
}

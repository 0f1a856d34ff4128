//! libFuzzer over [`mneme_server::shard::fuzz::copy`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_server::shard::fuzz::copy(data));

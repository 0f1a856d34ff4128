//! libFuzzer over [`mneme_net::tcp::fuzz_records`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_net::tcp::fuzz_records(data));

//! libFuzzer over [`mneme_server::log::fuzz::wal`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_server::log::fuzz::wal(data));

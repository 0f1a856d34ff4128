//! libFuzzer over [`mneme_files::fuzz::hugectr`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_files::fuzz::hugectr(data));

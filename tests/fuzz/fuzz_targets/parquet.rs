//! libFuzzer over [`mneme_files::fuzz::parquet`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_files::fuzz::parquet(data));

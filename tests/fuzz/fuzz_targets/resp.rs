//! libFuzzer over [`mneme_gateway::fuzz`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_gateway::fuzz(data));

//! libFuzzer over [`mneme_memory::device::fuzz::directory`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_memory::device::fuzz::directory(data));

//! libFuzzer over [`mneme_net::rdma::fuzz_segments`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mneme_net::rdma::fuzz_segments(data));

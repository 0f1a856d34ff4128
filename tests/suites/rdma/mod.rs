//! RDMA on simulated cards, and on a host without a device. `vm/rdma.rs` has the kernel's verbs.

/// Runs tests again on the cards of the named providers. By themselves they run on mlx5.
macro_rules! also_on {
    ($($provider:ident $rules:ident),*: $tests:tt) => {$(also_on!($provider $rules $tests);)*};
    ($provider:ident $rules:ident [$($test:ident,)*]) => {
        mod $provider {$(
            #[test]
            fn $test() {
                crate::rdma::rig::PROVIDER.set(mneme_tests::cards::$rules);
                super::$test();
            }
        )*}
    };
    // The second list has the tests that need frames over RDMA.
    ([$($test:ident,)*] $(and [$($with_frames:ident,)*])?) => {
        also_on!(irdma IRDMA, ionic IONIC: [$($test,)*]);
        also_on!(bnxt_re BNXT_RE [$($test,)* $($($with_frames,)*)?]);
    };
}

mod absent;
mod cards;
mod device;
mod faults;
mod fences;
mod gpu;
mod net;
mod processes;
mod replicas;
mod rig;
mod rows;

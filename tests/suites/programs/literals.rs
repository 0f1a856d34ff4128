//! A program that names every field of the structs that users build, and every variant of the
//! exhaustive enums. It stops compiling if one of them grows. Do not adapt it: put the new setting
//! into a builder or a `#[non_exhaustive]` type, as CONTRIBUTING.md says.

use mneme_client::{
    ClientConfig, Dtype, PathKind, PullOptions, PushOptions, RowSchema, TableKind, TableSpec,
    TableState,
};
use mneme_server::NodeOptions;

/// Takes a value apart and builds it again, naming the same fields both times.
macro_rules! rebuilt {
    ($value:expr, $type:ident { $($field:ident),* }) => {{
        let $type { $($field),* } = $value;
        $type { $($field),* }
    }};
}

#[test]
fn structs_have_the_fields_of_release_0_2_0() {
    let spec = TableSpec::new("t", TableKind::Hashed, RowSchema::single(Dtype::F32, 1));
    let again = rebuilt!(
        spec.clone(),
        TableSpec {
            name,
            tenant,
            kind,
            schema,
            shards,
            optimizer,
            init,
            seed,
            default_value,
            padding_key,
            rounding,
            master,
            engram,
            limits,
            durability,
            key_type,
            tier,
            rdma_reads
        }
    );
    assert_eq!(again, spec);
    let _: fn(PullOptions) -> _ = |options| {
        rebuilt!(
            options,
            PullOptions {
                missing,
                with_state,
                deadline,
                path
            }
        )
    };
    let _: fn(PushOptions) -> _ = |options| {
        rebuilt!(
            options,
            PushOptions {
                step,
                with_state,
                deadline,
                path
            }
        )
    };
    let _: fn(ClientConfig) -> _ = |config| {
        rebuilt!(
            config,
            ClientConfig {
                catalogue,
                identity,
                tenant,
                deadline,
                connect_timeout,
                coalesce_us,
                busy_poll_us,
                io_threads,
                path,
                rdma,
                rdma_hints,
                segmentation_offload,
                devices,
                interrupt,
                shared_interrupt
            }
        )
    };
    let _: fn(NodeOptions) -> _ = |options| {
        rebuilt!(
            options,
            NodeOptions {
                listen,
                advertise,
                catalogue,
                pools,
                data,
                checkpoint_after,
                identity,
                domain,
                http,
                metrics_names,
                threads,
                busy_poll,
                local,
                rdma,
                links
            }
        )
    };
}

#[test]
fn enums_have_the_variants_of_release_0_2_0() {
    let is_remote = |path| match path {
        PathKind::Local => false,
        PathKind::Rdma | PathKind::Quic => true,
    };
    let is_served = |state| match state {
        TableState::Mutable | TableState::Sealed => true,
        TableState::Creating | TableState::Lost | TableState::Loading => false,
    };
    assert!(is_remote("quic".parse().unwrap()) && is_served("sealed".parse().unwrap()));
}

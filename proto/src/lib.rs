//! The types that mneme's processes exchange (ids, table schemas, maps, frames, refusals) and the
//! arithmetic that they must all agree on (`mix64`, dense addressing, number formats).
//!
//! Every other crate calls this crate. The crate does no I/O, has no async and no unsafe code, and
//! reads no clock. What it promises: decoding checks every length against [`limits`] before
//! anything is allocated (I-12), and encodings are fixed by golden bytes in `tests/api/golden.rs`.

#![forbid(unsafe_code)]

mod attached;
pub mod backup;
pub mod batch;
#[doc(hidden)]
pub mod bundle;
pub mod cache;
pub mod capacity;
pub mod codec;
pub mod control;
#[doc(hidden)]
pub mod conversion;
pub mod dense;
pub mod dtype;
mod durability;
pub mod engram;
#[doc(hidden)]
pub mod first_version;
pub mod frame;
mod frozen;
pub mod fuzz;
pub mod grant;
pub mod grantee;
pub mod health;
pub mod heartbeat;
pub mod holders;
pub mod ids;
pub mod init;
pub mod layout;
pub mod limits;
pub mod lineage;
pub mod maintenance;
pub mod map;
#[doc(hidden)]
pub mod map_update;
pub mod medium;
pub mod member;
pub mod mix64;
pub mod moves;
mod node_control;
pub mod numeric;
pub mod optimizer;
pub mod packed;
#[doc(hidden)]
pub mod publish;
pub mod quantization;
pub mod quota;
pub mod rdma;
pub mod readable;
pub mod records;
pub mod recovery;
pub mod refusal;
#[doc(hidden)]
pub mod refusal_code;
pub mod released;
pub mod repository;
pub mod retention;
pub mod revocation;
pub mod schema;
mod schema_error;
pub mod scrub;
pub mod since;
pub mod snapshot;
pub mod status;
pub mod string_ids;
pub mod table_limits;
pub mod table_options;
#[doc(hidden)]
pub mod tags;
pub mod tenant;
pub mod traffic;
pub mod translation;
pub mod version;
pub mod views;
pub mod wire1;
pub mod wire2;
pub mod wire3;
#[doc(hidden)]
pub mod wire4;
#[doc(hidden)]
pub mod wire5;
pub mod words;

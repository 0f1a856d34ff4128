//! The types that mneme's processes exchange (ids, table schemas, maps, frames, refusals) and the
//! arithmetic that they must all agree on (`mix64`, dense addressing, number formats).
//!
//! Every other crate calls this crate. The crate does no I/O, has no async and no unsafe code, and
//! reads no clock. What it promises: decoding checks every length against [`limits`] before
//! anything is allocated (I-12), and encodings are fixed by golden bytes in `tests/api/golden`.
//!
//! The sources lie in three folders, each of which imports only those before it: `rows`, `frames`
//! and `messages`. Their modules are all reached from the crate's root.

#![forbid(unsafe_code)]

mod frames;
pub mod fuzz;
pub mod ids;
pub mod limits;
mod messages;
pub mod packed;
pub mod readable;
mod rows;
pub mod since;
pub mod tags;
pub mod version;

pub use frames::sums;
pub use frames::{batch, frame, views};
use messages::{attached, node_control};
pub use messages::{
    backup, cache, capacity, codec, control, grant, grantee, health, heartbeat, holders, lineage,
    maintenance, map, member, moves, quota, rdma, records, recovery, refusal, repository,
    revocation, scrub, snapshot, status, table_options, tenant, traffic, words,
};
pub use messages::{bundle, first_version, map_update, publish, refusal_code};
pub use rows::{conversion, pooling};
pub use rows::{
    dense, dtype, engram, init, layout, medium, mix64, numeric, optimizer, quantization, retention,
    schema, string_ids, table_limits,
};
use rows::{durability, schema_error};

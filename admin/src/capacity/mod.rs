//! Checks whether rows fit, before the first row is sent. Nodes check again when they store the
//! rows.

mod cluster;
mod free_memory;
mod nodes;
mod quota;
mod sizes;

pub use cluster::check_cluster;
pub(crate) use free_memory::{await_heartbeats, check_needs, retry_if_emptied};
pub(crate) use nodes::{
    Growth, Incoming, check_version_room, ensure_version_fits, for_replacement, for_spooled_keys,
    has_bad_blocks, plan_version, scrub_if_on_disk,
};
pub use nodes::{for_keys, for_version};
pub(crate) use quota::{
    keys_within_quota, mean_id_bytes, mean_id_cost, quota_cost, replacement_bytes, with_ids,
    within_limits,
};
pub use sizes::{check_copies, check_tier, disk_table_bytes, free_bytes, page_bytes, table_bytes};

//! Checks whether rows fit, before the first row is sent. Nodes check again when they store the
//! rows.

mod cluster;
mod nodes;
mod quota;
mod room;
mod sizes;

pub use cluster::check_cluster;
pub(crate) use nodes::{Growth, Incoming, for_replacement, make_room_for_version, plan_version};
pub use nodes::{for_keys, for_version};
pub(crate) use quota::{
    keys_within_quota, mean_id_bytes, quota_cost, replacement_bytes, with_ids, within_limits,
};
pub(crate) use room::{await_heartbeats, check_needs, retry_if_emptied};
pub use sizes::{check_copies, check_tier, disk_table_bytes, free_bytes, page_bytes, table_bytes};

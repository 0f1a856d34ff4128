//! Checks whether rows fit, before the first row is sent. Nodes check again when they store the
//! rows.

mod cluster;
mod nodes;
mod quota;
mod sizes;

pub use cluster::check_cluster;
pub use nodes::{for_keys, for_version};
pub(crate) use nodes::{for_replacement, for_replacement_of, plan_version, plan_version_of};
pub(crate) use quota::{keys_within_quota, quota_bytes, replacement_bytes, within_limits};
pub use sizes::{check_copies, check_tier, free_bytes, page_bytes, table_bytes};

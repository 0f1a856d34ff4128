//! Reports on a cluster and its tables. Each serializes to the JSON that its command prints with
//! `--json`, and has a text form for people, made with [`text`].
//!
//! `mneme-admin` exports them, and programs use its names. They ask through `mneme_client`, and
//! change nothing. No row passes through this crate, so releases do not optimize it.

#![forbid(unsafe_code)]

mod access;
mod bundles;
mod caches;
mod copies;
mod description;
mod holders;
pub mod limits;
mod maintenance;
mod outage;
mod problems;
mod recovery;
mod remaining;
mod retention;
mod scrub;
mod status;
mod tables;
mod tenants;
pub mod text;
mod traffic;
mod versions;

pub use access::{Access, AccessEntry, AccessReason};
pub use bundles::BundleReport;
pub use caches::{CacheDescription, CacheLine, ValuePlace};
pub use copies::Verification;
pub use description::Settings;
pub use description::{Description, engram_lines};
pub use holders::{Views, holders_text, still_held};
pub use maintenance::time;
pub use maintenance::{Obstacle, Upkeep};
pub use problems::NodeProblems;
pub use recovery::Recovery;
pub use remaining::Remaining;
pub use scrub::Scrub;
pub use status::{Status, state_word};
pub use tables::{TableLine, kind_word, list_text};
pub use tables::{rows_of, tier_word};
pub use tenants::{TenantLine, tenants_text};
pub use traffic::{ClientRates, ClientTable, NamedRates, Rates, TableRates, Traffic};
pub use versions::VersionNotes;

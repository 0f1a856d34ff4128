//! Reports on a cluster, its tables and their rows. Each serializes to the JSON that its command
//! prints with `--json`, and has a text form for people.

mod access;
mod bundles;
mod caches;
mod copies;
mod description;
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
mod traffic;
mod versions;
mod whereabouts;

pub use access::{Access, AccessEntry, AccessReason};
pub use bundles::BundleReport;
pub use caches::{CacheDescription, CacheLine, ValuePlace};
pub use copies::Verification;
#[doc(hidden)]
pub use description::Settings;
pub use description::{Description, engram_lines};
pub(crate) use maintenance::time;
pub use maintenance::{Obstacle, Upkeep};
pub use problems::NodeProblems;
pub use recovery::Recovery;
pub use remaining::Remaining;
pub use scrub::Scrub;
pub use status::{Status, state_word};
pub(crate) use tables::rows_of;
pub use tables::{TableLine, kind_word, list_text};
pub use tenants::{TenantLine, tenants_text};
pub use traffic::{ClientRates, ClientTable, NamedRates, Rates, TableRates, Traffic};
#[doc(hidden)]
pub use versions::VersionNotes;
pub use whereabouts::Whereabouts;

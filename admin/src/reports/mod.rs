//! Reports on a cluster, its tables and their rows. Each serializes to the JSON that its command
//! prints with `--json`, and has a text form for people.

mod whereabouts;

pub use mneme_reports::{
    Access, AccessEntry, AccessReason, BundleReport, CacheDescription, CacheLine, ClientRates,
    ClientTable, Description, NamedRates, NodeProblems, Obstacle, Rates, Recovery, Remaining,
    Scrub, Status, TableLine, TableRates, TenantLine, Traffic, Upkeep, ValuePlace, Verification,
    engram_lines, kind_word, list_text, state_word, tenants_text,
};
#[doc(hidden)]
pub use mneme_reports::{Settings, VersionNotes};
pub(crate) use mneme_reports::{rows_of, time};
pub use whereabouts::Whereabouts;

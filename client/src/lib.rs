//! The client: pulls and pushes rows by key over the cheapest path, without involving the
//! catalogue.
//!
//! ```no_run
//! use mneme_client::{ClientSettings, PullOptions, PushMode, PushOptions, blocking::Client};
//!
//! # fn main() -> Result<(), mneme_client::ClientError> {
//! // The cluster that MNEME_CONFIG names, or else that of the last `mneme dev`.
//! let client = Client::connect_with_settings(ClientSettings::discover()?)?;
//! let items = client.table("items")?;
//! let keys = [7, 42, 7];
//! let mut rows = vec![0.0; keys.len() * items.spec().schema.dim() as usize];
//! let statuses = items.pull_f32(&keys, &mut rows, &PullOptions::default())?;
//! println!("{statuses:?}"); // in request order; a repeated key fills every position
//!
//! let gradients = vec![0.1; rows.len()];
//! items.push(PushMode::Gradient, &keys, &gradients, &PushOptions::default())?; // one step a key
//! # Ok(())
//! # }
//! ```
//!
//! [`Client`] and [`Table`] are async and cheap to clone; [`blocking`] has the same calls for
//! threads. Called by `cli`, `python` and users' programs.
//!
//! What it promises:
//!
//! * A warm pull asks nothing of the catalogue; a node's refusal, or the catalogue's watch, makes
//!   the map be refreshed (I-9). A pull of a sealed table sees one generation (I-8).
//! * A push is checked whole before anything is sent, and takes effect exactly once, whatever is
//!   retried (I-2). A push that fails at its deadline names the keys that were not applied or are
//!   in doubt, and [`Table::resume`] finishes it.
//! * Every call has a deadline, until which pulls and pushes are retried. An error says what was
//!   waited for, and where. Futures may be dropped at any time: no other call notices, and no
//!   session keeps a gap.
//!
//! Rows of Engram layers can also be looked up by the tokens of a text: [`Table::engram`].
//! [`Table::view`] maps sealed rows without a copy. A [`Cache`] holds values of any size by name.
//! A [`Bundle`] gives each request all tables of one model (I-16).
//!
//! # Where what is
//!
//! * `client`, `table`, `many`, `blocking`, `bundles`, `engram`, `caches`, `views`: the public API.
//!   `config`, `options`, `error`: its settings, arguments, results and errors.
//! * `pull`: takes a call's tables through their stages, with one frame for each node.
//!   `row_cache`: keeps hot rows of sealed tables in the client.
//! * `push`: merges, orders, numbers and sends, so that each part takes effect once.
//! * `versions`: versions of sealed tables: loaded, sealed, published, rolled back.
//!   `snapshots`: repositories, and the requests by which `mneme_admin` takes snapshots.
//! * `maps`: the cached map of each table, and how it follows the catalogue. `router`: routes a key
//!   to its shard and node.
//! * `counts`, `stats`: what calls have done. `call_log`: the event of a slow or failed one.
//!   `log_queue`: the log of Python and C.
//! * `retry`: whether a failed call is tried again.
//! * `paths`: which path a call takes, and the paths: frames by QUIC, RDMA or a Unix socket, rows
//!   read in place or by RDMA READ.
//! * `cluster`: links to the catalogue and to nodes.
//!
//! Each module imports only those listed below it. The state machines do no I/O: `pull::plan`,
//! `pull::stages`, `push::merge`, `push::dispatcher`, `maps::follow`, `retry`, `paths::choice`,
//! `paths::lease`.

#![forbid(unsafe_code)]
// The simulation runs this crate, so time and randomness must come from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(target_endian = "big")]
compile_error!("rows and frames are little-endian and are lent to callers in place");

#[cfg(test)]
#[macro_use]
#[path = "../../tests/src/assertions.rs"]
mod assertions;
mod audit;
mod backups;
// It owns a runtime and a thread; the simulation runs the async client.
#[allow(clippy::disallowed_methods)]
pub mod blocking;
mod buffers;
mod bundles;
mod caches;
mod call_log;
mod client;
mod clock;
mod cluster;
mod config;
mod counts;
mod create_options;
#[doc(hidden)] // shared with the command line
pub mod discovery;
mod engram;
mod error;
mod interrupt;
#[doc(hidden)]
pub mod large;
mod lateness;
pub mod limits;
#[doc(hidden)] // for bindings
pub mod log_queue;
mod maintenance;
mod many;
mod maps;
mod new_tenants;
mod node_removal;
mod observe;
mod options;
mod overload;
mod paths;
mod pull;
mod push;
mod registered;
mod retention;
mod retry;
mod room;
mod router;
mod row_cache;
mod settings;
mod shared_map;
mod signal;
mod snapshots;
mod stats;
mod switches;
mod table;
mod task;
mod tenants;
#[cfg(test)]
mod testing;
mod versions;
mod view_access;
mod view_lease;
mod views;

#[doc(hidden)] // for `mneme_gpu`
pub use blocking::follow::SwitchListener;
pub use buffers::RowBuffer;
pub use bundles::reader::{Bundle, BundleVersion};
pub use bytes::Bytes;
#[doc(hidden)] // the simulation of caches runs it
pub use caches::protocol as cache_protocol;
pub use caches::{Cache, CacheOptions, CacheReport, ValueLocation};
pub use client::Client;
pub use config::{CONFIG_VARIABLE, ClientConfig, ConfigError, Span, TENANT_DEFAULT};
pub use create_options::CreateOptions;
pub use engram::{Engram, Shape, Ticket, Tokens, Vocabulary};
pub use error::{
    ClientError, Fate, NodeFault, PartFate, PushFailure, Unavailable, UnavailableKeys,
};
#[doc(hidden)]
pub use interrupt::ignore_interrupts_on_this_thread;
pub use interrupt::{Interrupt, SharedInterrupt};
#[doc(hidden)]
pub use many::{PullFailure, pull_many, pull_many_into};
pub use many::{TablePull, TablePush};
pub use mneme_net::rdma::{DeviceChoice, DeviceMemory, Rdma, RdmaError};
pub use mneme_net::tcp::TcpMode;
pub use mneme_net::{CatalogueError, CertError, HostPort, NetError};
pub use mneme_proto::backup::{CatalogueBackup, LastSnapshot};
pub use mneme_proto::cache::{CacheGeometry, CacheUsage};
pub use mneme_proto::control::{
    ClusterStatus, MemberRole, MemberStatus, NodeStatus, PoolReport, SealedReplica, SealedVersion,
    TableCopies, TableSummary, TableVersions,
};
pub use mneme_proto::engram::{
    EngramGeometry, EngramLayer, EngramModel, EngramSpec, VocabularyDigest,
};
pub use mneme_proto::frame::{Missing, PushMode, Status};
pub use mneme_proto::grant::{Grant, Level};
pub use mneme_proto::health::{ClusterHealth, NodeProblem, StagedVersion, TableNotes};
pub use mneme_proto::holders::ViewHolder;
pub use mneme_proto::ids::{NodeId, ShardIndex, TableGeneration, TableId};
pub use mneme_proto::maintenance::{
    ClusterSettings, Maintenance, MaintenanceStatus, MoveCause, MoveGroup, StopObstacle, Versions,
};
pub use mneme_proto::map::{PathKind, TableMap, TableState, Tier, TierChoice};
pub use mneme_proto::quantization::Quantization;
pub use mneme_proto::refusal::Refusal;
pub use mneme_proto::repository::{Repository, RepositoryChange};
pub use mneme_proto::retention::{Eviction, Retention, RetentionCounts, RetentionReport};
pub use mneme_proto::schema::{
    Adam, Decay, Dtype, EpsForm, Initializer, Optimizer, Plane, Rounding, RowSchema, SchemaError,
    StatePart, StepBy, TableKind, TableSpec,
};
pub use mneme_proto::string_ids::{KeyType, string_key};
pub use mneme_proto::table_limits::TableLimits;
pub use mneme_proto::table_options::{RowSeed, TableOptions};
pub use mneme_proto::tenant::{Quota, TenantChange, TenantLimits, TenantStatus, TenantUsage};
pub use mneme_proto::traffic::TableTraffic;
pub use node_removal::NodeRemoval;
pub use options::{
    ChangeReport, Keys, PartialPull, PathChoice, PathReport, PullOptions, PushOptions, PushReport,
    Transport, Values, WhereReport,
};
#[doc(hidden)]
pub use overload::{Delivered, InFlight};
pub use paths::adapter::RdmaStats;
pub use paths::frames::rdma_features::RdmaFeatureTest;
pub use paths::frames::rdma_test::RdmaPortTest;
#[doc(hidden)]
pub use paths::frames::together::together;
#[doc(hidden)] // the simulation counts leases with it
pub use paths::lease;
#[doc(hidden)]
pub use pull::in_place::InPlace;
pub use push::PushOrder;
pub use registered::{DeviceBuffer, Registered};
#[doc(hidden)]
pub use room::check_room;
pub use router::MapError;
pub use row_cache::CacheStats;
pub use settings::{ClientSettings, PushSettings};
pub use stats::{CallStats, ClientStats, NodeStats, TableStats};
pub use table::Table;
pub use table::describe::{ShardReport, TableReport};
#[doc(hidden)]
pub use table::gate::{AskedKeys, Gate, Refused, admit};
pub use table::missing::MissingShard;
pub use table::recover::{RecoveredShard, RecoveryReport};
pub use table::scan::{Partition, Scan, ScanRows};
pub use table::scrub::{ScrubReport, ScrubbedNode};
pub use table::verify::{Verdict, VerifiedCopy, VerifiedShard, VerifyReport};
pub use versions::PublishReport;
#[doc(hidden)]
pub use versions::checks::{RowCounts, VersionChecks, check_version_rows};
pub use versions::load::{LoadAt, LoadRows, Loader};
pub use views::View;

/// The doc tests compile the Rust blocks of the manual's page on this crate.
#[cfg(doctest)]
#[doc = include_str!("../../docs/rust.md")]
struct RustGuide;

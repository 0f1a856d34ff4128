//! Imports, exports, snapshots and reports: what the command line does to a cluster, as a library.
//!
//! ```no_run
//! use mneme_admin::{Export, Import};
//! use mneme_client::{ClientSettings, blocking::Client};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect_with_settings(ClientSettings::from_env()?)?;
//! let imported = Import::new("items", "items.npz").create(true).run(&client)?;
//! println!("{} rows, keys from {:?}", imported.rows, imported.key_column);
//! Export::new("items.safetensors").run(&client.table("items")?)?;
//! # Ok(())
//! # }
//! ```
//!
//! * [`import`] and [`export`] move rows between files and tables. [`capacity`] checks that they
//!   fit.
//! * [`EngramImport`] loads the n-gram rows of a model's checkpoint.
//! * [`Publish`] makes a sealed version from the rows of another table, and a [`VersionJob`] from
//!   the rows that many processes write.
//! * [`NewBundleVersion`] ships the tables of a model together, and [`Prune`] drops old ones.
//! * [`Erase`] removes rows from tables and all their versions.
//! * [`snapshots`] takes, restores and deletes snapshots, and writes the delta between two.
//! * [`backup`] writes and reads backups of the catalogue.
//! * [`reports`] describes the cluster, its tables and the place of a row. [`text`] formats them.
//!   Both come from `mneme_reports`.
//! * `bulk`, which is private, has the sources, the sinks and the copy loop that move rows.
//!   `version`, also private, is the one loader of sealed versions.
//!
//! The command line and the Python package call this crate. The crate uses `mneme_client` and
//! `mneme_files`, prints nothing and handles no signals. An import that is refused for its file,
//! its keys or a lack of memory has changed nothing. A failed export leaves its file unchanged.

#![forbid(unsafe_code)]

pub mod backup;
mod bulk;
mod bundles;
pub mod capacity;
mod definition;
mod engram;
mod erase;
mod error;
pub mod export;
pub mod import;
mod incomplete;
pub mod keyed;
pub mod limits;
pub mod missing;
mod moves;
mod progress;
mod publish;
mod removals;
pub mod reports;
mod s3;
mod setters;
pub mod snapshots;
mod version;

pub use bulk::Quantized;
pub use bundles::{
    KeptVersion, NewBundleVersion, OpenBundleVersion, Prune, Pruned, PublishedBundle,
};
#[doc(hidden)]
pub use definition::{Definition, Meaning};
pub use engram::{EngramExport, EngramImport};
pub use erase::{Erase, Erased, ErasedTable};
pub use error::{AdminError, ExportError, Refused};
pub use export::{Export, Exported};
pub use import::{Import, Imported};
pub use mneme_files::{FileError, OnDuplicate, RowKeys};
pub use mneme_reports::text;
pub use mneme_reports::{Views, holders_text, still_held};
#[doc(hidden)]
pub use moves::set_cluster;
pub use moves::{Awaited, MoveWait};
pub use progress::Progress;
#[doc(hidden)]
pub use publish::publish_bytes;
pub use publish::{JobOptions, Publish, Receipt, TaskWriter, VersionJob};
pub use removals::Removals;
pub use version::{Merged, Published};

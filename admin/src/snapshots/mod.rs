//! Snapshots as a caller sees them: taken, restored, listed, verified and deleted.
//!
//! ```no_run
//! use mneme_admin::snapshots::{Place, Restore, Snapshot, Snapshots};
//! use mneme_client::{ClientSettings, blocking::Client};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect_with_settings(ClientSettings::from_env()?)?;
//! let place = Place::Directory("checkpoints".into());
//! let snapshot = Snapshot::new(["users", "items"], place.clone()).name("step-100");
//! let pending = snapshot.since("latest").begin(&client)?;
//! // Pushes from here on are not in the snapshot.
//! println!("{} rows", pending.wait()?.rows);
//! Snapshots::open(&client, &place)?.prune(3)?;
//! Restore::new(place.at("step-100")).replace(true).run(&client)?;
//! # Ok(())
//! # }
//! ```
//!
//! The rows of a directory pass through the client. The nodes write and read a repository
//! themselves, and execute the client's other requests about it.

mod create;
mod delta;
mod error;
mod lanes;
mod parallel;
mod place;
mod reports;
mod repositories;
mod restore;
mod series;
mod stored;

pub use create::all::SnapshotAll;
pub use create::{PendingSnapshot, Snapshot};
pub use delta::{DeltaExport, DeltaExported};
pub use error::SnapshotError;
pub use mneme_proto::snapshot::{Removed, SnapshotInfo, SnapshotState};
pub use parallel::is_interrupted_worker;
pub use place::{Place, SnapshotRef};
pub use reports::{
    Created, CreatedAll, LeftOut, Restored, RestoredTable, Verified, list_text, removed_text,
};
pub use repositories::{
    AddedRepository, ListedRepository, NewRepository, add_repository, list_repositories,
};
pub use restore::Restore;
pub(crate) use restore::staging::{Earlier, StagedRows, Staging};
pub use stored::Snapshots;

/// The name of the threads that work for a snapshot or a restore.
pub const THREAD_NAME: &str = "mneme-snapshot";

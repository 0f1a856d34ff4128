//! Watches the node's disk. Everything here that touches the disk runs on a thread of its own, so
//! the heartbeats go on while it hangs.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_host::blocking::spawn_blocking;
use mneme_host::clock;
use mneme_proto::health::{NodeProblem, Sickness};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Node;
use super::catalogue::CatalogueConnection;
use super::directory::DataDir;
use crate::disk_health::Stalls;
use crate::limits::{DISK_LOOK_INTERVAL, DISK_PROBE_INTERVAL};
use crate::resources::check_disk;

type Fault = Option<(Sickness, String)>;

impl Node {
    /// Keeps the engine's view of the disk current, until the node stops.
    pub(super) async fn watch_disk(self: Arc<Self>) {
        let mut stalls = Stalls::default();
        let mut probed = None;
        let mut syncs = 0;
        let mut probe: Option<JoinHandle<Fault>> = None;
        let mut measuring: Option<JoinHandle<()>> = None;
        let mut due = clock::now();
        let mut has_synced = false;
        loop {
            if probe.is_none() && clock::now() >= due {
                due = clock::now() + DISK_PROBE_INTERVAL;
                let is_proven = has_synced && probed.is_none();
                let directory = Arc::clone(&self.storage.directory);
                probe = Some(spawn_blocking(move || check(&directory, !is_proven)));
                let caches = Arc::clone(&self.engine().cache_dir);
                if caches.is_open() && measuring.as_ref().is_none_or(JoinHandle::is_finished) {
                    measuring = Some(spawn_blocking(move || caches.measure()));
                }
            }
            sleep(DISK_LOOK_INTERVAL).await;
            let board = &self.catalogue.health;
            board.set_progress(self.storage.progress.load(Ordering::Relaxed));
            board.set_problem(NodeProblem::CACHE_DISK, self.engine().cache_dir.problem());
            if let Some(ended) = probe.take_if(|probe| probe.is_finished()) {
                probed = ended.await.ok().flatten();
            }
            let now = self.log().figures().syncs;
            has_synced = std::mem::replace(&mut syncs, now) != now;
            let log_waits = self.log().waits_for_disk();
            let health = stalls.check(probe.is_some(), log_waits, has_synced, probed.as_ref());
            let before = self.engine().disk_health.send_replace(health.clone());
            let kind = |fault: &Fault| fault.as_ref().map(|fault| fault.0);
            match health.fault {
                same if kind(&same) == kind(&before.fault) => {}
                Some((_, what)) => tracing::error!("{what}"),
                None => tracing::info!("the disk works again"),
            }
        }
    }

    /// Stores the catalogue's history, and reports files that are damaged or in the folder `aside`,
    /// until the node stops.
    pub(super) async fn keep_records(self: Arc<Self>) {
        loop {
            (self.catalogue.health).set_problem(NodeProblem::DAMAGED_FILE, self.damage());
            let catalogue = Arc::clone(&self.catalogue);
            let storage = Arc::clone(&self.storage);
            // If `store_and_report` has panicked, the panic hook has printed that already.
            let _ = spawn_blocking(move || store_and_report(&catalogue, &storage.directory)).await;
            sleep(DISK_PROBE_INTERVAL).await;
        }
    }
}

/// Returns a fault if the disk is full, or if `writes` is set and a test write fails.
fn check(directory: &DataDir, writes: bool) -> Fault {
    if let Err(full) = check_disk(directory.root()) {
        return Some((Sickness::DiskFull, full));
    }
    let error = writes.then(|| directory.probe())?.err()?;
    Some(match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            let what = format!("the disk under its --data is full: {error}");
            (Sickness::DiskFull, what)
        }
        _ => {
            let what = format!("the disk under its --data fails: {error}: check it");
            (Sickness::DiskFailed, what)
        }
    })
}

fn store_and_report(catalogue: &CatalogueConnection, directory: &DataDir) {
    if let Err(error) = catalogue.follower.store() {
        tracing::debug!(%error, "the catalogue's history is not stored yet");
    }
    let aside = directory.names_aside().unwrap_or_default();
    let what = (!aside.is_empty()).then(|| {
        format!(
            "it keeps rows that the catalogue does not know, until you delete them from the folder \
             `aside` of its --data: {}",
            aside.join(", ")
        )
    });
    catalogue.health.set_problem(NodeProblem::FILES_ASIDE, what);
}

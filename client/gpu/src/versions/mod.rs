//! Follows the published version of a table, and has it registered with a GPU in the background.
//! All lookups of one client and GPU share that. No lock is held during a call of the driver.

mod registered;

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use mneme_client::blocking::Table;
use mneme_client::{ClientError, Refusal};
use mneme_host::sync::lock;
use mneme_proto::ids::Revision;

pub(crate) use registered::Registered;

use crate::device::{Device, in_background};
use crate::error::GpuError;
use crate::limits::RETRY_PAUSES;

#[derive(Debug)]
pub(crate) struct Follower {
    device: &'static Device,
    table: Table,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    current: Option<Arc<Registered>>,
    /// The last map that was found to list the regions of `current`.
    listed_in: Option<Revision>,
    /// How often the process may have been paused, and how often before the map was last fetched.
    doubts: u64,
    doubts_settled: u64,
    is_working: bool,
    failure: Option<Failure>,
}

/// The last attempt, if it has failed. The next one comes after a pause, or with another map.
#[derive(Debug)]
struct Failure {
    map: Revision,
    at: Instant,
    pause: Duration,
    why: String,
}

impl Follower {
    /// The follower of a table.
    pub(crate) fn of(device: &'static Device, table: &Table) -> Arc<Self> {
        static ALL: Mutex<Vec<Weak<Follower>>> = Mutex::new(Vec::new());
        let mut all = lock(&ALL);
        all.retain(|own| own.strong_count() > 0);
        let is_same =
            |own: &Arc<Self>| std::ptr::eq(own.device, device) && own.table.is_same(table);
        let found = all.iter().filter_map(Weak::upgrade).find(is_same);
        found.unwrap_or_else(|| {
            let (table, progress) = (table.clone(), Mutex::default());
            let made = Arc::new(Self {
                device,
                table,
                progress,
            });
            all.push(Arc::downgrade(&made));
            made
        })
    }

    /// Withholds the version until the catalogue has confirmed it. A paused process hears of no
    /// publish, and the direct way makes no request that a node could refuse.
    pub(crate) fn doubt(&self) {
        lock(&self.progress).doubts += 1;
    }

    /// Whether a version is being registered or confirmed.
    pub(crate) fn is_working(&self) -> bool {
        lock(&self.progress).is_working
    }

    /// Why the last version could not be registered.
    pub(crate) fn failure(&self) -> Option<String> {
        Some(lock(&self.progress).failure.as_ref()?.why.clone())
    }

    /// The version that the GPU may read now. If there could be one, work on it begins.
    pub(crate) fn current(self: &Arc<Self>) -> Option<Arc<Registered>> {
        let (table, mut progress) = (&self.table, lock(&self.progress));
        let (map, _) = table.cached_version();
        let is_known = progress.listed_in.replace(map) == Some(map);
        let may_view = table.may_view();
        progress.current.take_if(|own| {
            let is_listed = is_known || table.lists(&own.view);
            !(may_view && is_listed && own.switches == table.version_switches() && own.lasts())
        });
        if progress.current.is_some() && progress.doubts == progress.doubts_settled {
            return progress.current.clone();
        }
        progress
            .failure
            .take_if(|last| last.map != map || !may_view);
        let is_due = (progress.failure.as_ref()).is_none_or(|last| last.at.elapsed() >= last.pause);
        if may_view && is_due && !progress.is_working {
            let (follower, doubts, has_version) =
                (self.clone(), progress.doubts, progress.current.is_some());
            progress.is_working = in_background(move || follower.work(doubts, has_version)).is_ok();
        }
        None
    }

    /// Confirms the version that there is, or registers one.
    fn work(self: &Arc<Self>, doubts: u64, has_version: bool) {
        let table = &self.table;
        let made = if has_version {
            table
                .fetch_map()
                .map(|()| None)
                .map_err(|error| self.failed(error))
        } else {
            self.register()
        };
        let mut progress = lock(&self.progress);
        progress.is_working = false;
        let last = progress.failure.take();
        let error = match made {
            Ok(made) => {
                progress.current = made.map(Arc::new).or(progress.current.take());
                progress.listed_in = None;
                progress.doubts_settled = doubts;
                return;
            }
            Err(error) => error,
        };
        let (name, why) = match &error {
            GpuError::Pull { table, error } => (table.clone(), error.to_string()),
            other => (table.spec().name.clone(), other.to_string()),
        };
        let is_elsewhere = matches!(&error, GpuError::Pull { error, .. }
            if matches!(error.refusal(), Some(Refusal::Mode { .. })));
        if is_elsewhere || last.is_some() {
            tracing::debug!(table = %name, %why, "the GPU cannot read the table itself");
        } else {
            tracing::warn!(table = %name, %why, "the GPU cannot read the table, so a thread pulls");
        }
        let [first, longest] = RETRY_PAUSES;
        progress.failure = Some(Failure {
            map: table.cached_version().0,
            at: Instant::now(),
            pause: last.map_or(first, |last| longest.min(2 * last.pause)),
            why,
        });
    }

    /// `None` if the table has switched meanwhile, or its lookups have ended.
    fn register(self: &Arc<Self>) -> Result<Option<Registered>, GpuError> {
        let table = &self.table;
        if !self.device.report.registers_read_only {
            return Err(GpuError::Invalid(
                "this GPU cannot register read-only memory".into(),
            ));
        }
        let view = table.yielding_view().map_err(|error| self.failed(error))?;
        let (switches, generation) = (table.version_switches(), view.generation());
        if table.cached_version().1 != generation {
            return Ok(None);
        }
        if !table.lists(&view) {
            return Err(GpuError::Invalid(
                "its map does not list its memory yet".into(),
            ));
        }
        let is_wanted = || table.version_switches() == switches && Arc::strong_count(self) > 1;
        Registered::new(self.device, view, switches, is_wanted)
    }

    fn failed(&self, error: ClientError) -> GpuError {
        GpuError::pull(self.table.spec().name.clone(), error)
    }
}

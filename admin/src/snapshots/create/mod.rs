//! Takes a snapshot: fixes each shard's *point* (the moment whose rows are saved), and writes the
//! files in the background. The *place* is the target directory or repository. A *lane* streams
//! some of a node's shards into one file. The *base* is the snapshot that an incremental one builds
//! on.

pub(super) mod all;
mod attempts;

use std::num::NonZeroU32;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mneme_client::blocking::Client;
use mneme_host::sort::SharedSort;
use mneme_proto::ids::{Epoch, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{PlaceRequest, SnapshotId, SnapshotState, StoredShard, Written};
use mneme_proto::tenant::split_name;
use mneme_snapshot::{Chain, LATEST, Manifest, StoredTable, make_directory};

use super::lanes::RemoteLanes;
use super::parallel::{Tally, no_thread};
use super::{Created, Place, SnapshotError, SnapshotRef, Snapshots, THREAD_NAME};
use crate::Progress;
use crate::limits::{ABANDON_WAIT, FULL_SNAPSHOT_EVERY, HAND_OVER_PAUSE};
use crate::setters::setters;

/// A snapshot to be taken, with the options of `mneme snapshot create`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Snapshot {
    tables: Vec<String>,
    place: Place,
    name: Option<String>,
    since: Option<String>,
    full_every: Option<NonZeroU32>,
    group: Option<String>,
    deadline: Option<Duration>,
}

/// A snapshot whose points are fixed, and whose files are being written. The work goes on if this
/// is dropped, for as long as the process runs and the client is not closed.
#[derive(Debug)]
#[must_use]
pub struct PendingSnapshot {
    name: String,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    tally: Tally,
    outcome: Mutex<Option<Result<Created, SnapshotError>>>,
    ended: Condvar,
}

/// What the background thread needs to finish a snapshot.
struct Job {
    snapshots: Snapshots,
    /// The manifest, still without shards.
    manifest: Manifest,
    lanes: RemoteLanes,
    /// The tables, with the epochs of their shards when the lanes were planned.
    epochs: Vec<(TableId, Vec<Epoch>)>,
    warnings: Vec<String>,
}

impl Snapshot {
    /// A snapshot of these tables of the client's tenant. A directory is created if it is missing.
    pub fn new(tables: impl IntoIterator<Item = impl Into<String>>, to: Place) -> Self {
        Self {
            tables: tables.into_iter().map(Into::into).collect(),
            place: to,
            name: None,
            since: None,
            full_every: None,
            group: None,
            deadline: None,
        }
    }

    /// The snapshot's name, which must be new in its place. By default it is made from the time.
    pub fn name<'a>(self, name: impl Into<Option<&'a str>>) -> Self {
        let name = name.into().map(str::to_owned);
        Self { name, ..self }
    }

    /// Writes only the rows that differ from this snapshot in the same place. `latest` stands for
    /// the newest one that has all the tables; without any, the snapshot is a full one.
    pub fn since<'a>(self, since: impl Into<Option<&'a str>>) -> Self {
        let since = since.into().map(str::to_owned);
        Self { since, ..self }
    }

    setters! {
        /// Makes every Nth snapshot since `latest` a full one; N is 14 by default. Deleted rows
        /// stay in the files that incremental snapshots share, until the snapshots before a full
        /// one are deleted.
        pub fn full_every(impl Into<Option<NonZeroU32>>);
        /// The deadline of each request to a node once the points are fixed. `None` stands for
        /// [`LONG_STEP_DEADLINE`](crate::limits::LONG_STEP_DEADLINE).
        pub fn deadline(Option<Duration>);
    }

    /// Whether `latest`, the newest snapshot, may be the base of another incremental snapshot.
    fn continues(&self, latest: &Manifest) -> bool {
        let most = self.full_every.map_or(FULL_SNAPSHOT_EVERY, NonZeroU32::get);
        latest.own_chain().is_some_and(|chain| chain.length < most)
    }

    /// Opens the place to a group of users first: see [`Snapshots::share`]. Files in a directory
    /// are private to their owner otherwise.
    pub fn group<'a>(self, group: impl Into<Option<&'a str>>) -> Self {
        let group = group.into().map(str::to_owned);
        Self { group, ..self }
    }

    /// Starts the snapshot, and returns once every shard has fixed its point in time. The snapshot
    /// has all pushes acknowledged before the call, and none made after it. A later retry would
    /// break that promise, so unlike [`Snapshot::run`] this outlasts only a hand-over
    /// within the call.
    ///
    /// # Errors
    /// A table, the place or the base does not exist or is not granted; the name is taken; a shard
    /// is not served.
    pub fn begin(&self, client: &Client) -> Result<PendingSnapshot, SnapshotError> {
        let began = Instant::now();
        let (job, total_rows) = loop {
            let mut job = self.plan(client)?;
            let error = match job.announce().and_then(|()| job.lanes.begin()) {
                Ok(rows) => break (job, rows),
                Err(error) => error,
            };
            job.abandon();
            let is_refused = matches!(
                error.refusal(),
                Some(Refusal::Unavailable { .. } | Refusal::NotServed { .. })
            );
            let is_in_time = began.elapsed() < client.config().deadline;
            if !(is_refused && is_in_time && job.has_met_hand_over(client)) {
                return Err(error);
            }
            thread::sleep(HAND_OVER_PAUSE);
        };
        let name = job.manifest.name.clone();
        let shared = Arc::new(Shared {
            tally: Tally::new(total_rows),
            outcome: Mutex::default(),
            ended: Condvar::new(),
        });
        let own = Arc::clone(&shared);
        let begin_time = began.elapsed();
        let client = client.clone();
        let tables = job.lanes.table_ids();
        let finish = move || {
            let outcome = job.finish(&own.tally, begin_time);
            if outcome.is_ok() {
                client.note_snapshot(began, tables, None);
            }
            *own.outcome.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome);
            own.ended.notify_all();
        };
        let thread = thread::Builder::new().name(THREAD_NAME.into());
        thread.spawn(finish).map_err(|error| no_thread(&error))?;
        Ok(PendingSnapshot { name, shared })
    }

    fn check_names(&self) -> Result<(), SnapshotError> {
        let bare = |at: usize| split_name(&self.tables[at], "").1;
        let is_repeated = |at: &usize| (0..*at).any(|other| bare(other) == bare(*at));
        if let Some(at) = (0..self.tables.len()).find(is_repeated) {
            let why = format!(
                "table '{}' is named twice: tables of one name need a snapshot each, also if they \
                 are of different tenants",
                bare(at)
            );
            return Err(SnapshotError::Options(why));
        }
        if self.tables.is_empty() {
            return Err(SnapshotError::Options("a snapshot needs a table".into()));
        }
        Ok(())
    }

    /// Looks up the tables and the base. It changes nothing but the place's directory.
    fn plan(&self, client: &Client) -> Result<Job, SnapshotError> {
        self.check_names()?;
        let snapshots = self.open(client)?;
        let serving = |name: &String| {
            let table = client.table(name)?;
            let served = table.serving_nodes();
            table.check_restored()?;
            served
        };
        let served: Vec<_> = self.tables.iter().map(serving).collect::<Result<_, _>>()?;
        let read = |name: String| snapshots.manifest(Some(&name), &[]);
        let base = match self.prepare_place(&snapshots)? {
            Some(SnapshotRef { name: None, .. }) => {
                let latest = snapshots.newest_of(snapshots.list()?, &self.tables);
                (latest.map(read).transpose()?).filter(|latest| self.continues(latest))
            }
            named => named.and_then(|since| since.name).map(read).transpose()?,
        };
        let mut job = self.job(client, snapshots, base.as_ref());
        for (position, (map, nodes)) in served.into_iter().enumerate() {
            let table = StoredTable::of(&map);
            let bases = base_shards(base.as_ref(), &table, &mut job.warnings);
            let each = RemoteLanes::per_node(&job.snapshots, self.tables.len(), nodes.len());
            job.lanes.add(position, &map, nodes, each, bases);
            job.manifest.tables.push(table);
            let epochs = map.shards.iter().map(|set| set.epoch);
            job.epochs.push((map.table, epochs.collect()));
        }
        Ok(job)
    }

    /// Opens the place through the nodes that are alive now.
    fn open(&self, client: &Client) -> Result<Snapshots, SnapshotError> {
        Ok(Snapshots::open(client, &self.place)?.deadline(self.deadline))
    }

    /// Creates a job that has no tables yet.
    fn job(&self, client: &Client, snapshots: Snapshots, base: Option<&Manifest>) -> Job {
        let id = SnapshotId(rand::random());
        let now = SystemTime::now();
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Job {
            snapshots,
            manifest: Manifest {
                name: self.name.clone().unwrap_or_else(|| name_at(now, id)),
                id,
                created_ms: since_epoch.as_millis() as u64,
                since: base.map(|base| base.name.clone()),
                needs: Default::default(),
                written_bytes: 0,
                tables: Vec::new(),
                all: None,
                chain: base.and_then(Manifest::own_chain).map(|chain| Chain {
                    length: chain.length.saturating_add(1),
                    ..chain
                }),
            },
            lanes: RemoteLanes::new(client, id, self.deadline),
            epochs: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Creates the place's directory and shares it. Returns the base, whose name is parsed first.
    fn prepare_place(&self, snapshots: &Snapshots) -> Result<Option<SnapshotRef>, SnapshotError> {
        let since = self.since.as_deref().map(|since| self.base_of(since));
        let since = since.transpose()?;
        if self.full_every.is_some() && since.as_ref().is_none_or(|since| since.name.is_some()) {
            let why = "--full-every needs --since latest";
            return Err(SnapshotError::Options(why.into()));
        }
        if let Place::Directory(path) = &self.place {
            let file = path.display().to_string();
            make_directory(path).map_err(|cause| mneme_snapshot::Error::Io { file, cause })?;
        }
        let group = self.group.as_deref();
        group.map_or(Ok(()), |group| snapshots.share(group))?;
        Ok(since)
    }

    /// Parses the base snapshot `since`: a bare name, or `PLACE@NAME` in this snapshot's place.
    fn base_of(&self, since: &str) -> Result<SnapshotRef, SnapshotError> {
        if since == LATEST || !since.contains(['@', '/']) {
            return Ok(self.place.at(since));
        }
        let base: SnapshotRef = since.parse()?;
        if base.place.is_same(&self.place) {
            return Ok(base);
        }
        Err(SnapshotError::Options(format!(
            "an incremental snapshot shares files with its base, so it goes to {}, not to {}",
            base.place, self.place
        )))
    }
}

/// A name such as `20260301-120005-9f3a`: the time in UTC, and the start of the id.
fn name_at(time: SystemTime, id: SnapshotId) -> String {
    let text = mneme_net::date::utc(time).replace(['-', ':'], "");
    format!("{:.16}{:.4}", text.replace(' ', "-"), id.to_string())
}

/// The table's shards in the base, if there is one. If the rows cannot be compared shard by shard,
/// it adds a warning and returns none.
fn base_shards<'a>(
    base: Option<&'a Manifest>,
    table: &StoredTable,
    warnings: &mut Vec<String>,
) -> &'a [StoredShard] {
    let Some(base) = base else { return &[] };
    let own = base.table(&table.spec.full_name());
    let why = match own.or_else(|| base.table(&table.spec.name).filter(|_| base.all.is_none())) {
        None => "lacks it",
        Some(old) if !old.has_rows_like(&table.spec) || old.shape() != table.shape() => {
            "has other columns or optimizer state"
        }
        Some(old) if old.spec.shards != table.spec.shards => "has another number of shards",
        Some(old) => return &old.shards,
    };
    let table = &table.spec.full_name();
    let base = &base.name;
    warnings.push(format!(
        "table '{table}' was written in full, because snapshot '{base}' {why}"
    ));
    &[]
}

impl Job {
    /// Whether a shard is changing its primary, or may have since the lanes were planned.
    fn has_met_hand_over(&self, client: &Client) -> bool {
        self.epochs.iter().any(|(table, planned)| {
            client.table_by_id(*table).is_ok_and(|table| {
                let map = table.map();
                map.moves.moves.iter().any(|running| running.hands_over)
                    || map.shards.iter().map(|set| &set.epoch).ne(planned)
            })
        })
    }

    /// Records in the place that the snapshot has begun.
    fn announce(&self) -> Result<(), SnapshotError> {
        let request = PlaceRequest::Begin {
            id: self.manifest.id,
            name: self.manifest.name.clone(),
            base: self.manifest.since.clone(),
        };
        self.snapshots.execute(request).map(drop)
    }

    fn finish(mut self, tally: &Tally, begin_time: Duration) -> Result<Created, SnapshotError> {
        let snapshot = self.snapshots.reference(&self.manifest.name);
        let thread = thread::Builder::new().name(THREAD_NAME.into());
        let place = self.snapshots.clone();
        let listing = thread.spawn(move || place.list());
        let written = self.lanes.write(&self.snapshots, tally);
        self.lanes.end();
        // After a failure, do not wait for the listing: the place may be unreachable.
        let listing = listing.ok().filter(|_| written.is_ok());
        let earlier = listing.and_then(|listing| listing.join().ok()?.ok());
        // Snapshots are ordered by date, so date this one last, even if this host's clock is slow.
        for info in earlier.iter().flatten() {
            if info.state == SnapshotState::Complete {
                let after_ms = info.created_ms.saturating_add(1);
                self.manifest.created_ms = self.manifest.created_ms.max(after_ms);
            }
        }
        if let Ok(written) = &written {
            self.warnings.extend(self.lanes.full_shard_warning(written));
        }
        if let Err(error) = written.and_then(|written| self.commit(written)) {
            self.abandon();
            return Err(error.during(format!("snapshot {snapshot} was aborted")));
        }
        let info = self.manifest.info();
        let shards = self.manifest.tables.iter().flat_map(|table| &table.shards);
        Ok(Created {
            snapshot,
            name: info.name,
            tables: info.tables,
            rows: info.rows,
            since: info.since,
            written_rows: shards.map(|shard| shard.written_rows).sum(),
            written_bytes: info.written_bytes,
            begin_ms: begin_time.as_micros() as f64 / 1e3,
            warnings: self.warnings,
            listed_names: super::reports::listed_names(&self.manifest, self.snapshots.own_tenant()),
        })
    }

    fn commit(&mut self, lanes: Vec<(usize, Written)>) -> Result<(), SnapshotError> {
        let manifest = &mut self.manifest;
        for (table, written) in lanes {
            manifest.tables[table].shards.extend(written.shards);
            manifest.needs.extend(written.needs);
            manifest.written_bytes += written.bytes;
        }
        for table in &mut manifest.tables {
            table.shards.shared_sort_by_key(|shard| shard.shard);
        }
        if self.snapshots.executors() > 1 {
            // Find a live node first, because the commit cannot be retried at another node.
            self.snapshots.execute(PlaceRequest::Check)?;
        }
        let write = |file, bytes| {
            let request = PlaceRequest::WritePart { file, bytes };
            self.snapshots.execute(request).map(drop)
        };
        let manifest = manifest
            .encode()
            .or_else(|_| manifest.encode_in_parts(write))?;
        let Err(error) = self.snapshots.execute(PlaceRequest::Commit { manifest }) else {
            return Ok(());
        };
        // A node that has not answered may have written the manifest.
        let is_in_doubt = matches!(error, SnapshotError::Node { .. }) && error.refusal().is_none();
        let stored = is_in_doubt.then(|| Manifest::read(&self.snapshots, &self.manifest.name));
        match stored {
            Some(Ok(Some(stored))) if stored.id == self.manifest.id => Ok(()),
            _ => Err(error),
        }
    }

    /// Ends the lanes and removes the files. If that fails, the snapshot stays unfinished.
    fn abandon(&mut self) {
        self.lanes.end();
        let snapshots = self.snapshots.clone().deadline(Some(ABANDON_WAIT));
        let _ = snapshots.abandon(self.manifest.id);
    }
}

impl PendingSnapshot {
    /// The snapshot's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The rows that have been read so far.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.shared.tally.progress()
    }

    /// Cancels the snapshot, unless it is nearly complete. Its files are removed.
    pub fn cancel(&self) {
        self.shared.tally.stop();
    }

    /// Waits up to `timeout`, and returns whether [`PendingSnapshot::wait`] would return at once.
    #[must_use]
    pub fn wait_for(&self, timeout: Duration) -> bool {
        let Shared { outcome, ended, .. } = &*self.shared;
        let outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = ended.wait_timeout_while(outcome, timeout, |outcome| outcome.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.is_some()
    }

    /// Waits until all files are durable and the snapshot can be restored.
    ///
    /// # Errors
    /// The place has failed or is too slow, or a shard has changed its primary. There is no
    /// snapshot then, and earlier ones are untouched.
    pub fn wait(self) -> Result<Created, SnapshotError> {
        let Shared { outcome, ended, .. } = &*self.shared;
        let outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = ended.wait_while(outcome, |outcome| outcome.is_none());
        let outcome = waited.unwrap_or_else(PoisonError::into_inner).take();
        outcome.expect("the wait has ended")
    }
}

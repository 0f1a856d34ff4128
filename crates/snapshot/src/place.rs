//! Begins, commits, lists and deletes the snapshots of one *place*: a directory or an S3 prefix. A
//! *base* is the earlier snapshot on which an incremental one builds.
//!
//! Writers and deleters take no lock. Each first makes its own change visible, and then looks for
//! the other's, so at least one of them notices a conflict:
//!
//! * A writer announces its snapshot, and then checks that its base still exists. It writes the
//!   manifest, and then checks that the announcement still exists.
//! * A deleter removes a manifest or an announcement. It then lists the data files, the
//!   announcements and the manifests, in that order, and frees what none of them needs. It reads
//!   announcements and manifests twice: if another deleter has removed a base in between, the
//!   second reading finds the writer that builds on it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use mneme_proto::schema::validate_name;
use mneme_proto::snapshot::{
    FileId, PlaceRequest, PlaceResponse, Removed, SnapshotId, SnapshotInfo, SnapshotState,
    StoredFile,
};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::limits::{
    MANIFEST_BYTES_MAX, PRUNE_THREADS, READ_BYTES_MAX, STAGING_KEPT, UNFINISHED_KEPT,
};
use crate::manifest::Manifest;
use crate::read::{Files, verify};
use crate::store::{ANNOUNCEMENT_END, DATA, MANIFEST_END, Store, name_of};

/// Stands for the newest complete snapshot, so no snapshot may have this name.
pub const LATEST: &str = "latest";

/// The prefix of the name of an unfinished snapshot that carries the rows of a version.
pub const STAGING: &str = "staging-";

/// The age at which a prune removes the unfinished snapshot of this name.
#[must_use]
pub fn kept_unfinished(name: &str) -> Duration {
    if name.starts_with(STAGING) {
        STAGING_KEPT
    } else {
        UNFINISHED_KEPT
    }
}

/// The contents of `ID.unfinished`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Announcement {
    name: String,
    created_ms: u64,
    /// The principal that began the snapshot.
    caller: String,
    /// The base, and the snapshots whose files the base uses.
    needs: BTreeSet<SnapshotId>,
}

/// All that a place holds, except for data files.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    unfinished: BTreeMap<SnapshotId, Announcement>,
    /// The oldest first.
    complete: Vec<Manifest>,
    /// The names of the manifests that cannot be read, with the reason.
    damaged: Vec<(String, String)>,
}

fn now_ms() -> u64 {
    let since = mneme_host::clock::wall().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

pub(crate) fn announcement_of(id: SnapshotId) -> String {
    format!("{id}{ANNOUNCEMENT_END}")
}

/// The snapshot that wrote a data file, and whether it is a finished `.rows` file. Returns `None`
/// for a file that no snapshot wrote.
fn owner_of(file: &str) -> Option<(SnapshotId, bool)> {
    let parts: Vec<&str> = file.split('.').collect();
    let ([id, lane, kind] | [id, lane, kind, _, "tmp"]) = parts[..] else {
        return None;
    };
    let is_data =
        lane.parse::<u32>().is_ok() && ["rows", "index", "catalogue", "part"].contains(&kind);
    let id = SnapshotId::parse(id).filter(|_| is_data)?;
    Some((id, kind == "rows" && parts.len() == 3))
}

impl Store {
    /// Executes a request of the principal `caller`. Access has been checked before.
    ///
    /// # Errors
    /// [`Error`].
    pub fn execute(&self, caller: &str, request: PlaceRequest) -> Result<PlaceResponse, Error> {
        match request {
            PlaceRequest::Check => drop(self.list("")?),
            PlaceRequest::List => return Ok(PlaceResponse::List(self.contents()?.infos())),
            PlaceRequest::Read {
                file,
                offset,
                bytes,
            } => {
                let bytes = self.read(&file, offset, bytes.min(READ_BYTES_MAX).into())?;
                return Ok(PlaceResponse::Bytes(bytes));
            }
            PlaceRequest::Verify { shard, shape } => verify(self, &shard, shape)?,
            PlaceRequest::Begin { id, name, base } => self.begin(caller, id, name, base)?,
            PlaceRequest::Commit { manifest } => self.commit(caller, &manifest)?,
            PlaceRequest::Abandon { id } => self.abandon(caller, id)?,
            PlaceRequest::Share { group } => self.share(&group)?,
            PlaceRequest::Probe(step) => return self.probe(step).map(PlaceResponse::Probed),
            PlaceRequest::WriteCatalogue { id, backup } => self.write_catalogue(id, &backup)?,
            PlaceRequest::WritePart { file, bytes } => {
                self.check_caller(caller, &self.announced(file.snapshot)?)?;
                self.put(&name_of(&StoredFile::Part(file))?, &bytes, true)?;
            }
            PlaceRequest::Survey(asked) => {
                return crate::survey(self, *asked).map(PlaceResponse::Counts);
            }
            PlaceRequest::Delete { names } => {
                return self.delete(names).map(PlaceResponse::Removed);
            }
            PlaceRequest::Prune { keep, dry_run } => {
                return self.prune(keep, dry_run).map(PlaceResponse::Removed);
            }
        }
        Ok(PlaceResponse::Done)
    }

    /// The error for a name that no snapshot here has.
    #[must_use]
    pub fn unknown(place: &str, name: &str) -> Error {
        Error::Refused(format!(
            "no snapshot '{name}' in {place}: see `mneme snapshot list {place}`"
        ))
    }

    fn taken(&self, name: &str) -> Error {
        let place = self.place();
        Error::Refused(format!(
            "snapshot '{name}' exists already in {place}: choose another name, or delete it"
        ))
    }

    fn announcement(&self, id: SnapshotId) -> Result<Option<Announcement>, Error> {
        let bytes = self.read_named(&announcement_of(id), 0, READ_BYTES_MAX.into())?;
        // An announcement is not synced, so a power failure may have left it empty.
        let unreadable = |_| Announcement {
            name: id.to_string(),
            ..Announcement::default()
        };
        Ok(bytes.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_else(unreadable)))
    }

    /// The announcement of a snapshot that is being written.
    pub(crate) fn announced(&self, id: SnapshotId) -> Result<Announcement, Error> {
        self.announcement(id)?.ok_or_else(|| {
            Error::Refused(format!(
                "{} is missing: the snapshot was deleted meanwhile, or the nodes do not all see \
                 the same directory",
                self.describe(&announcement_of(id))
            ))
        })
    }

    fn check_caller(&self, caller: &str, announced: &Announcement) -> Result<(), Error> {
        if announced.caller == caller {
            return Ok(());
        }
        let name = &announced.name;
        let place = self.place();
        let why = format!("snapshot '{name}' in {place} was begun by another principal");
        Err(Error::Refused(why))
    }

    fn begin(
        &self,
        caller: &str,
        id: SnapshotId,
        name: String,
        base: Option<String>,
    ) -> Result<(), Error> {
        if name == LATEST {
            let why =
                format!("'{LATEST}' is reserved for the newest snapshot: choose another name");
            return Err(Error::Refused(why));
        }
        let manifest = StoredFile::Manifest(name.clone());
        if self.read(&manifest, 0, 1)?.is_some() {
            return Err(self.taken(&name));
        }
        let read = |name: &str| {
            Manifest::read(self, name)?.ok_or_else(|| Self::unknown(self.place(), name))
        };
        let base = base.as_deref().map(read).transpose()?;
        let needs = base
            .iter()
            .flat_map(|base| base.needs.iter().chain([&base.id]));
        let announcement = Announcement {
            name,
            created_ms: now_ms(),
            caller: caller.to_owned(),
            needs: needs.copied().collect(),
        };
        let bytes = serde_json::to_vec(&announcement).expect("it holds only plain values");
        // `begin` must be quick, and only the snapshot of a job continues after a crash.
        let is_durable = announcement.name.starts_with(STAGING);
        self.put(&announcement_of(id), &bytes, is_durable)?;
        match base {
            Some(base) if read(&base.name)?.id != base.id => {
                Err(Self::unknown(self.place(), &base.name))
            }
            _ => Ok(()),
        }
    }

    fn commit(&self, caller: &str, bytes: &[u8]) -> Result<(), Error> {
        let manifest = Manifest::decode_whole(self, "the manifest that was sent", bytes)?;
        let announced = self.announced(manifest.id)?;
        self.check_caller(caller, &announced)?;
        if manifest.name != announced.name || !manifest.needs.is_subset(&announced.needs) {
            let why = format!("snapshot '{}' changed meanwhile: try again", announced.name);
            return Err(Error::Refused(why));
        }
        let file = name_of(&StoredFile::Manifest(manifest.name.clone()))?;
        match self.put(&file, bytes, true) {
            Err(Error::Io { cause, .. }) if cause.kind() == ErrorKind::AlreadyExists => {
                return Err(self.taken(&manifest.name));
            }
            other => other?,
        }
        if self.announcement(manifest.id)?.is_none() {
            self.remove(&file)?;
            return self.announced(manifest.id).map(drop);
        }
        // The snapshot is complete. If this fails, deleting the snapshot removes the announcement.
        let _ = self.remove(&announcement_of(manifest.id));
        Ok(())
    }

    fn abandon(&self, caller: &str, id: SnapshotId) -> Result<(), Error> {
        let Some(announced) = self.announcement(id)? else {
            return Ok(());
        };
        self.check_caller(caller, &announced)?;
        self.remove(&announcement_of(id))?;
        self.free(Some(id), &mut Removed::default())
    }

    /// Removes the `.rows` and `.index` files of a lane (a group of shards) that failed while the
    /// caller wrote them. If the removal fails, the next deletion frees them.
    pub fn discard(&self, lane: FileId) {
        for file in [StoredFile::Rows(lane), StoredFile::Index(lane)] {
            let _ = name_of(&file).and_then(|name| self.remove(&name));
        }
    }

    /// Lists again to confirm that a manifest or announcement that was not found is really deleted.
    /// A starting server may answer "not found" by mistake, which must not free a snapshot's data.
    pub(crate) fn check_gone(&self, file: &str) -> Result<(), Error> {
        if self.list("")?.iter().all(|(other, _)| other != file) {
            return Ok(());
        }
        let path = self.describe(file);
        let why = format!("{path} is listed, but not found: try again");
        Err(Error::Refused(why))
    }

    pub(crate) fn contents(&self) -> Result<Contents, Error> {
        self.contents_by(|name| Manifest::read(self, name))
    }

    /// As [`Store::contents`], without the tables of large manifests, which take much memory.
    fn outline(&self) -> Result<Contents, Error> {
        self.contents_by(|name| {
            let file = StoredFile::Manifest(name.into());
            let bytes = self.read(&file, 0, MANIFEST_BYTES_MAX as u64)?;
            bytes
                .map(|bytes| Manifest::decode(&self.path(&file), &bytes))
                .transpose()
        })
    }

    fn contents_by(
        &self,
        read: impl Fn(&str) -> Result<Option<Manifest>, Error>,
    ) -> Result<Contents, Error> {
        let mut contents = Contents::default();
        for (file, _) in self.list("")? {
            let id = file.strip_suffix(ANNOUNCEMENT_END);
            if let Some(id) = id.and_then(SnapshotId::parse) {
                match self.announcement(id)? {
                    Some(found) => drop(contents.unfinished.insert(id, found)),
                    None => self.check_gone(&file)?,
                }
            }
        }
        // List again, so that a snapshot committed meanwhile is seen as unfinished or complete.
        for (file, _) in self.list("")? {
            // Other programs leave files such as `._first.snapshot`.
            let name = file.strip_suffix(MANIFEST_END);
            let Some(name) = name.filter(|name| validate_name("name", name).is_ok()) else {
                continue;
            };
            match read(name) {
                Ok(Some(manifest)) => contents.complete.push(manifest),
                Ok(None) => self.check_gone(&file)?,
                Err(error @ Error::Io { .. }) => return Err(error),
                Err(error) => contents.damaged.push((name.to_owned(), error.to_string())),
            }
        }
        let age = |manifest: &Manifest| (manifest.created_ms, manifest.name.clone());
        contents.complete.sort_by_key(age);
        // A killed job may have retaken its snapshot under the same name. List the unfinished
        // attempt under its id instead, so that deleting one never deletes the other.
        for (id, announced) in &mut contents.unfinished {
            let mut complete = contents.complete.iter();
            if complete.any(|other| other.name == announced.name && other.id != *id) {
                announced.name = id.to_string();
            }
        }
        Ok(contents)
    }

    fn delete(&self, names: Vec<String>) -> Result<Removed, Error> {
        let contents = self.contents()?;
        let infos = contents.infos();
        let is_unknown = |name: &&String| infos.iter().all(|info| info.name != **name);
        if let Some(name) = names.iter().find(is_unknown) {
            return Err(Self::unknown(self.place(), name));
        }
        let unfinished = contents.unfinished.iter();
        let unfinished = unfinished.filter(|(_, announced)| names.contains(&announced.name));
        let unfinished: Vec<_> = unfinished.map(|(id, _)| *id).collect();
        let mut removed = Removed::default();
        self.remove_all(&names, &unfinished, &mut removed)?;
        removed.removed = names;
        Ok(removed)
    }

    fn prune(&self, keep: u32, dry_run: bool) -> Result<Removed, Error> {
        if keep == 0 {
            let why = "at least one snapshot must be kept: `snapshot delete` removes the last";
            return Err(Error::Refused(why.into()));
        }
        self.prune_listed(&self.contents()?, keep, dry_run)
    }

    pub(crate) fn prune_listed(
        &self,
        contents: &Contents,
        keep: u32,
        dry_run: bool,
    ) -> Result<Removed, Error> {
        if let Some((name, why)) = contents.damaged.first() {
            return Err(Error::Refused(format!(
                "nothing was deleted, because it is unknown which files snapshot '{name}' needs: \
                 {why}"
            )));
        }
        let (surplus, warning) = self.surplus(&contents.complete, keep as usize)?;
        // Verifying may have taken long, so check that no snapshot was deleted meanwhile.
        let left = BTreeSet::from_iter(self.outline()?.complete.iter().map(|found| found.id));
        let is_gone = |listed: &&Manifest| !left.contains(&listed.id);
        if let Some(gone) = contents.complete.iter().find(is_gone) {
            let name = &gone.name;
            let why = format!(
                "snapshot '{name}' was deleted meanwhile, so nothing was pruned: try again"
            );
            return Err(Error::Refused(why));
        }
        let old = Vec::from_iter(surplus.iter().map(|manifest| manifest.name.clone()));
        let mut stale = Vec::from_iter(surplus.iter().map(|manifest| manifest.id));
        let mut removed = Removed::default();
        removed.removed.clone_from(&old);
        for (id, announced) in contents.uncommitted() {
            let kept_ms = kept_unfinished(&announced.name).as_millis() as u64;
            if announced.created_ms < now_ms().saturating_sub(kept_ms) {
                removed.removed.push(announced.name.clone());
                stale.push(*id);
            }
        }
        if !dry_run {
            self.remove_all(&old, &stale, &mut removed)?;
        }
        let warnings = warning.into_iter().chain(removed.warning);
        removed.warning = warnings.reduce(|first, second| format!("{first}; {second}"));
        Ok(removed)
    }

    /// Returns the snapshots that a prune deletes, oldest first: those older than the newest `keep`
    /// intact snapshots of their series. Snapshots that are kept in place of others are verified
    /// first; the second result warns if one is damaged.
    fn surplus<'a>(
        &self,
        complete: &'a [Manifest],
        keep: usize,
    ) -> Result<(Vec<&'a Manifest>, Option<String>), Error> {
        let mut series = Vec::<Vec<&Manifest>>::new();
        for manifest in complete {
            match series.iter_mut().find(|s| s[0].is_in_series_of(manifest)) {
                Some(earlier) => earlier.push(manifest),
                None => series.push(vec![manifest]),
            }
        }
        let mut surplus = Vec::new();
        let mut warning = None;
        let mut is_intact = |manifest: &Manifest| match self.verify_all(manifest) {
            Ok(()) => Ok(true),
            Err(fault @ Error::Damaged { .. }) => {
                let name = &manifest.name;
                let why = format!(
                    "snapshot '{name}' failed to verify, so it stays and does not count towards \
                     the number to keep: {fault}"
                );
                warning.get_or_insert(why);
                Ok(false)
            }
            Err(error) => Err(error),
        };
        for series in series {
            surplus.extend(crate::series::surplus(series, keep, &mut is_intact)?);
        }
        surplus.sort_by_key(|manifest| (manifest.created_ms, &manifest.name));
        Ok((surplus, warning))
    }

    /// Reads and checks all shards of a snapshot, several at a time.
    fn verify_all(&self, manifest: &Manifest) -> Result<(), Error> {
        manifest.read_catalogue(self)?;
        let tables = manifest.tables.iter();
        let shards = Vec::from_iter(tables.flat_map(|t| t.shards.iter().map(|s| (s, t.shape()))));
        let parts = shards.chunks(shards.len().div_ceil(PRUNE_THREADS).max(1));
        thread::scope(|scope| {
            let readers = Vec::from_iter(parts.map(|part| {
                scope.spawn(move || {
                    part.iter()
                        .try_for_each(|(s, shape)| verify(self, s, *shape))
                })
            }));
            let mut readers = readers.into_iter();
            readers.try_for_each(|reader| reader.join().expect("a reader does not panic"))
        })
    }

    /// Removes manifests and announcements, and frees files.
    fn remove_all(
        &self,
        manifests: &[String],
        announcements: &[SnapshotId],
        report: &mut Removed,
    ) -> Result<(), Error> {
        for name in manifests {
            self.remove(&format!("{name}{MANIFEST_END}"))?;
        }
        for id in announcements {
            self.remove(&announcement_of(*id))?;
        }
        self.free(None, report)
    }

    /// Deletes the data files that nothing needs: those of the snapshot `only`, or else all.
    fn free(&self, only: Option<SnapshotId>, removed: &mut Removed) -> Result<(), Error> {
        let files = self.list(DATA)?;
        let readings = [self.outline()?, self.outline()?];
        if let Some((name, _)) = readings.iter().find_map(|found| found.damaged.first()) {
            removed.warning = Some(format!(
                "no space was freed, because it is unknown which files snapshot '{name}' needs: \
                 its manifest cannot be read"
            ));
            return Ok(());
        }
        let mut whole = BTreeSet::new();
        let mut rows = BTreeSet::new();
        for (id, announced) in readings.iter().flat_map(|found| &found.unfinished) {
            whole.extend(announced.needs.iter().chain([id]).copied());
        }
        for manifest in readings.iter().flat_map(|found| &found.complete) {
            whole.insert(manifest.id);
            rows.extend(manifest.needs.iter().copied());
        }
        // Sync first, so that a power failure cannot bring back a manifest whose files are gone.
        self.sync_removals()?;
        for (file, bytes) in files {
            let Some((id, is_rows)) = owner_of(&file) else {
                continue;
            };
            let is_needed = whole.contains(&id) || is_rows && rows.contains(&id);
            if !is_needed && only.is_none_or(|only| only == id) {
                self.remove(&format!("{DATA}/{file}"))?;
                removed.freed_bytes += bytes;
            }
        }
        Ok(())
    }
}

impl Contents {
    /// The announcements of snapshots that have no manifest.
    fn uncommitted(&self) -> impl Iterator<Item = (&SnapshotId, &Announcement)> {
        let is_complete = |id: &SnapshotId| self.complete.iter().any(|m| m.id == *id);
        self.unfinished
            .iter()
            .filter(move |(id, _)| !is_complete(id))
    }

    /// All snapshots, the oldest first.
    fn infos(&self) -> Vec<SnapshotInfo> {
        let incomplete = |name: &str, state, created_ms, fault| SnapshotInfo {
            name: name.to_owned(),
            state,
            created_ms,
            since: None,
            tenant: String::new(),
            tables: Vec::new(),
            rows: 0,
            written_bytes: 0,
            fault,
        };
        let mut infos: Vec<_> = self.complete.iter().map(Manifest::info).collect();
        for (_, found) in self.uncommitted() {
            let state = SnapshotState::Unfinished;
            infos.push(incomplete(&found.name, state, found.created_ms, None));
        }
        for (name, why) in &self.damaged {
            let state = SnapshotState::Damaged;
            infos.push(incomplete(name, state, 0, Some(why.clone())));
        }
        infos.sort_by_key(|info| info.created_ms);
        infos
    }
}

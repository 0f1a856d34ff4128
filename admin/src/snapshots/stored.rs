//! The snapshots of one *place*: a directory that this process reads, or a repository that nodes
//! read.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mneme_client::blocking::{Client, Node};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::limits::SNAPSHOT_CHUNK_BYTES;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{
    PlaceRequest, PlaceResponse, Removed, SnapshotId, SnapshotInfo, SnapshotState, StoredFile,
};
use mneme_proto::tenant::split_name;
use mneme_snapshot::limits::READ_BYTES_MAX;
use mneme_snapshot::{Files, Manifest, Store, StoredTable};

use super::parallel::{Tally, threads_for};
use super::series::check_readable;
use super::{Place, SnapshotError, Verified};
use crate::Refused;
use crate::limits::LONG_STEP_DEADLINE;
use crate::progress::OnProgress;
use crate::text::listed;

/// The snapshots in one place.
#[derive(Debug, Clone)]
pub struct Snapshots {
    /// The place as text.
    place: String,
    access: Access,
    /// The tenant whose snapshots come first when the newest one is looked for.
    tenant: Option<String>,
    deadline: Duration,
}

#[derive(Debug, Clone)]
enum Access {
    Directory(Arc<Store>),
    /// The live nodes, in random order, and whether each has failed since. Requests go to the first
    /// node that has not failed.
    Repository(Client, Arc<[(Node, AtomicBool)]>),
}

/// Sends one request to a node.
pub(super) fn ask(
    client: &Client,
    node: &Node,
    request: NodeRequest,
    deadline: Duration,
) -> Result<NodeResponse, SnapshotError> {
    let mut answers = client.ask_nodes(&[(node, request)], deadline)?;
    let answer = answers.swap_remove(0);
    answer.map_err(|fault| SnapshotError::of_node(node.name(), fault))
}

impl Snapshots {
    /// The snapshots in a directory on this host. No cluster is needed.
    #[must_use]
    pub fn in_directory(path: &Path) -> Self {
        let place = Place::Directory(path.to_owned()).to_string();
        Self {
            access: Access::Directory(Arc::new(Store::directory(Path::new(&place)))),
            place,
            tenant: None,
            deadline: LONG_STEP_DEADLINE,
        }
    }

    /// The snapshots in a directory or in a repository of the client's cluster.
    ///
    /// # Errors
    /// There is no such repository that the client may read, or no live node.
    pub fn open(client: &Client, place: &Place) -> Result<Self, SnapshotError> {
        let tenant = Some(client.config().tenant.clone());
        let name = match place {
            Place::Directory(path) => {
                return Ok(Self {
                    tenant,
                    ..Self::in_directory(path)
                });
            }
            Place::Repository(name) => name,
        };
        if client.repositories()?.iter().all(|r| r.name != *name) {
            let line = format!(
                "there is no repository '{name}' that this client may read: see `mneme repository \
                 list`, or write ./{name} for a directory"
            );
            let why = line.clone();
            return Err(Refused::new(line, Refusal::schema("place", why)).into());
        }
        let mut nodes = client.live_nodes()?;
        if nodes.is_empty() {
            return Err(Refusal::NoNodes.into());
        }
        let first = rand::random_range(0..nodes.len());
        nodes.rotate_left(first);
        let nodes = nodes.into_iter().map(|node| (node, false.into())).collect();
        Ok(Self {
            place: name.clone(),
            access: Access::Repository(client.clone(), nodes),
            tenant,
            deadline: LONG_STEP_DEADLINE,
        })
    }

    /// The deadline of each request to a node. `None` stands for [`LONG_STEP_DEADLINE`].
    #[must_use]
    pub fn deadline(self, deadline: Option<Duration>) -> Self {
        let deadline = deadline.unwrap_or(LONG_STEP_DEADLINE);
        Self { deadline, ..self }
    }

    /// The store of a directory; `None` for a repository.
    pub(super) fn directory(&self) -> Option<&Store> {
        match &self.access {
            Access::Directory(store) => Some(store),
            Access::Repository(..) => None,
        }
    }

    pub(super) fn execute(&self, request: PlaceRequest) -> Result<PlaceResponse, SnapshotError> {
        self.execute_at(0, request)
    }

    /// Executes a request, locally for a directory or on a node for a repository. `turn` selects
    /// the node, to spread the load. If that node is gone, a read is retried on the next node.
    pub(super) fn execute_at(
        &self,
        turn: usize,
        request: PlaceRequest,
    ) -> Result<PlaceResponse, SnapshotError> {
        let (client, nodes) = match &self.access {
            Access::Directory(store) => return Ok(store.execute("", request)?),
            Access::Repository(client, nodes) => (client, nodes),
        };
        let is_read = request.is_read();
        let name = self.place.clone();
        let request = NodeRequest::Repository { name, request };
        let next = || {
            let all = nodes.iter().cycle().skip(turn % nodes.len());
            all.take(nodes.len())
                .find(|(_, is_gone)| !is_gone.load(Ordering::Relaxed))
        };
        loop {
            let (node, is_gone) = next().unwrap_or(&nodes[turn % nodes.len()]);
            let error = match ask(client, node, request.clone(), self.deadline) {
                Ok(NodeResponse::Repository(answer)) => return Ok(answer),
                Ok(_) => return Err(SnapshotError::unexpected(node.name())),
                Err(error) => error,
            };
            is_gone.fetch_or(error.is_node_gone(), Ordering::Relaxed);
            if !(is_read && error.is_node_gone() && next().is_some()) {
                return Err(error);
            }
        }
    }

    /// The number of nodes that can execute requests; 1 for a directory.
    pub(super) fn executors(&self) -> usize {
        match &self.access {
            Access::Directory(_) => 1,
            Access::Repository(_, nodes) => nodes.len(),
        }
    }

    /// All snapshots, the oldest first, including unfinished and damaged ones.
    ///
    /// # Errors
    /// The place cannot be read.
    pub fn list(&self) -> Result<Vec<SnapshotInfo>, SnapshotError> {
        match self.execute(PlaceRequest::List)? {
            PlaceResponse::List(all) => Ok(all),
            _ => Err(SnapshotError::unexpected(&self.place)),
        }
    }

    /// Opens the place's directory to a group of users, given by its name or its number. They may
    /// then read, add and delete its snapshots, also later ones. A repository's directory is
    /// changed by a node, for the role `admin` only.
    ///
    /// # Errors
    /// There is no such group; the directory holds other files, belongs to another user, or is in
    /// S3.
    pub fn share(&self, group: &str) -> Result<(), SnapshotError> {
        let share = |turn| {
            let group = group.into();
            self.execute_at(turn, PlaceRequest::Share { group })
        };
        // The nodes may run as different users. Try each until the directory's owner succeeds, and
        // then let every node share its own files.
        let others = 1..self.executors();
        (others.clone()).fold(share(0), |shared, turn| shared.or_else(|_| share(turn)))?;
        if !others.is_empty() {
            (0..others.end).for_each(|turn| drop(share(turn)));
        }
        Ok(())
    }

    /// Deletes snapshots. Files that other snapshots need stay until those are deleted too.
    ///
    /// # Errors
    /// A name is unknown, and nothing was deleted; or the place cannot be changed.
    pub fn delete(&self, names: &[String]) -> Result<Removed, SnapshotError> {
        let names = names.to_vec();
        self.remove(PlaceRequest::Delete { names })
    }

    /// Deletes all but the newest `keep` intact snapshots of each set of tables, and unfinished
    /// snapshots older than a day. One caller's `--all` snapshots of one cluster count as one set.
    /// The snapshots to be kept are verified first. A damaged one is not deleted, does not count
    /// towards `keep`, and is named in the warning.
    ///
    /// # Errors
    /// `keep` is 0, or the place cannot be changed.
    pub fn prune(&self, keep: u32) -> Result<Removed, SnapshotError> {
        let dry_run = false;
        self.remove(PlaceRequest::Prune { keep, dry_run })
    }

    /// Names the snapshots that [`Snapshots::prune`] would delete.
    ///
    /// # Errors
    /// `keep` is 0, or the place cannot be read.
    pub fn plan_prune(&self, keep: u32) -> Result<Removed, SnapshotError> {
        let dry_run = true;
        self.remove(PlaceRequest::Prune { keep, dry_run })
    }

    fn remove(&self, request: PlaceRequest) -> Result<Removed, SnapshotError> {
        match self.execute(request)? {
            PlaceResponse::Removed(removed) => Ok(removed),
            _ => Err(SnapshotError::unexpected(&self.place)),
        }
    }

    /// Reads all of a snapshot, and checks every chunk and the hash of every row. Without a name it
    /// takes the newest one.
    ///
    /// # Errors
    /// The first fault, with its file and chunk.
    pub fn verify(&self, name: Option<&str>) -> Result<Verified, SnapshotError> {
        self.verify_with(name, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Snapshots::verify`]. `progress` is called meanwhile, and may stop it.
    ///
    /// # Errors
    /// As [`Snapshots::verify`].
    pub fn verify_with(
        &self,
        name: Option<&str>,
        progress: OnProgress<'_>,
    ) -> Result<Verified, SnapshotError> {
        let manifest = self.manifest(name, &[])?;
        if self.may_read_catalogue() {
            manifest.read_catalogue(self)?;
        }
        self.verify_tables(&Vec::from_iter(&manifest.tables), progress)?;
        let info = manifest.info();
        Ok(Verified {
            snapshot: self.reference(&info.name),
            name: info.name,
            tables: info.tables,
            rows: info.rows,
            listed_names: super::reports::listed_names(&manifest, self.own_tenant()),
        })
    }

    /// Whether the caller may read the backups of the catalogue in this place.
    pub(super) fn may_read_catalogue(&self) -> bool {
        match &self.access {
            Access::Directory(_) => true,
            Access::Repository(client, _) => client.name_unless_admin().is_none(),
        }
    }

    pub(super) fn verify_tables(
        &self,
        tables: &[&StoredTable],
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let shards = tables
            .iter()
            .flat_map(|t| t.shards.iter().map(|s| (s, t.shape())));
        let tasks = Vec::from_iter(shards.enumerate());
        let tally = Tally::new(tables.iter().map(|table| table.rows()).sum());
        let threads = threads_for(self.executors());
        let verified = tally.run(&tasks, threads, tally.shown(progress), |(turn, task)| {
            let shard = task.0.clone();
            let shape = task.1;
            self.execute_at(*turn, PlaceRequest::Verify { shard, shape })?;
            tally.add(task.0.rows)
        });
        verified.map(drop)
    }

    /// Formats a snapshot's name as `PLACE@NAME`.
    pub(super) fn reference(&self, name: &str) -> String {
        format!("{}@{name}", self.place)
    }

    /// The tenant of the client that has opened the place.
    pub(super) fn own_tenant(&self) -> &str {
        (self.tenant.as_deref()).unwrap_or(mneme_proto::tenant::TENANT_DEFAULT)
    }

    /// Reads a manifest. Without a name it takes the newest snapshot that has all of `tables`.
    pub(super) fn manifest(
        &self,
        name: Option<&str>,
        tables: &[String],
    ) -> Result<Manifest, SnapshotError> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => self.newest(tables)?,
        };
        let manifest = Manifest::read(self, &name)?;
        let manifest = manifest.ok_or_else(|| Store::unknown(&self.place, &name))?;
        let names = Vec::from_iter(manifest.tables.iter().map(|t| t.spec.full_name()));
        for table in tables {
            let alike = names.iter().filter(|full| split_name(full, "").1 == table);
            if let alike @ [_, _, ..] = &Vec::from_iter(alike.map(String::as_str))[..] {
                return Err(SnapshotError::Options(format!(
                    "snapshot {} has '{table}' in several tenants: name one of {}",
                    self.reference(&name),
                    listed(alike.iter().copied())
                )));
            }
            let is_foreign = |found: &&StoredTable| {
                manifest.all.is_some()
                    && found.spec.name == *table
                    && found.spec.tenant != self.own_tenant()
            };
            if let Some(found) = manifest.table(table).filter(is_foreign) {
                return Err(SnapshotError::Options(format!(
                    "snapshot {} has '{table}' only in another tenant: write {} if that is \
                     intended",
                    self.reference(&name),
                    found.spec.full_name()
                )));
            }
        }
        match tables.iter().find(|table| manifest.table(table).is_none()) {
            None => Ok(manifest),
            Some(table) => Err(SnapshotError::Options(format!(
                "snapshot {} has no table '{table}': it has {}",
                self.reference(&name),
                listed(&names)
            ))),
        }
    }

    fn newest(&self, tables: &[String]) -> Result<String, SnapshotError> {
        let all = self.list()?;
        let place = &self.place;
        // A damaged manifest has no date, so it may be the newest.
        let hence = format!("it may be the newest snapshot, so name one as {place}@NAME");
        check_readable(&all, &hence)?;
        self.newest_of(all, tables).ok_or_else(|| {
            let of = match tables {
                [] => String::new(),
                _ => format!(" of '{}'", tables.join("', '")),
            };
            mneme_snapshot::Error::Refused(format!("{place} has no complete snapshot{of}")).into()
        })
    }

    /// Returns the name of the newest complete snapshot in `all` that has every table of `tables`.
    /// For bare table names, other tenants' snapshots count only if the client's tenant has none.
    pub(super) fn newest_of(
        &self,
        mut all: Vec<SnapshotInfo>,
        tables: &[String],
    ) -> Option<String> {
        let is_own = |info: &SnapshotInfo| {
            let mut tenants = info.tables.iter().map(|name| split_name(name, "").0);
            (self.tenant.as_deref())
                .is_some_and(|own| own == info.tenant || tenants.any(|t| t == own))
        };
        all.retain(|info| info.state == SnapshotState::Complete);
        let has_own = all.iter().any(is_own);
        if has_own && !tables.iter().any(|name| name.contains('/')) {
            all.retain(is_own);
        }
        let fits = |info: &SnapshotInfo| {
            let held = info.tables.iter().map(|own| split_name(own, &info.tenant));
            let is_mixed = info.tables.iter().any(|own| own.contains('/'));
            let tenant = if has_own || is_mixed {
                self.own_tenant()
            } else {
                &info.tenant
            };
            let is_held = |name: &String| held.clone().any(|own| split_name(name, tenant) == own);
            tables.iter().all(is_held)
        };
        all.into_iter().rfind(fits).map(|info| info.name)
    }

    /// Removes the files of an unfinished snapshot that the caller has begun.
    pub(super) fn abandon(&self, id: SnapshotId) -> Result<(), SnapshotError> {
        self.execute_with_retry(PlaceRequest::Abandon { id })
    }

    /// Executes a request, and repeats it once at the next node if the first node is gone.
    pub(super) fn execute_with_retry(&self, request: PlaceRequest) -> Result<(), SnapshotError> {
        match self.execute(request.clone()) {
            Err(error) if error.is_node_gone() => self.execute(request).map(drop),
            executed => executed.map(drop),
        }
    }

    /// Protects a snapshot's files from deletion until the guard is dropped, by beginning an
    /// unfinished snapshot that is based on it. Returns `None` if the caller cannot write there.
    pub(super) fn hold(&self, name: &str) -> Option<HoldGuard<'_>> {
        let id = SnapshotId(rand::random());
        let base = Some(name.to_owned());
        let name = format!("restore-{id}");
        let begun = self.execute(PlaceRequest::Begin { id, name, base });
        begun.ok().map(|_| HoldGuard(self, id))
    }
}

/// The unfinished snapshot that [`Snapshots::hold`] has begun. Dropping this abandons it.
pub(super) struct HoldGuard<'a>(&'a Snapshots, SnapshotId);

impl Drop for HoldGuard<'_> {
    fn drop(&mut self) {
        // If this fails, `prune` removes the unfinished snapshot after a day.
        let _ = self.0.execute(PlaceRequest::Abandon { id: self.1 });
    }
}

impl Files for Snapshots {
    type Error = SnapshotError;

    fn place(&self) -> &str {
        self.directory().map_or(&self.place, Files::place)
    }

    fn batch_bytes(&self) -> u64 {
        match self.access {
            Access::Directory(_) => SNAPSHOT_CHUNK_BYTES as u64,
            Access::Repository(..) => READ_BYTES_MAX.into(),
        }
    }

    fn read(
        &self,
        file: &StoredFile,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<Vec<u8>>, SnapshotError> {
        if let Some(store) = self.directory() {
            return Ok(store.read(file, offset, bytes)?);
        }
        let mut all = Vec::new();
        loop {
            let done = all.len() as u64;
            let asked = (bytes - done).min(READ_BYTES_MAX.into());
            let request = PlaceRequest::Read {
                file: file.clone(),
                offset: offset.saturating_add(done),
                bytes: asked as u32,
            };
            let PlaceResponse::Bytes(Some(part)) = self.execute(request)? else {
                return Ok(None);
            };
            all.extend_from_slice(&part);
            if part.len() as u64 != asked || done + asked == bytes {
                return Ok(Some(all));
            }
        }
    }
}

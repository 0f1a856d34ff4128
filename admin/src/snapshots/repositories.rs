//! Adds a repository after every node has tried it, and lists repositories.

use mneme_client::blocking::{Client, Node};
use mneme_client::{NodeFault, Repository, RepositoryChange};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::snapshot::{PlaceRequest, PlaceResponse, Probe, Probed, SnapshotId};
use serde::Serialize;

use super::{Place, SnapshotError, Snapshots};
use crate::limits::LONG_STEP_DEADLINE;
use crate::text::of;

/// A repository to be added, with the options of `mneme repository add`.
#[derive(Debug, Clone)]
#[must_use]
pub struct NewRepository {
    name: String,
    url: String,
    group: Option<String>,
    read_only: bool,
}

/// A repository that was added, as `mneme repository add --json` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct AddedRepository {
    /// Its name.
    pub repository: String,
    /// Its directory or URL, as it was given.
    pub url: String,
    /// The number of live nodes, all of which can read it.
    pub nodes: usize,
    /// Whether it only serves for restores.
    pub read_only: bool,
    /// Warnings about operations that the nodes cannot perform in the repository.
    pub warnings: Vec<String>,
}

/// A repository as `mneme repository list --json` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ListedRepository {
    /// Its name, URL and grants.
    #[serde(flatten)]
    pub repository: Repository,
    /// Whether it only serves for restores.
    pub read_only: bool,
}

/// The repositories that the client may read, ordered by name.
///
/// # Errors
/// The catalogue cannot be reached.
pub fn list_repositories(client: &Client) -> Result<Vec<ListedRepository>, SnapshotError> {
    let all = client.repositories()?;
    let read_only = client.read_only_repositories()?;
    let listed = |repository: Repository| ListedRepository {
        read_only: read_only.contains(&repository.name),
        repository,
    };
    Ok(all.into_iter().map(listed).collect())
}

/// Adds a [`NewRepository`] with default options, and returns how many nodes can read it.
///
/// # Errors
/// As [`NewRepository::run`].
pub fn add_repository(client: &Client, name: &str, url: &str) -> Result<usize, SnapshotError> {
    let added = NewRepository::new(name, url).run(client)?;
    Ok(added.nodes)
}

impl NewRepository {
    /// `url` is the absolute path of a directory that all nodes share, or `s3://BUCKET/PREFIX`.
    pub fn new(name: impl Into<String>, url: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            url: url.into(),
            group: None,
            read_only: false,
        }
    }

    /// Opens the directory to a group of users first: see [`Snapshots::share`].
    pub fn group<'a>(self, group: impl Into<Option<&'a str>>) -> Self {
        let group = group.into().map(str::to_owned);
        Self { group, ..self }
    }

    /// Lets the nodes only read the repository, such as the backups of another cluster.
    pub fn read_only(self, read_only: bool) -> Self {
        Self { read_only, ..self }
    }

    /// Adds the repository. Every live node lists the directory, then writes, tries to overwrite,
    /// reads and deletes a test file. If a node cannot write, the repository is read-only, and the
    /// result has a warning. Adding a repository again with the same URL repeats these tests.
    ///
    /// # Errors
    /// The catalogue refuses, or a node cannot read the repository. A newly added repository is
    /// then removed.
    pub fn run(&self, client: &Client) -> Result<AddedRepository, SnapshotError> {
        let existed = client.repositories()?.iter().any(|r| r.name == self.name);
        let name = self.name.clone();
        let url = self.url.clone();
        client.change_repository(RepositoryChange::Add { name, url })?;
        match self.try_place(client) {
            Err(error) if !existed => {
                let name = self.name.clone();
                client.change_repository(RepositoryChange::Remove { name })?;
                Err(error.during(format!("repository '{}' was not added", self.name)))
            }
            tried => tried,
        }
    }

    fn try_place(&self, client: &Client) -> Result<AddedRepository, SnapshotError> {
        let name = &self.name;
        let nodes = client.live_nodes()?;
        if let Some(group) = &self.group {
            Snapshots::open(client, &Place::Repository(name.clone()))?.share(group)?;
        }
        let mut read_only = self.read_only;
        let mut warnings = Vec::new();
        let mut found = Vec::new();
        match self.ask(client, &nodes, &PlaceRequest::Probe(Probe::Read)) {
            Err(error) => return Err(error),
            Ok(_) if nodes.is_empty() => warnings.push("no node is alive to try it".into()),
            Ok(_) if read_only => {}
            Ok(_) => found = self.try_writing(client, &nodes)?,
        }
        if let Some((node, worst)) = worst_of(nodes.iter().map(Node::name).zip(&found)) {
            read_only = matches!(worst, Probed::ReadOnly(_));
            warnings.extend(warning(name, node, nodes[0].name(), worst));
        }
        let was_read_only = client.read_only_repositories()?.contains(name);
        // A read-only repository stays read-only unless the write test has run on all nodes.
        read_only |= was_read_only && found.is_empty();
        if read_only != was_read_only {
            match client.set_read_only(name, read_only) {
                Err(error) if !self.read_only && error.refusal().is_some() => {
                    warnings.push(format!(
                        "the catalogue did not record whether '{name}' is read-only: {error}"
                    ));
                    read_only = was_read_only;
                }
                set => set?,
            }
        }
        Ok(AddedRepository {
            repository: name.clone(),
            url: self.url.clone(),
            nodes: nodes.len(),
            read_only,
            warnings,
        })
    }

    /// Tests writing on each node, and returns the results. Stops if the first node cannot write.
    fn try_writing(&self, client: &Client, nodes: &[Node]) -> Result<Vec<Probed>, SnapshotError> {
        let mark = SnapshotId(rand::random());
        let ask = |nodes, step| self.ask(client, nodes, &PlaceRequest::Probe(step));
        let marked = ask(&nodes[..1], Probe::Mark(mark))?;
        if marked != [Probed::Works] {
            return Ok(marked);
        }
        let found = ask(nodes, Probe::Write(mark));
        // Ignore a failed cleanup: `Probe::Write` already reports a node that cannot delete.
        let _ = ask(&nodes[..1], Probe::Unmark(mark));
        found
    }

    fn ask(
        &self,
        client: &Client,
        nodes: &[Node],
        request: &PlaceRequest,
    ) -> Result<Vec<Probed>, SnapshotError> {
        let name = self.name.clone();
        let request = request.clone();
        let request = NodeRequest::Repository { name, request };
        let requests = Vec::from_iter(nodes.iter().map(|node| (node, request.clone())));
        let answers = client.ask_nodes(&requests, LONG_STEP_DEADLINE)?;
        let found = |(node, answer): (&Node, Result<_, NodeFault>)| match answer {
            Ok(NodeResponse::Repository(PlaceResponse::Probed(found))) => Ok(found),
            Ok(_) => Ok(Probed::Works),
            Err(fault) => Err(SnapshotError::of_node(node.name(), fault)),
        };
        nodes.iter().zip(answers).map(found).collect()
    }
}

fn worst_of<'a>(all: impl Iterator<Item = (&'a str, &'a Probed)>) -> Option<(&'a str, &'a Probed)> {
    all.min_by_key(|(_, found)| match found {
        Probed::ReadOnly(_) => 0,
        Probed::Unshared => 1,
        Probed::CannotDelete(_) => 2,
        Probed::Works => 3,
    })
}

/// The warning for a failed test on `node`. `first` is the node that wrote the test file.
fn warning(name: &str, node: &str, first: &str, found: &Probed) -> Option<String> {
    Some(match found {
        Probed::Works => return None,
        Probed::ReadOnly(why) => format!(
            "repository '{name}' is read-only, because node '{node}' cannot write it: {why}; add \
             it again once that is fixed"
        ),
        Probed::Unshared => format!(
            "snapshots to '{name}' will fail, because node '{node}' does not see the files of \
             node '{first}': all nodes need the same directory or server"
        ),
        Probed::CannotDelete(why) => format!(
            "`snapshot delete` and `prune` will fail, because node '{node}' cannot delete in \
             '{name}': {why}"
        ),
    })
}

impl AddedRepository {
    /// The text of `mneme repository add`, without the warnings.
    #[must_use]
    pub fn text(&self) -> String {
        let can = match (self.read_only, self.warnings.is_empty()) {
            (true, _) => "can read it, and it is read-only",
            (false, true) => "can read and write it",
            (false, false) => "can read it",
        };
        let name = &self.repository;
        let url = &self.url;
        let nodes = of(self.nodes as u64, "node");
        format!("repository '{name}' is {url}; {nodes} {can}")
    }
}

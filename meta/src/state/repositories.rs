//! The repositories in the catalogue's state: their names, URLs and grants.

use mneme_host::sort::SharedSort;
use mneme_proto::grant::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::{Repository, RepositoryChange, normal_url};
use mneme_proto::schema::validate_name;
use serde::{Deserialize, Serialize};

use crate::limits::{GRANTS_MAX, REPOSITORIES_MAX};
use crate::state::command::Outcome;
use crate::state::{State, check_limit};

fn refused(name: &str, why: String) -> Refusal {
    Refusal::schema(format!("repository '{name}'"), why)
}

fn grant(to: &mut Repository, principal: String, level: Option<Level>) -> Result<(), Refusal> {
    let grantee = Grantee::of(&principal);
    to.grants.retain(|grant| match level {
        Some(_) => grant.principal != principal,
        None => !grantee.removes(Grantee::of(&grant.principal)),
    });
    if let Some(level) = level {
        check_limit("grants of the repository", 1, to.grants.len(), GRANTS_MAX)?;
        to.grants.push(Grant { principal, level });
        to.grants
            .shared_sort_by(|a, b| a.principal.cmp(&b.principal));
    }
    Ok(())
}

/// The repositories, ordered by name. No two have the same name or URL.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Repositories(Vec<Repository>);

impl Repositories {
    fn position_of(&self, name: &str) -> Result<usize, Refusal> {
        let why = "there is none of this name: see `mneme repository list`";
        let found = self.0.iter().position(|r| r.name == name);
        found.ok_or_else(|| refused(name, why.into()))
    }

    pub(super) fn add(&mut self, name: String, url: &str) -> Result<(), Refusal> {
        validate_name("repository", &name)?;
        let url = normal_url(url)?;
        if let Some(other) = self.0.iter().find(|r| (r.name == name) != (r.url == url)) {
            let why = format!("it already exists at {}: remove it first", other.url);
            return Err(refused(&other.name, why));
        }
        if let Err(at) = self.0.binary_search_by(|found| found.name.cmp(&name)) {
            check_limit("repositories", 1, self.0.len(), REPOSITORIES_MAX)?;
            let grants = Vec::new();
            self.0.insert(at, Repository { name, url, grants });
        }
        Ok(())
    }

    pub(super) fn grants_mut(&mut self) -> impl Iterator<Item = &mut Vec<Grant>> {
        self.0.iter_mut().map(|repository| &mut repository.grants)
    }

    /// Adds a backup's repositories, and returns the names of those added. An existing repository
    /// keeps its name and URL, and takes the grants of the backup's entry with the same URL, or
    /// else with the same name.
    pub(super) fn merge_backup(&mut self, old: &[Repository]) -> Vec<String> {
        for own in &mut self.0 {
            let same = old.iter().find(|old| old.url == own.url);
            if let Some(same) = same.or(old.iter().find(|old| old.name == own.name)) {
                own.grants.clone_from(&same.grants);
            }
        }
        let mut added = Vec::new();
        for old in old {
            let differs = |own: &Repository| own.name != old.name && own.url != old.url;
            if self.0.iter().all(differs) {
                let at = self.0.partition_point(|own| own.name < old.name);
                self.0.insert(at, old.clone());
                added.push(old.name.clone());
            }
        }
        added
    }
}

impl State {
    /// All repositories, ordered by name.
    #[must_use]
    pub fn repositories(&self) -> &[Repository] {
        &self.repositories.0
    }

    /// Whether the nodes must not change the repository's files.
    #[must_use]
    pub fn is_read_only(&self, repository: &str) -> bool {
        self.read_only.contains(repository)
    }

    pub(super) fn set_read_only(
        &mut self,
        name: String,
        read_only: bool,
    ) -> Result<Outcome, Refusal> {
        self.repositories.position_of(&name)?;
        let has_changed = if read_only {
            self.read_only.insert(name)
        } else {
            self.read_only.remove(&name)
        };
        if has_changed {
            self.advance();
        }
        Ok(self.done())
    }

    pub(super) fn change_repository(
        &mut self,
        change: RepositoryChange,
    ) -> Result<Outcome, Refusal> {
        let mut all = self.repositories.clone();
        match change {
            RepositoryChange::Add { name, url } => all.add(name, &url)?,
            RepositoryChange::Remove { name } => {
                all.0.remove(self.repositories.position_of(&name)?);
                self.read_only.remove(&name);
            }
            RepositoryChange::Grant {
                name,
                principal,
                level,
            } => {
                let at = self.repositories.position_of(&name)?;
                let grantee = Grantee::of(&principal);
                if let Grantee::Tenant(_) = grantee {
                    self.upkeep
                        .check_second_version("a repository's grant to a tenant")?;
                }
                self.check_grantee(grantee, level.is_some())?;
                grant(&mut all.0[at], principal, level)?;
            }
        }
        if all != self.repositories {
            self.advance();
            self.repositories = all;
        }
        Ok(self.done())
    }
}

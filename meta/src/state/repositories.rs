//! The repositories in the catalogue's state: their names, URLs and grants.

use mneme_proto::grant::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::{Repository, RepositoryChange, normal_url};
use mneme_proto::schema::validate_name;

use crate::limits::{GRANTS_MAX, REPOSITORIES_MAX};
use crate::state::State;
use crate::state::command::Outcome;

fn refused(name: &str, why: String) -> Refusal {
    let field = format!("repository '{name}'");
    Refusal::Schema { field, why }
}

fn check_room(what: &str, used: usize, limit: usize) -> Result<(), Refusal> {
    if used < limit {
        return Ok(());
    }
    Err(Refusal::Limit {
        what: what.into(),
        asked: 1,
        used: used as u64,
        limit: limit as u64,
    })
}

fn grant(to: &mut Repository, principal: String, level: Option<Level>) -> Result<(), Refusal> {
    let grantee = Grantee::of(&principal);
    to.grants.retain(|grant| match level {
        Some(_) => grant.principal != principal,
        None => !grantee.removes(Grantee::of(&grant.principal)),
    });
    if let Some(level) = level {
        check_room("grants of the repository", to.grants.len(), GRANTS_MAX)?;
        to.grants.push(Grant { principal, level });
        to.grants.sort_by(|a, b| a.principal.cmp(&b.principal));
    }
    Ok(())
}

impl State {
    /// All repositories, ordered by name.
    #[must_use]
    pub fn repositories(&self) -> &[Repository] {
        &self.repositories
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
        self.position_of(&name)?;
        let has_changed = match read_only {
            true => self.read_only.insert(name),
            false => self.read_only.remove(&name),
        };
        if has_changed {
            self.advance();
        }
        Ok(self.done())
    }

    fn position_of(&self, name: &str) -> Result<usize, Refusal> {
        let why = "there is none of this name: see `mneme repository list`";
        let found = self.repositories.iter().position(|r| r.name == name);
        found.ok_or_else(|| refused(name, why.into()))
    }

    pub(super) fn change_repository(
        &mut self,
        change: RepositoryChange,
    ) -> Result<Outcome, Refusal> {
        let mut all = self.repositories.clone();
        let find = |name: &str| all.binary_search_by(|found| found.name.as_str().cmp(name));
        match change {
            RepositoryChange::Add { name, url } => {
                validate_name("repository", &name)?;
                let url = normal_url(&url)?;
                if let Some(other) = all.iter().find(|r| (r.name == name) != (r.url == url)) {
                    let why = format!("it is {} already: remove it first", other.url);
                    return Err(refused(&other.name, why));
                }
                if let Err(at) = find(&name) {
                    check_room("repositories", all.len(), REPOSITORIES_MAX)?;
                    let grants = Vec::new();
                    all.insert(at, Repository { name, url, grants });
                }
            }
            RepositoryChange::Remove { name } => {
                all.remove(self.position_of(&name)?);
                self.read_only.remove(&name);
            }
            RepositoryChange::Grant {
                name,
                principal,
                level,
            } => {
                let at = self.position_of(&name)?;
                let grantee = Grantee::of(&principal);
                if let Grantee::Tenant(_) = grantee {
                    self.check_second_version("a repository's grant to a tenant")?;
                }
                self.check_grantee(grantee, level.is_some())?;
                grant(&mut all[at], principal, level)?;
            }
        }
        if all != self.repositories {
            self.advance();
            self.repositories = all;
        }
        Ok(self.done())
    }
}

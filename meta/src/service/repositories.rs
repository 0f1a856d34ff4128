//! The list of repositories, as each principal may see it.

use mneme_net::Role;
use mneme_proto::control::CatalogueResponse;
use mneme_proto::repository::Repository;

use crate::service::caller::Caller;
use crate::state::State;

/// A client is told only of the repositories that it may read, and of the grants that apply to
/// it (I-13).
fn repositories_of(state: &State, peer: &Caller) -> Vec<Repository> {
    let mut all = state.repositories().to_vec();
    if peer.role == Role::Client {
        for repository in &mut all {
            let grants = &mut repository.grants;
            grants.retain(|grant| peer.grantees.contains(&grant.principal));
        }
        all.retain(|repository| !repository.grants.is_empty());
    }
    all
}

pub(super) fn list_repositories(state: &State, peer: &Caller) -> CatalogueResponse {
    CatalogueResponse::Repositories(repositories_of(state, peer))
}

pub(super) fn list_read_only(state: &State, peer: &Caller) -> CatalogueResponse {
    let mut names = Vec::from_iter(repositories_of(state, peer).into_iter().map(|r| r.name));
    names.retain(|name| state.is_read_only(name));
    CatalogueResponse::ReadOnly(names)
}

//! The list of repositories, as each principal may see it.

use mneme_net::Role;
use mneme_proto::control::CatalogueResponse;

use crate::service::caller::Caller;
use crate::service::member::Member;

impl Member {
    /// A client is told only of the repositories that it may read, and of the grants that apply to
    /// it (I-13).
    pub(super) fn list_repositories(&self, peer: &Caller) -> CatalogueResponse {
        let mut all = self.view.read(|state| state.repositories().to_vec());
        if peer.role == Role::Client {
            for repository in &mut all {
                repository
                    .grants
                    .retain(|grant| peer.grantees.contains(&grant.principal));
            }
            all.retain(|repository| !repository.grants.is_empty());
        }
        CatalogueResponse::Repositories(all)
    }
}

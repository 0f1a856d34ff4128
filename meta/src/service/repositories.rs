//! The list of repositories, as each principal may see it.

use mneme_net::{Principal, Role};
use mneme_proto::control::CatalogueResponse;

use crate::service::member::Member;

impl Member {
    /// A client is told only of the repositories that it has a grant for, and of that grant (I-13).
    pub(super) fn list_repositories(&self, peer: &Principal) -> CatalogueResponse {
        let mut all = self.view.read(|state| state.repositories().to_vec());
        if peer.role == Role::Client {
            for repository in &mut all {
                repository
                    .grants
                    .retain(|grant| grant.principal == peer.name);
            }
            all.retain(|repository| !repository.grants.is_empty());
        }
        CatalogueResponse::Repositories(all)
    }
}

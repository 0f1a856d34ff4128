//! Versions of a sealed table: the published one, the one before, and those that are staged.
//!
//! A version is loaded beside the one that is read ([`load`]) or made of a mutable table
//! ([`seal`]), published by one command of the catalogue, and can be rolled back (I-8).

mod copies;
mod frame;
pub(crate) mod load;
mod replaced;
pub(crate) mod seal;

use std::time::{Duration, Instant};

use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, SealedVersion, TableRef, TableVersions,
};
use mneme_proto::ids::TableGeneration;
use mneme_proto::refusal::Refusal;

use crate::cluster::{done, unexpected};
use crate::error::ClientError;
use crate::table::Table;

#[mneme_macros::blocking]
impl Table {
    /// The table's sealed generations, as the catalogue knows them now.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn versions(&self) -> Result<TableVersions, ClientError> {
        self.versions_until(self.cluster().deadline(None)).await
    }

    async fn versions_until(&self, until: Instant) -> Result<TableVersions, ClientError> {
        let request = CatalogueRequest::Versions {
            table: TableRef::Id(self.id()),
        };
        match self.cached().ask(request, until).await? {
            CatalogueResponse::Versions(versions) => Ok(versions),
            other => Err(unexpected(&other)),
        }
    }

    /// Publishes the newest staged version ([`crate::Loader::stage`]) and discards older staged
    /// ones.
    ///
    /// # Errors
    /// [`Refusal::Conflict`] if no version is staged, or if one of its replicas changed.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn publish(
        &self,
        deadline: Option<Duration>,
    ) -> Result<TableGeneration, ClientError> {
        let until = self.cluster().deadline(deadline);
        let mut staged = self.versions_until(until).await?.staged;
        let newest = staged.pop().ok_or_else(|| {
            self.no_version("to publish: load one and let it wait (`import --seal --no-publish`)")
        })?;
        let generation = newest.generation;
        self.publish_replicas(generation, newest.replicas, until)
            .await?;
        self.forget_versions(staged).await;
        Ok(generation)
    }

    /// Switches to the version before the published one. A second call switches back.
    ///
    /// If no sealed version came before, but a mutable table with rows did, it goes back to that
    /// one as [`Table::rollback_to_mutable`] does, and returns generation 0.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if there is none; [`Refusal::Conflict`] if a replica of it changed.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn rollback(
        &self,
        deadline: Option<Duration>,
    ) -> Result<TableGeneration, ClientError> {
        let until = self.cluster().deadline(deadline);
        let previous = self.versions_until(until).await?.previous;
        // A previous version is not listed while one of its nodes restarts, but the map names it.
        if previous.is_none() {
            self.cached().fetch(until).await?;
        }
        if previous.is_none()
            && self.map().previous.0 == 0
            && let Some(rows @ 1..) = self.replaced_rows(until).await.map_err(without_version)?
        {
            self.restore_mutable(rows, deadline).await?;
            return Ok(TableGeneration(0));
        }
        let previous = previous.ok_or_else(|| {
            self.no_version(
                "to go back to: none came before, or that was released, or a node lacks its \
                 files or the memory for it",
            )
        })?;
        self.publish_replicas(previous.generation, previous.replicas, until)
            .await?;
        Ok(previous.generation)
    }

    /// Releases the version before the published one, if any, to free its memory for the next
    /// version. No rollback is possible until that next version is published.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`]; [`ClientError::Catalogue`].
    pub async fn release_previous(&self) -> Result<(), ClientError> {
        let table = TableRef::Id(self.id());
        let request = CatalogueRequest::ReleasePrevious { table };
        let until = self.cluster().deadline(None);
        done(self.cached().ask(request, until).await?)
    }

    /// Deletes the versions that are loaded and not published, and frees their memory.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if a version is still staged afterwards, because no node accepted
    /// the request; [`ClientError::Catalogue`].
    pub async fn release_staged(&self) -> Result<(), ClientError> {
        let staged = self.versions().await?.staged;
        self.forget_versions(staged.clone()).await;
        let left = self.versions().await?.staged;
        match left.iter().any(|version| staged.contains(version)) {
            true => Err(self.refused(
                "its staged versions were not released: that takes the grant write, and a node \
                 that answers",
            )),
            false => Ok(()),
        }
    }

    fn no_version(&self, why: &str) -> ClientError {
        self.refused(&format!("it has no version {why}"))
    }

    /// Discards the versions that were staged before `generation`.
    pub(crate) async fn forget_staged_before(
        &self,
        generation: TableGeneration,
    ) -> Result<(), ClientError> {
        let mut staged = self.versions().await?.staged;
        staged.retain(|version| version.generation < generation);
        self.forget_versions(staged).await;
        Ok(())
    }

    async fn forget_versions(&self, versions: Vec<SealedVersion>) {
        let nodes = self.cached().router().nodes.clone();
        for version in versions {
            self.abandon(&nodes, version.generation).await;
        }
    }
}

/// Extends the error of a failed rollback to mutable rows: no previous sealed version exists
/// either.
fn without_version(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(Refusal::TableState { remedy, .. }) = &mut error {
        *remedy = format!("it has no version to go back to, and {remedy}");
    }
    error
}

//! Versions of a sealed table: the published one, the one before, and those that are staged.
//!
//! A version is loaded beside the one that is read ([`load`]) or made of a mutable table
//! ([`seal`]), published by one command of the catalogue, and can be rolled back (I-8).

pub(crate) mod checks;
mod copies;
mod erase;
mod frame;
pub(crate) mod load;
mod replaced;
pub(crate) mod seal;
mod switch;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, SealedVersion, TableRef, TableVersions,
};
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::TableState;
use mneme_proto::publish::Switch;
use mneme_proto::refusal::Refusal;

use crate::cluster::{done, unexpected};
use crate::error::ClientError;
use crate::table::Table;
use checks::{RowCounts, VersionChecks};

/// The result of [`Table::publish_checked`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishReport {
    /// The version that was published.
    pub generation: TableGeneration,
    /// What the user should check.
    pub warnings: Vec<String>,
}

#[mneme_macros::blocking]
impl Table {
    /// How often this client has switched the table to another version. All calls between two equal
    /// readings have read one version, even if a publish and a rollback happened meanwhile.
    #[doc(hidden)]
    #[must_use]
    pub fn version_switches(&self) -> u64 {
        self.cached().switches()
    }

    /// The rows of the published version in the cached map; 0 if there is none.
    #[doc(hidden)]
    #[must_use]
    pub fn published_rows(&self) -> u64 {
        let map = self.map();
        let sets = map.shards.iter().filter(|_| map.generation.0 != 0);
        let regions =
            sets.filter_map(|set| set.replicas.iter().find_map(|copy| copy.region.as_ref()));
        regions.map(|region| region.rows).sum()
    }

    /// The rows that a new version would replace: the published ones, or else the mutable ones.
    #[doc(hidden)]
    pub async fn replaced_by_version(&self) -> RowCounts {
        let map = self.map();
        let note = map.options.version_notes.get(&map.generation);
        let rows = match map.spec.dense_layout() {
            _ if map.state == TableState::Loading => 0,
            Some(layout) => layout.rows(),
            None if map.generation.0 != 0 => self.published_rows(),
            None => self.describe().await.map_or(0, |report| report.rows),
        };
        RowCounts {
            rows,
            non_finite_rows: note.map_or(0, |note| note.non_finite_rows),
        }
    }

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
    /// [`Refusal::TableState`] if no version is staged, or if it has no good copy of a shard that
    /// is served; [`Refusal::Conflict`] if one of its replicas changed; [`Refusal::Schema`] if it
    /// fails the [`VersionChecks`], or is older than the published version.
    pub async fn publish(
        &self,
        deadline: Option<Duration>,
    ) -> Result<TableGeneration, ClientError> {
        let report = self.publish_checked(0, deadline).await?;
        for warning in &report.warnings {
            tracing::warn!("{warning}");
        }
        Ok(report.generation)
    }

    /// Like [`Table::publish`], but with [`VersionChecks::min_rows`]. It returns the warnings
    /// instead of logging them.
    ///
    /// # Errors
    /// As [`Table::publish`].
    pub async fn publish_checked(
        &self,
        min_rows: u64,
        deadline: Option<Duration>,
    ) -> Result<PublishReport, ClientError> {
        self.publish_if(None, min_rows, deadline).await
    }

    /// Like [`Table::publish_checked`], but with `if_version` only if the table has published that
    /// version; 0 stands for none.
    ///
    /// # Errors
    /// As [`Table::publish_checked`]; [`Refusal::Conflict`] if the table has another version.
    pub async fn publish_if(
        &self,
        if_version: Option<u64>,
        min_rows: u64,
        deadline: Option<Duration>,
    ) -> Result<PublishReport, ClientError> {
        let checks = VersionChecks::default().min_rows(min_rows);
        self.publish_with(if_version, checks, deadline).await
    }

    /// Like [`Table::publish_if`], with all options of the checks.
    ///
    /// # Errors
    /// As [`Table::publish_if`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn publish_with(
        &self,
        if_version: Option<u64>,
        checks: VersionChecks,
        deadline: Option<Duration>,
    ) -> Result<PublishReport, ClientError> {
        let until = self.cluster().deadline(deadline);
        let mut staged = self.versions_until(until).await?.staged;
        let newest = staged.pop().ok_or_else(|| {
            self.refused("it has no version to publish: stage one (`import --seal --no-publish`)")
        })?;
        let generation = newest.generation;
        self.cached().fetch(until).await?;
        let warnings = self.check_staged(&newest, checks).await?;
        match if_version {
            None => {
                self.publish_replicas(generation, newest.replicas, until)
                    .await?
            }
            Some(from) => {
                let switch = Switch {
                    table: self.id(),
                    from: from.into(),
                    to: generation,
                    replicas: newest.replicas,
                    erasures: Vec::new(),
                };
                switch::switch_all(std::slice::from_ref(self), vec![switch], until).await?;
            }
        }
        self.abandon_all(generations(&staged)).await;
        Ok(PublishReport {
            generation,
            warnings,
        })
    }

    /// Applies the checks to a staged version, and returns the warnings.
    async fn check_staged(
        &self,
        staged: &SealedVersion,
        checks: VersionChecks,
    ) -> Result<Vec<String>, Refusal> {
        let map = self.map();
        let name = self.name();
        let note = map.options.version_notes.get(&staged.generation);
        let note = note.copied().unwrap_or_default();
        let new = RowCounts {
            rows: staged.rows(),
            non_finite_rows: note.non_finite_rows,
        };
        // Its loader has compared a version with its base, and knew which keys the user deleted. A
        // version that was published before undoes a rollback.
        if note.base.is_some() || note.published_ms.is_some() {
            return Ok(Vec::from_iter(checks.exempt_rows(&name, new.rows)?));
        }
        let mut warnings = Vec::new();
        if staged.generation < map.options.first_number(map.generation) {
            warnings.extend(checks.fail(format!(
                "staged version {} of table '{name}' is older than its published version {}",
                staged.generation, map.generation
            ))?);
        }
        let before = self.replaced_by_version().await;
        warnings.extend(checks.rows(&name, new.rows, before.rows)?);
        warnings.extend(checks.values(&name, new, before)?);
        Ok(warnings)
    }

    /// Switches to the version before the published one. A second call switches back.
    ///
    /// If no sealed version came before, but a mutable table with rows did, it goes back to that
    /// one as [`Table::rollback_to_mutable`] does, and returns generation 0.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if there is none, or if it has no good copy of a shard that is
    /// served; [`Refusal::Conflict`] if a replica of it changed.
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
        if previous.is_none() && self.map().previous.0 == 0 {
            let replaced = self.replaced_rows(deadline).await;
            let replaced = replaced.map_err(without_version)?;
            let is_importing = self.map().options.kept.is_some();
            if let Some(rows) = replaced.filter(|rows| *rows > 0 || is_importing) {
                self.restore_mutable(rows, deadline).await?;
                return Ok(TableGeneration(0));
            }
        }
        let previous = previous.ok_or_else(|| {
            self.refused(
                "it has no version to go back to: there was none, it was released, or a node lacks \
                 its files or the memory for it; import the earlier rows again",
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

    /// Deletes the versions that are loaded and not published, and frees their memory. It also ends
    /// unfinished loads, so an import that still runs fails.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if a version is still staged afterwards, because no node accepted
    /// the request; [`ClientError::Catalogue`].
    pub async fn release_staged(&self) -> Result<(), ClientError> {
        let loads = self.unpublished().await?;
        self.abandon_all(Vec::from_iter(loads.iter().copied()))
            .await;
        if self.unpublished().await?.is_disjoint(&loads) {
            return Ok(());
        }
        Err(self.refused(
            "its staged versions were not released: check that this client has the grant write, \
             and that the nodes are up",
        ))
    }

    /// Tells the nodes to discard a load, unless it is published.
    #[doc(hidden)]
    pub async fn abandon_load(&self, generation: TableGeneration) -> Result<(), ClientError> {
        if self.unpublished().await?.contains(&generation) {
            self.abandon_all(vec![generation]).await;
        }
        Ok(())
    }

    /// The versions that are staged or being loaded.
    async fn unpublished(&self) -> Result<BTreeSet<TableGeneration>, ClientError> {
        let mut all = generations(&self.versions().await?.staged);
        self.cached().fetch(self.cluster().deadline(None)).await?;
        all.extend(self.map().loads);
        Ok(all.into_iter().collect())
    }

    /// Discards the versions that were staged before `generation`.
    pub(crate) async fn forget_staged_before(
        &self,
        generation: TableGeneration,
    ) -> Result<(), ClientError> {
        let mut staged = self.versions().await?.staged;
        staged.retain(|version| version.generation < generation);
        self.abandon_all(generations(&staged)).await;
        Ok(())
    }

    /// Tells all nodes of the table to discard these versions.
    async fn abandon_all(&self, generations: Vec<TableGeneration>) {
        let nodes = self.cached().router().nodes.clone();
        for generation in generations {
            self.abandon(&nodes, generation).await;
        }
    }
}

fn generations(versions: &[SealedVersion]) -> Vec<TableGeneration> {
    versions.iter().map(|version| version.generation).collect()
}

/// Extends the error of a failed rollback to mutable rows: no previous sealed version exists
/// either.
fn without_version(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(Refusal::TableState { remedy, .. }) = &mut error {
        *remedy = format!("it has no version to go back to, and {remedy}");
    }
    error
}

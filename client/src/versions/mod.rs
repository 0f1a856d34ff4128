//! Versions of a sealed table: the published one, the one before, and those that are staged.
//!
//! A version is loaded beside the one that is read ([`load`]) or made of a mutable table
//! ([`seal`]), published by one command of the catalogue, and can be rolled back (I-8).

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
use mneme_proto::publish::Switch;
use mneme_proto::refusal::Refusal;

use crate::cluster::{done, unexpected};
use crate::error::ClientError;
use crate::table::Table;

/// The result of [`Table::publish_checked`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishReport {
    /// The version that was published.
    pub generation: TableGeneration,
    /// What the user should check.
    pub warnings: Vec<String>,
}

/// Checks the size of a new version of the table `name`, whose published one has `before` rows.
/// Returns a warning if it has no rows, or fewer than half as many.
///
/// # Errors
/// [`Refusal::Schema`] if it has fewer than `min_rows`.
pub fn check_version_rows(
    name: &str,
    rows: u64,
    before: u64,
    min_rows: u64,
) -> Result<Option<String>, Refusal> {
    let plural = if rows == 1 { "" } else { "s" };
    let has = format!("the new version of '{name}' has {rows} row{plural}");
    if rows < min_rows {
        let why = format!("{has}, fewer than {min_rows}: nothing was changed");
        return Err(Refusal::schema("min-rows", why));
    }
    let remedy = "check its source; --min-rows refuses such a version";
    Ok(match before {
        0 => (rows == 0).then(|| format!("{has}: {remedy}")),
        _ => (rows < before.div_ceil(2))
            .then(|| format!("{has}, and the one before has {before}: {remedy}")),
    })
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
    /// is served; [`Refusal::Conflict`] if one of its replicas changed.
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

    /// Like [`Table::publish`], but returns the warnings instead of logging them: of a version that
    /// is older than the published one, has no rows, or has fewer than half as many.
    ///
    /// # Errors
    /// As [`Table::publish`]; [`Refusal::Schema`] if the version has fewer than `min_rows` rows.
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
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn publish_if(
        &self,
        if_version: Option<u64>,
        min_rows: u64,
        deadline: Option<Duration>,
    ) -> Result<PublishReport, ClientError> {
        let until = self.cluster().deadline(deadline);
        let mut staged = self.versions_until(until).await?.staged;
        let newest = staged.pop().ok_or_else(|| {
            self.refused("it has no version to publish: stage one (`import --seal --no-publish`)")
        })?;
        let generation = newest.generation;
        let published = self.cached().fetch(until).await?.generation;
        let name = self.name();
        let warning = check_version_rows(&name, newest.rows(), self.published_rows(), min_rows)?;
        let mut warnings = Vec::from_iter(warning);
        if generation < published {
            warnings.push(format!(
                "version {generation} is older than version {published}, which it has replaced: \
                 `mneme table rollback {name}` goes back"
            ));
        }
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

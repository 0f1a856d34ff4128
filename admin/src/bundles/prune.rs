//! Drops the old versions of a bundle that nobody reads. Readers hold no lease in the catalogue
//! (I-9), so the nodes are asked. A version that might be in use is kept.

use std::time::Duration;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal, TableId, TableMap, TableState};
use mneme_proto::bundle::{BundleEdit, BundleRecord, LIVE};
use mneme_proto::traffic::LastUse;
use serde::Serialize;

use crate::limits::{PRUNE_IDLE_DEFAULT, PRUNE_IDLE_MIN};
use crate::reports::time;
use crate::setters::setters;
use crate::text::joined;

/// A prune of a bundle, with the options of `mneme bundle prune`. It drops the versions that are
/// older than `live`, have no label, and are not in use.
#[derive(Debug, Clone)]
#[must_use]
pub struct Prune {
    bundle: String,
    idle: Option<Duration>,
    keep: usize,
    dry_run: bool,
    with_mutable: Vec<u64>,
}

/// What a prune has done.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Pruned {
    /// The bundle.
    pub bundle: String,
    /// The versions that were dropped, or in a dry run would be.
    pub dropped: Vec<u64>,
    /// The other committed versions.
    pub kept: Vec<KeptVersion>,
    /// Whether nothing was changed.
    pub dry_run: bool,
}

/// A version that a prune has left.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct KeptVersion {
    /// The version's number.
    pub number: u64,
    /// The reason, in words.
    pub why: String,
}

impl Prune {
    /// A prune of the bundle `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            bundle: name.into(),
            idle: None,
            keep: 0,
            dry_run: false,
            with_mutable: Vec::new(),
        }
    }

    setters! {
        /// For how long a version must have had no pull, push or open handle: ten minutes by
        /// default. A time below 5 s counts as that, because readers report with a delay.
        pub fn idle(impl Into<Option<Duration>>);
        /// Keeps at least so many of the newest versions.
        pub fn keep(usize);
        /// Drops nothing, and reports what would be dropped.
        pub fn dry_run(bool);
        /// The versions that may be dropped although they have mutable tables.
        pub fn with_mutable(impl Into<Vec<u64>>);
    }

    /// Drops the versions, the newest first.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`]; [`Refusal::PermissionDenied`]; [`ClientError::Catalogue`].
    pub fn run(&self, client: &Client) -> Result<Pruned, ClientError> {
        let (mut record, _) = client.bundle_record(&self.bundle)?;
        let mut pruned = Pruned {
            bundle: self.bundle.clone(),
            dropped: Vec::new(),
            kept: Vec::new(),
            dry_run: self.dry_run,
        };
        for number in Vec::from_iter(record.versions.keys().rev().copied()) {
            match self.drop_version(client, &record, number)? {
                Some(why) => pruned.kept.insert(0, KeptVersion { number, why }),
                None => {
                    record.versions.remove(&number);
                    pruned.dropped.insert(0, number);
                }
            }
        }
        Ok(pruned)
    }

    /// Returns the reason if the version stays.
    fn drop_version(
        &self,
        client: &Client,
        record: &BundleRecord,
        number: u64,
    ) -> Result<Option<String>, ClientError> {
        let labels = joined(record.labels_of(number), ", ");
        let tables = record.unshared_tables(number);
        let why = match record.labels.get(LIVE) {
            _ if !labels.is_empty() => format!("it is labelled {labels}"),
            None => "the bundle has no label live".into(),
            Some(live) if number > *live => "it is newer than live".into(),
            Some(_) if record.versions.range(number..).count() <= self.keep => {
                format!("it is among the newest {}", self.keep)
            }
            // The readers of this version cannot be distinguished from those of the versions that
            // reuse its tables.
            Some(_) if tables.is_empty() => "other versions reuse all its tables".into(),
            Some(_) => {
                return match self.drop_unused(client, number, tables) {
                    Err(ClientError::Refused(
                        Refusal::Conflict { .. }
                        | Refusal::UnknownBundle { .. }
                        | Refusal::UnknownTable { .. }
                        | Refusal::NotPermitted { has: None, .. },
                    )) => Ok(Some("another client has changed it meanwhile".into())),
                    other => other,
                };
            }
        };
        Ok(Some(why))
    }

    fn drop_unused(
        &self,
        client: &Client,
        number: u64,
        tables: Vec<TableId>,
    ) -> Result<Option<String>, ClientError> {
        let maps = tables.iter().map(|id| Ok(client.table_by_id(*id)?.map()));
        let maps: Vec<TableMap> = maps.collect::<Result<_, ClientError>>()?;
        let is_mutable = |map: &TableMap| map.generation.0 == 0 && map.state != TableState::Loading;
        if maps.iter().any(is_mutable) && !self.with_mutable.contains(&number) {
            let why = format!(
                "it has mutable tables, which are dropped only with --with-mutable {number}"
            );
            return Ok(Some(why));
        }
        let idle = self.idle.unwrap_or(PRUNE_IDLE_DEFAULT).max(PRUNE_IDLE_MIN);
        let uses = client.last_use(&maps, client.config().deadline)?;
        let mut whys = maps.iter().zip(uses).filter_map(|(map, last)| {
            let why = match last {
                Ok(Some(last)) => use_within(last, idle)?,
                Ok(None) => "has no live node to say whether it is read".into(),
                Err(node) => format!("may be read at node '{node}', which does not answer"),
            };
            Some(format!("table '{}' {why}", map.spec.name))
        });
        let why = whys.next();
        if why.is_none() && !self.dry_run {
            let unused = Some(tables);
            client.edit_bundle(&self.bundle, BundleEdit::Drop { number, unused })?;
        }
        Ok(why)
    }
}

/// Says how a table was used within `idle`, if it was.
fn use_within(last: LastUse, idle: Duration) -> Option<String> {
    let used_ms = last.pull_idle_ms.min(last.push_idle_ms);
    let is_recent = |ms: u64| u128::from(ms) < idle.as_millis() && ms != u64::MAX;
    let ago = |ms: u64| time(ms / 1000);
    if last.has_views {
        Some("has a view".into())
    } else if is_recent(last.handle_idle_ms) {
        let idle = ago(last.handle_idle_ms);
        Some(format!("was open in a reader {idle} ago"))
    } else {
        is_recent(used_ms).then(|| format!("has been idle for only {}", ago(used_ms)))
    }
}

impl Pruned {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let verb = if self.dry_run {
            "would drop"
        } else {
            "dropped"
        };
        let bundle = &self.bundle;
        let dropped = self.dropped.iter();
        let dropped = dropped.map(|number| format!("{verb} {bundle}@{number}"));
        let kept = self.kept.iter();
        let kept = kept.map(|own| format!("kept {bundle}@{}: {}", own.number, own.why));
        match joined(dropped.chain(kept), "\n") {
            lines if lines.is_empty() => format!("bundle '{bundle}' has no committed version"),
            lines => lines,
        }
    }
}

//! Reads a bundle. A task follows the label: it opens and warms the tables of the next version, and
//! then replaces one pointer. A request that takes the version once therefore never mixes two
//! (I-16), and never waits for the catalogue (I-9).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::{BoxFuture, try_join_all};
use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_net::retry::{exponential, jittered};
use mneme_proto::bundle::{BundleName, BundleQuery, LIVE, Selector, VersionRecord};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::refusal::Refusal;

use super::listed;
use crate::client::Client;
use crate::error::ClientError;
use crate::limits::{FOLLOW_PAUSE_FIRST, FOLLOW_PAUSE_MAX, IDLE_WATCH_WAIT};
use crate::table::Table;
use crate::task::AbortOnDrop;

/// A bundle as a server reads it: one pinned version, or whichever a label points to. Clones are
/// cheap.
///
/// ```no_run
/// # async fn serve(client: &mneme_client::Client) -> Result<(), mneme_client::ClientError> {
/// let ranker = client.bundle("ranker@live").await?;
/// let version = ranker.current(); // once for each request
/// let (users, items) = (version.table("users")?, version.table("items")?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Bundle {
    shared: Arc<Followed>,
    _following: Option<Arc<AbortOnDrop<()>>>,
}

#[derive(Debug)]
struct Followed {
    current: ArcSwap<Opened>,
    fault: ArcSwapOption<String>,
}

/// The tables of one version of a bundle. It never changes, and a prune keeps the version while
/// this or one of its tables is open. Clones are cheap.
#[derive(Debug, Clone)]
pub struct BundleVersion(pub(crate) Arc<Opened>);

#[derive(Debug)]
pub(crate) struct Opened {
    /// The bundle's name as the caller gave it.
    bundle: String,
    number: u64,
    note: String,
    committed_ms: u64,
    tables: BTreeMap<String, Table>,
}

#[mneme_macros::blocking]
impl Client {
    /// Opens `BUNDLE@NUMBER`, which never moves, or follows `BUNDLE@LABEL`. A name alone follows
    /// `live`.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`]; [`Refusal::PermissionDenied`]; [`ClientError::Catalogue`];
    /// [`ClientError::Unavailable`] if a table is not served.
    pub async fn bundle(&self, name: &str) -> Result<Bundle, ClientError> {
        let (name, selector) = name.split_once('@').unwrap_or((name, LIVE));
        let reader = Reader {
            client: self.clone(),
            bundle: self.bundle_name(name)?,
            given: name.into(),
            selector: selector.parse()?,
        };
        let (number, version) = reader.selected().await?;
        let shared = Arc::new(Followed {
            current: ArcSwap::from_pointee(reader.open_latest(number, version).await?),
            fault: ArcSwapOption::empty(),
        });
        let following = matches!(reader.selector, Selector::Label(_)).then(|| {
            let following = boxed(reader.follow(Arc::downgrade(&shared)));
            Arc::new(AbortOnDrop(self.cluster().runtime.spawn(following)))
        });
        Ok(Bundle {
            shared,
            _following: following,
        })
    }
}

#[mneme_macros::blocking]
impl Bundle {
    /// The version for one request. It does no I/O.
    #[must_use]
    pub fn current(&self) -> BundleVersion {
        BundleVersion(self.shared.current.load_full())
    }

    /// The error of the last attempt to follow the label, if that has failed. The bundle keeps its
    /// current version meanwhile, and tries again.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        self.shared.fault.load().as_deref().cloned()
    }
}

#[mneme_macros::blocking]
impl BundleVersion {
    /// The version's number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.0.number
    }

    /// The publisher's note.
    #[must_use]
    pub fn note(&self) -> &str {
        &self.0.note
    }

    /// When it was committed, in milliseconds since 1970.
    #[must_use]
    pub fn committed_ms(&self) -> u64 {
        self.0.committed_ms
    }

    /// The short names of its tables, in order.
    #[must_use]
    pub fn table_names(&self) -> Vec<&str> {
        self.0.tables.keys().map(String::as_str).collect()
    }

    /// The table with this short name. It does no I/O.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`] if the version has no such table.
    pub fn table(&self, name: &str) -> Result<Table, ClientError> {
        let absent = || {
            let Opened { bundle, number, .. } = &*self.0;
            let why = format!(
                "version {number} of bundle '{bundle}' has no table '{name}': it has {}",
                self.table_names().join(", ")
            );
            Refusal::UnknownBundle { why }.into()
        };
        self.0.tables.get(name).cloned().ok_or_else(absent)
    }
}

/// Opens the versions that a selector stands for.
struct Reader {
    client: Client,
    bundle: BundleName,
    given: String,
    selector: Selector,
}

impl Reader {
    fn request(&self, known: Option<(u64, u64)>, wait_ms: u32) -> CatalogueRequest {
        CatalogueRequest::ReadBundles(Box::new(BundleQuery::Resolve {
            bundle: self.bundle.clone(),
            selector: self.selector.clone(),
            known,
            wait_ms,
        }))
    }

    fn version_in(&self, answer: CatalogueResponse) -> Result<(u64, VersionRecord), ClientError> {
        let record = listed(answer)?.bundles.pop();
        let version = record.and_then(|mut record| record.versions.pop_first());
        Ok(version.ok_or_else(|| self.bundle.unknown())?)
    }

    /// Opens and warms all tables of a version. They are named by id, so none can be another's.
    fn open(
        &self,
        number: u64,
        version: VersionRecord,
    ) -> BoxFuture<'_, Result<Opened, ClientError>> {
        let client = &self.client;
        let open = move |(short, id): (String, _)| async move {
            let table = TableRef::Id(id);
            let request = CatalogueRequest::GetMap { table };
            let map = client.cluster().ask_map(request, client.patient_deadline());
            let named = |error: ClientError| error.of_table(&short);
            let mut table = client.tables().open(&map.await.map_err(named)?)?;
            table.hold();
            table.warm(client.patient_deadline()).await?;
            Ok::<_, ClientError>((short, table))
        };
        let ids = version
            .tables
            .into_iter()
            .map(|(short, own)| (short, own.id));
        let opening = try_join_all(ids.map(open));
        Box::pin(async move {
            Ok(Opened {
                bundle: self.given.clone(),
                number,
                note: version.note,
                committed_ms: version.committed_ms,
                tables: opening.await?.into_iter().collect(),
            })
        })
    }

    /// Opens this version. If the label moves meanwhile, opens its new version instead, so that a
    /// withdrawn version is never returned.
    async fn open_latest(
        &self,
        mut number: u64,
        mut version: VersionRecord,
    ) -> Result<Opened, ClientError> {
        if matches!(self.selector, Selector::Number(_)) {
            return self.open(number, version).await;
        }
        loop {
            let known = (number, version.committed_ms);
            let is_known =
                |(number, own): &(u64, VersionRecord)| (*number, own.committed_ms) == known;
            let moved = async {
                loop {
                    match self.next(Some(known)).await {
                        Ok(now) if is_known(&now) => {}
                        Ok(now) => return now,
                        // The error is ignored, because the label is checked again after opening.
                        Err(_) => tokio::time::sleep(FOLLOW_PAUSE_MAX).await,
                    }
                }
            };
            (number, version) = tokio::select! {
                biased;
                opened = self.open(number, version) => match self.selected().await {
                    Ok(now) if is_known(&now) => return opened,
                    Ok(now) => now,
                    Err(error) => return opened.and(Err(error)),
                },
                now = moved => now,
            };
        }
    }

    /// The version that is selected now.
    async fn selected(&self) -> Result<(u64, VersionRecord), ClientError> {
        let (cluster, deadline) = (self.client.cluster(), self.client.patient_deadline());
        let answer = cluster.ask(self.request(None, 0), deadline).await;
        self.version_in(answer?)
    }

    /// Waits until the selected version differs from `known`, at most for `IDLE_WATCH_WAIT`.
    async fn next(&self, known: Option<(u64, u64)>) -> Result<(u64, VersionRecord), ClientError> {
        let request = self.request(known, IDLE_WATCH_WAIT.as_millis() as u32);
        let deadline = clock::now() + 2 * IDLE_WATCH_WAIT;
        let catalogue = &self.client.cluster().catalogue;
        self.version_in(catalogue.ask_at_leisure(request, deadline).await?)
    }

    /// Follows the label until the bundle is dropped or the client is closed.
    async fn follow(self, shared: Weak<Followed>) {
        let mut failures = 0;
        while let Some(shared) = shared
            .upgrade()
            .filter(|_| !self.client.cluster().is_closed())
        {
            let (own, ids) = {
                let current = shared.current.load();
                let ids = Vec::from_iter(current.tables.values().map(Table::id));
                ((current.number, current.committed_ms), ids)
            };
            // A version that was dropped and restored has its old number, and other tables.
            let is_own = |number, version: &VersionRecord| {
                let tables = version.tables.values().map(|table| table.id);
                (number, version.committed_ms) == own && tables.eq(ids.iter().copied())
            };
            // After a fault the catalogue waits only while the label is missing.
            let next = self.next((failures == 0).then_some(own)).await;
            let opened = match next {
                Ok((number, version)) if is_own(number, &version) => Ok(None),
                Ok((number, version)) => self.open_latest(number, version).await.map(Some),
                Err(error) => Err(error),
            };
            match opened {
                Ok(opened) => {
                    failures = 0;
                    // The label may have come back to the version that is in use.
                    let is_other = |new: &Opened| {
                        !new.tables.values().map(Table::id).eq(ids.iter().copied())
                            || (new.number, new.committed_ms) != own
                    };
                    if let Some(opened) = opened.filter(is_other) {
                        shared.current.store(Arc::new(opened));
                    }
                    shared.fault.store(None);
                }
                Err(_) if self.client.cluster().is_closed() => return,
                Err(error) => {
                    let line = format!(
                        "bundle '{}' stays at version {}: {error}",
                        self.given, own.0
                    );
                    if shared.fault.swap(Some(line.clone().into())).as_deref() != Some(&line) {
                        tracing::warn!("{line}");
                    }
                    let pause = exponential([FOLLOW_PAUSE_FIRST, FOLLOW_PAUSE_MAX], failures);
                    failures = match error.refusal() {
                        Some(Refusal::UnknownBundle { .. }) => 1,
                        _ => failures.saturating_add(1),
                    };
                    tokio::time::sleep(jittered(pause, mneme_host::random())).await;
                }
            }
        }
    }
}

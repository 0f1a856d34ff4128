//! Bundles: reads and edits their records in the catalogue. [`reader`] opens their versions.

pub(crate) mod reader;

use std::time::Instant;

use futures::future::try_join_all;
use mneme_host::sort::SharedSort;
use mneme_proto::bundle::{
    BundleEdit, BundleList, BundleName, BundleQuery, BundleRecord, LIVE, PREVIOUS, Selector,
    check_label,
};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::ClientError;
use crate::limits::BUNDLE_STEP_DEADLINE;
use crate::options::ChangeReport;

/// The records in an answer to a query about one bundle, or about all.
fn listed(answer: CatalogueResponse) -> Result<BundleList, ClientError> {
    match answer {
        CatalogueResponse::Bundles(list) => Ok(list),
        other => Err(unexpected(&other)),
    }
}

#[mneme_macros::blocking]
impl Client {
    /// Parses `BUNDLE` or `TENANT/BUNDLE`.
    #[doc(hidden)]
    pub fn bundle_name(&self, name: &str) -> Result<BundleName, ClientError> {
        Ok(BundleName::parse(name, &self.config().tenant)?)
    }

    /// The deadline of a background step, which stays long even if the client's default is short.
    fn patient_deadline(&self) -> Instant {
        let within = self.config().deadline.max(BUNDLE_STEP_DEADLINE);
        self.cluster().deadline(Some(within))
    }

    /// The records of all bundles that this client may read.
    #[doc(hidden)]
    pub async fn bundle_records(&self) -> Result<BundleList, ClientError> {
        let request = CatalogueRequest::ReadBundles(BundleQuery::List.into());
        listed(self.ask_catalogue(request).await?)
    }

    /// A bundle's record, and the leader's time in milliseconds since 1970.
    #[doc(hidden)]
    pub async fn bundle_record(&self, name: &str) -> Result<(BundleRecord, u64), ClientError> {
        let name = self.bundle_name(name)?;
        let request = CatalogueRequest::ReadBundles(BundleQuery::Get(name.clone()).into());
        let mut list = listed(self.ask_catalogue(request).await?)?;
        let record = list.bundles.pop().ok_or_else(|| name.unknown())?;
        Ok((record, list.now_ms))
    }

    /// Changes a bundle. If the edit begins a version, returns that version's number.
    #[doc(hidden)]
    #[blocking(uninterrupted)]
    pub async fn edit_bundle(
        &self,
        name: &str,
        edit: BundleEdit,
    ) -> Result<Option<u64>, ClientError> {
        let request = CatalogueRequest::EditBundle((self.bundle_name(name)?, edit).into());
        let answer = self.cluster().ask(request, self.patient_deadline()).await;
        match answer? {
            CatalogueResponse::BundleBegun(number) => Ok(Some(number)),
            CatalogueResponse::Done { .. } => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Points a label to a committed version, or with `None` removes it. Its readers follow. When
    /// `live` moves, the label `previous` gets the version that it leaves. Returns the number that
    /// the label had.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`]; [`Refusal::TableState`] if a shard of the version has no good
    /// copy; [`Refusal::Conflict`] if another client has moved the label meanwhile.
    pub async fn label_bundle(
        &self,
        name: &str,
        label: &str,
        number: Option<u64>,
    ) -> Result<Option<u64>, ClientError> {
        check_label(label)?;
        let from = self.bundle_record(name).await?.0.labels.get(label).copied();
        let (label, to) = (label.into(), number);
        self.edit_bundle(name, BundleEdit::Label { label, from, to })
            .await?;
        Ok(from)
    }

    /// Moves `live` back to the version of `previous`. With `from` it does so only while `live` has
    /// that number, so that it can be repeated. Returns the numbers of `live` before and after.
    ///
    /// # Errors
    /// As [`Client::label_bundle`]. [`Refusal::Schema`] if `previous` is the newer version, as it
    /// is after a rollback.
    pub async fn rollback_bundle(
        &self,
        name: &str,
        from: Option<u64>,
    ) -> Result<(u64, u64), ClientError> {
        let (record, _) = self.bundle_record(name).await?;
        let number_of =
            |label: &str| Ok::<_, Refusal>(record.resolve(&Selector::Label(label.into()))?.0);
        let live = number_of(LIVE)?;
        if let Some(from) = from.filter(|from| *from != live) {
            if record.ended.get(&from) != Some(&true) {
                record.resolve(&Selector::Number(from))?;
            }
            return Ok((live, live));
        }
        let previous = number_of(PREVIOUS)?;
        if previous >= live {
            let why = format!(
                "previous is not older than live (version {live}), so the bundle may be rolled \
                 back already: choose a version with `mneme bundle label {name} live NUMBER`"
            );
            return Err(record.name.refused(why).into());
        }
        let (label, from, to) = (LIVE.into(), Some(live), Some(previous));
        self.edit_bundle(name, BundleEdit::Label { label, from, to })
            .await?;
        Ok((live, previous))
    }

    /// Drops a version that has no label, or with `None` a whole bundle that has no labels. Its
    /// tables go with it, unless another version reuses them. Pulls of its readers then fail.
    ///
    /// # Errors
    /// [`Refusal::UnknownBundle`]; [`Refusal::Schema`] for a label; [`Refusal::PermissionDenied`]
    /// unless this client is an admin of the mutable tables among them.
    pub async fn drop_bundle(&self, name: &str, number: Option<u64>) -> Result<(), ClientError> {
        let unused = None;
        let edit = number.map_or(BundleEdit::DropAll, |number| BundleEdit::Drop {
            number,
            unused,
        });
        self.edit_bundle(name, edit).await.map(drop)
    }

    /// [`Client::grant_with_report`] for a bundle: for all its tables, and for those of later
    /// versions. With `write` a client publishes, labels and prunes.
    ///
    /// # Errors
    /// As [`Client::grant`].
    pub async fn grant_bundle(
        &self,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Result<ChangeReport, ClientError> {
        // The tables are opened first, because a client may revoke its own grant.
        let (record, _) = self.bundle_record(name).await?;
        let all = record.versions.values().flat_map(|own| own.tables.values());
        let mut ids = Vec::from_iter(all.map(|table| table.id));
        ids.shared_sort();
        ids.dedup();
        let open = |id: TableId| async move {
            match self.table_by_id(id).await {
                Err(ClientError::Refused(refusal)) if !refusal.is_transient() => Ok(None),
                opened => opened.map(Some),
            }
        };
        let tables = try_join_all(ids.into_iter().map(open)).await?;
        let principal = principal.into();
        self.edit_bundle(name, BundleEdit::Grant { principal, level })
            .await?;
        let mut report = ChangeReport::default();
        for table in tables.iter().flatten() {
            let own = table.cached().confirm(self.patient_deadline()).await?;
            report.confirmed.extend(own.confirmed);
            report.unreached.extend(own.unreached);
        }
        for nodes in [&mut report.confirmed, &mut report.unreached] {
            nodes.shared_sort();
            nodes.dedup();
        }
        Ok(report)
    }
}

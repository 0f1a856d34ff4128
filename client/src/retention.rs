//! Refuses a change of a table's options that would remove rows, unless the caller confirms it.

use std::time::Duration;

use futures::future::try_join_all;
use mneme_proto::bundle::BundleName;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::map::TableMap;
use mneme_proto::optimizer::Optimizer;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{Retention, Tightening, Ttl};
use mneme_proto::schema::TableSpec;
use mneme_proto::table_options::TableOptions;

use crate::client::Client;
use crate::error::ClientError;
use crate::maps::nodes::unexpected;
use crate::maps::patience::Patience;
use crate::table::Table;

impl Client {
    /// Returns the options to send to the catalogue. A change that tightens the table's retention
    /// gets `yes=true` if the caller gave that, or if it removes no row at present.
    ///
    /// # Errors
    /// [`Refusal::Schema`] with the number of rows that an unconfirmed change would remove.
    pub(crate) async fn confirmed(
        &self,
        name: &str,
        options: &[(String, String)],
    ) -> Result<Vec<(String, String)>, ClientError> {
        let (yes, mut options): (Vec<_>, Vec<_>) = options
            .iter()
            .cloned()
            .partition(|(option, _)| option == Retention::YES);
        let concerned = [
            Retention::TTL,
            Retention::EVICT,
            "max-rows",
            "max-bytes",
            Optimizer::OPTION,
        ];
        let has = |name: &str| options.iter().any(|(option, _)| option == name);
        if !concerned.into_iter().any(has) {
            // The catalogue wants it to unprotect a table of a bundle. The oldest ones refuse it.
            let is_of_bundle = BundleName::of_table("", name).is_some();
            let unprotects = has(TableOptions::PROTECT);
            options.extend(yes.into_iter().filter(|_| is_of_bundle && unprotects));
            return Ok(options);
        }
        let table = self.table(name).await?;
        let map = table.map();
        let (spec, retention) = changed(&map, &options)?;
        let adds_state = spec.state_bytes() > map.spec.state_bytes();
        let max = spec.rows_max();
        if let Some(max) = max.filter(|_| adds_state && retention.evict.is_none()) {
            let rows = table.describe().await?.rows;
            if rows > max.rows {
                return Err(max.refusal(&spec.name, rows, 0, max.rows).into());
            }
        }
        let before = (&map.spec, &map.options.retention);
        let Some(tightening) = Tightening::of(before, (&spec, &retention)) else {
            return Ok(options);
        };
        let is_true = |(_, value): &(String, String)| value.eq_ignore_ascii_case("true");
        if !yes.iter().any(is_true) {
            table.check_keeps_rows(tightening).await?;
        }
        options.push((Retention::YES.into(), true.to_string()));
        Ok(options)
    }
}

/// The spec and the retention that a table would have with these options.
fn changed(
    map: &TableMap,
    options: &[(String, String)],
) -> Result<(TableSpec, Retention), Refusal> {
    let mut spec = map.spec.with_optimizer_of(options)?;
    let mut retention = map.options.retention;
    for (option, value) in options {
        spec.limits.set(option, value)?;
        retention.set(option, value)?;
    }
    spec.validate()?;
    retention.validate(&spec)?;
    Ok((spec, retention))
}

impl Table {
    async fn check_keeps_rows(&self, tightening: Tightening) -> Result<(), ClientError> {
        let report = self.describe().await?;
        let refuse = |what: String| {
            let why = format!("{what}: repeat it with --yes");
            let change = format!("the change of table '{}'", report.spec.full_name());
            Err(Refusal::schema(change, why).into())
        };
        let rows = report.rows;
        if report.generation.0 != 0 {
            return match self.map().options.replaced {
                Some(_) => refuse("it may remove mutable rows after a rollback".into()),
                None => Ok(()),
            };
        }
        if !(report.uncounted.is_empty() && report.lost.is_empty()) {
            return refuse("it may remove rows, and some shards cannot be counted".into());
        }
        let evicted = (tightening.rows_max).map_or(0, |max| report.rows_to_evict(max));
        if let Some(ms) = tightening.ttl_ms.filter(|_| rows > 0) {
            let idle = self.count_idle_rows(ms).await?;
            let ttl = Ttl(ms);
            if idle > evicted {
                return refuse(format!(
                    "it would remove {idle} of its {rows} rows, which were not pushed to for {ttl}"
                ));
            }
        }
        match evicted {
            0 => Ok(()),
            _ => refuse(format!(
                "it would remove {evicted} of its {rows} rows by eviction"
            )),
        }
    }

    async fn count_idle_rows(&self, ms: u64) -> Result<u64, ClientError> {
        let cached = self.cached();
        let patience = &Patience::new(self.cluster(), None, Duration::ZERO);
        let request = &NodeRequest::CountIdleRows {
            table: self.id(),
            ms,
        };
        let nodes = cached.router().shards_by_node();
        let counts = nodes.iter().map(|(route, _)| async move {
            let answer = cached.ask_node_patiently(route, request, false, patience);
            match answer.await? {
                NodeResponse::IdleRows(rows) => Ok(rows),
                other => Err(unexpected(route, &other)),
            }
        });
        Ok(try_join_all(counts).await?.into_iter().sum())
    }
}

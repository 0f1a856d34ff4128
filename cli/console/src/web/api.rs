//! The JSON routes. Those about the cluster answer from the monitor's last sample. Those about one
//! table ask the cluster, which checks the grant anew.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use mneme_admin::reports::BundleReport;
use mneme_client::{ClientError, Refusal, TableId};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::details::{self, Failure};
use crate::limits::{CLIENTS_LISTED_MAX, NEXT_SAMPLE_WAIT, SAMPLE_FRESH_MS, TABLES_PER_PAGE};
use crate::monitor::{Monitor, now_ms};
use crate::state::{Grouping, Overview, Table};

type Shared = State<Arc<Monitor>>;

pub(super) fn routes(monitor: Arc<Monitor>) -> Router {
    Router::new()
        .route("/api/overview", get(overview))
        .route("/api/history", get(history))
        .route("/api/clients", get(clients))
        .route("/api/bundles", get(bundles))
        .route("/api/tables", get(tables))
        .route("/api/tables/{id}/{part}", get(table))
        .with_state(monitor)
}

/// The parameters of all routes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Asked {
    /// The time of the overview that the page has.
    after: u64,
    by: Option<Grouping>,
    table: Option<u64>,
    /// A substring that table names must contain.
    filter: String,
    tenant: Option<String>,
    /// Only the clients of this node, with their rates there.
    node: Option<String>,
    sort: Order,
    page: usize,
    key: String,
    bundle: String,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Order {
    #[default]
    Name,
    /// Tables that need attention first.
    State,
    Rows,
    Bytes,
    Pulled,
    Pushed,
}

/// Waits for a recent overview whose time is not `after_ms`. On a timeout, returns the latest.
async fn fresh(monitor: &Monitor, after_ms: u64) -> Arc<Overview> {
    monitor.want();
    let mut overviews = monitor.subscribe();
    let since_ms = now_ms() - SAMPLE_FRESH_MS;
    let is_new = |overview: &Arc<Overview>| {
        let is_outage = overview.time_ms != overview.answered_ms;
        overview.time_ms != after_ms && (overview.time_ms > since_ms || is_outage)
    };
    drop(timeout(NEXT_SAMPLE_WAIT, overviews.wait_for(is_new)).await);
    monitor.latest()
}

async fn overview(State(monitor): Shared, Query(asked): Query<Asked>) -> Response {
    Json(&*fresh(&monitor, asked.after).await).into_response()
}

async fn history(State(monitor): Shared, Query(asked): Query<Asked>) -> Response {
    let grouping = asked.table.map(Grouping::PathOf).or(asked.by);
    Json(monitor.chart(grouping.unwrap_or(Grouping::Total))).into_response()
}

async fn clients(State(monitor): Shared, Query(asked): Query<Asked>) -> Json<Value> {
    let overview = fresh(&monitor, 0).await;
    let mut clients = overview.traffic.clients.clone();
    if let Some(node) = &asked.node {
        clients.retain_mut(|client| {
            client.nodes.retain(|at| at.name == *node);
            client.rates = client.nodes.first().map(|at| at.rates).unwrap_or_default();
            !client.nodes.is_empty()
        });
        clients.sort_by(|a, b| b.rates.rows_per_s().total_cmp(&a.rates.rows_per_s()));
    }
    let matching = clients.len();
    clients.truncate(CLIENTS_LISTED_MAX);
    let unknown_at = &overview.traffic.clients_unknown_at;
    Json(json!({ "clients": clients, "matching": matching, "unknown_at": unknown_at }))
}

/// All bundles. If one is named, the cluster is asked for its description instead.
async fn bundles(State(monitor): Shared, Query(asked): Query<Asked>) -> Response {
    let overview = fresh(&monitor, 0).await;
    if asked.bundle.is_empty() {
        return Json(json!({ "bundles": overview.bundles })).into_response();
    }
    answer(move || Ok(json!(BundleReport::of(&monitor.client()?, &asked.bundle)?))).await
}

async fn tables(State(monitor): Shared, Query(asked): Query<Asked>) -> Json<Value> {
    let overview = fresh(&monitor, 0).await;
    let filter = asked.filter.to_lowercase();
    let is_wanted = |table: &&Table| {
        let of_tenant = asked.tenant.as_ref().is_none_or(|t| *t == table.tenant);
        of_tenant && table.label.to_lowercase().contains(filter.trim())
    };
    let mut tables: Vec<_> = overview.tables.iter().filter(is_wanted).collect();
    let weight = |table: &Table| match asked.sort {
        Order::Name => 0.0,
        Order::State => f64::from(u8::from(table.is_troubled())),
        Order::Rows => table.rows as f64,
        Order::Bytes => table.bytes as f64,
        Order::Pulled => table.rates.pulled_rows_per_s,
        Order::Pushed => table.rates.pushed_rows_per_s,
    };
    tables.sort_by(|a, b| weight(b).total_cmp(&weight(a)).then(a.label.cmp(&b.label)));
    let pages = tables.len().div_ceil(TABLES_PER_PAGE).max(1);
    let page = asked.page.min(pages - 1);
    let shown = tables.chunks(TABLES_PER_PAGE).nth(page).unwrap_or_default();
    Json(json!({ "tables": shown, "matching": tables.len(), "page": page, "pages": pages }))
}

async fn table(
    State(monitor): Shared,
    Path((id, part)): Path<(u64, String)>,
    Query(asked): Query<Asked>,
) -> Response {
    let overview = fresh(&monitor, 0).await;
    let ask = move || {
        let client = monitor.client()?;
        let table = client.table_by_id(TableId(id))?;
        match part.as_str() {
            "shards" => Ok(details::shards(&table, &overview)),
            "settings" => details::settings(&client, &table),
            "snapshots" => details::snapshots(&client, &table),
            "keys" => details::example_keys(&table, &overview),
            "row" => details::row(&client, &table, &asked.key),
            _ => Err(Failure::NoPage),
        }
    };
    answer(ask).await
}

/// Answers with the result of `ask`, which blocks.
async fn answer(ask: impl FnOnce() -> Result<Value, Failure> + Send + 'static) -> Response {
    let (status, why) = match tokio::task::spawn_blocking(ask).await {
        Ok(Ok(answer)) => return Json(answer).into_response(),
        Ok(Err(failure)) => (status_of(&failure), failure.to_string()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    (status, Json(json!({ "error": why }))).into_response()
}

const fn status_of(failure: &Failure) -> StatusCode {
    match failure {
        Failure::NoPage => StatusCode::NOT_FOUND,
        Failure::Key(_) => StatusCode::BAD_REQUEST,
        Failure::Cluster(ClientError::Refused(refusal)) => match refusal {
            Refusal::UnknownTable { .. }
            | Refusal::UnknownBundle { .. }
            | Refusal::NotPermitted { .. } => StatusCode::NOT_FOUND,
            Refusal::RowOutOfRange { .. } => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        },
        Failure::Cluster(_) => StatusCode::BAD_GATEWAY,
    }
}

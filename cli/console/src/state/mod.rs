//! What is shown, computed from the cluster's answers. Nothing here does I/O or reads a clock.

mod events;
mod history;
mod lists;
mod problems;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use mneme_admin::reports::{BundleReport, NamedRates, Rates, Traffic, Upkeep};
use mneme_client::{
    ClusterStatus, MaintenanceStatus, MemberStatus, TableCopies, TableId, TenantStatus,
};
use mneme_proto::health::ClusterHealth;
use serde::Serialize;

use crate::limits::{CHART_SERIES_MAX, EVENTS_MAX, NAMES_LISTED_MAX};
pub(crate) use events::Event;
pub(crate) use history::{Chart, Grouping, History};
pub(crate) use lists::{Member, Move, Node, Table, TierUse, table_label};
pub(crate) use problems::{Problem, Severity};

/// What the cluster has answered in one round.
#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) status: ClusterStatus,
    pub(crate) upkeep: MaintenanceStatus,
    pub(crate) copies: Vec<TableCopies>,
    pub(crate) health: ClusterHealth,
    pub(crate) bundles: Vec<BundleReport>,
    /// Empty unless the principal is an admin.
    pub(crate) members: Vec<MemberStatus>,
    /// The tenants whose quotas the principal may see.
    pub(crate) tenants: Vec<TenantStatus>,
    /// The number of shards without a live copy, of the tables that are known to have any.
    pub(crate) outages: BTreeMap<TableId, u32>,
    pub(crate) traffic: Traffic,
}

/// The identity with which the console views the cluster.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Viewer {
    /// The principal of the certificate, such as `client 'ann'`.
    pub(crate) principal: String,
    pub(crate) is_admin: bool,
    /// The viewer's tenant. Its tables are shown without the `TENANT/` prefix.
    pub(crate) tenant: String,
}

/// Sums over the tables that the principal may read.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Totals {
    pub(crate) tables: usize,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
}

/// The cluster at one moment.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Overview {
    /// When it was made, in milliseconds since 1970; 0 before the first round.
    pub(crate) time_ms: u64,
    /// When the catalogue last answered. The lists are as of then.
    pub(crate) answered_ms: u64,
    pub(crate) viewer: Viewer,
    pub(crate) cluster: String,
    pub(crate) version: String,
    /// The worst first.
    pub(crate) problems: Vec<Problem>,
    pub(crate) members: Vec<Member>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) tiers: Vec<TierUse>,
    pub(crate) moves: Vec<Move>,
    /// The groups of moves that are not listed.
    pub(crate) more_moves: usize,
    pub(crate) copied_bytes_per_s: u64,
    /// The newest first.
    pub(crate) events: VecDeque<Event>,
    pub(crate) totals: Totals,
    pub(crate) rates: Rates,
    pub(crate) paths: Vec<NamedRates>,
    pub(crate) tenants: Vec<lists::Tenant>,
    pub(crate) busiest: Vec<Table>,
    /// The nodes whose traffic is missing.
    pub(crate) unanswered: Vec<String>,
    /// Ordered by id. There may be thousands, so they are sent in pages.
    #[serde(skip)]
    pub(crate) tables: Vec<Table>,
    /// Not sent with the overview, because only the page of bundles needs them.
    #[serde(skip)]
    pub(crate) bundles: Vec<BundleReport>,
    #[serde(skip)]
    pub(crate) traffic: Traffic,
}

impl Overview {
    /// The overview that follows this one when the cluster has answered.
    pub(crate) fn next(&self, seen: Observation, now_ms: u64) -> Self {
        let tables = lists::tables(&seen, &self.viewer);
        let (moves, more_moves) = lists::moves(&seen.upkeep, &self.moves, &self.viewer);
        let busiest = seen.traffic.tables.iter().take(CHART_SERIES_MAX);
        let busiest = busiest.filter_map(|busy| find(&tables, busy.id).cloned());
        let mut next = Self {
            time_ms: now_ms,
            answered_ms: now_ms,
            viewer: self.viewer.clone(),
            cluster: format!("{:016x}", seen.status.cluster.0),
            version: Upkeep::from(seen.upkeep.clone()).version_text(),
            members: lists::members(&seen),
            nodes: lists::nodes(&seen),
            tiers: lists::tiers(&seen.status),
            moves,
            more_moves,
            copied_bytes_per_s: seen.upkeep.copied_bytes_per_s,
            events: self.events.clone(),
            totals: Totals {
                tables: tables.len(),
                rows: tables.iter().map(|table| table.rows).sum(),
                bytes: tables.iter().map(|table| table.bytes).sum(),
            },
            rates: seen.traffic.total,
            paths: seen.traffic.paths.clone(),
            tenants: lists::tenants(&seen, &tables),
            busiest: busiest.collect(),
            unanswered: seen.traffic.unanswered.clone(),
            tables,
            ..Self::default()
        };
        next.problems = problems::find(&next, &seen);
        next.traffic = seen.traffic;
        next.bundles = seen.bundles;
        let events = events::between(self, &next);
        next.note(events);
        next
    }

    /// The overview that follows this one when the catalogue has not answered.
    pub(crate) fn unanswered(&self, why: &str, now_ms: u64) -> Self {
        let mut next = self.clone();
        next.time_ms = now_ms;
        next.problems = vec![problems::no_catalogue(why)];
        if self.time_ms == self.answered_ms {
            let text = "The catalogue stopped answering.".into();
            next.note(vec![(Some(Severity::Critical), text)]);
        }
        next
    }

    fn note(&mut self, events: Vec<(Option<Severity>, String)>) {
        for (severity, text) in events {
            self.events.push_front(Event {
                time_ms: self.time_ms,
                severity,
                text,
            });
        }
        self.events.truncate(EVENTS_MAX);
    }

    pub(crate) fn table(&self, id: TableId) -> Option<&Table> {
        find(&self.tables, id)
    }
}

fn find(tables: &[Table], id: TableId) -> Option<&Table> {
    tables.get(tables.binary_search_by_key(&id, |t| t.id).ok()?)
}

/// The subject of a sentence, such as `Node n1` or `5 nodes (n1, n2, n3, n4 and 1 more)`.
struct Subject<'a> {
    noun: &'static str,
    names: Vec<&'a str>,
}

impl<'a> Subject<'a> {
    /// `None` if there are no names. `noun` begins with a capital.
    fn new(noun: &'static str, names: impl Iterator<Item = &'a String>) -> Option<Self> {
        let names: Vec<_> = names.map(String::as_str).collect();
        (!names.is_empty()).then_some(Self { noun, names })
    }

    /// Builds a sentence from the subject and a predicate: `one` if singular, else `many`.
    fn says(&self, one: &str, many: &str) -> String {
        if let [name] = self.names[..] {
            return format!("{} {name} {one}.", self.noun);
        }
        let all = self.names.len();
        let noun = self.noun.to_lowercase();
        let mut names = self.names[..all.min(NAMES_LISTED_MAX)].join(", ");
        if all > NAMES_LISTED_MAX {
            names += &format!(" and {} more", all - NAMES_LISTED_MAX);
        }
        format!("{all} {noun}s ({names}) {many}.")
    }

    /// Like [`Subject::says`], for predicates that differ only in their verb.
    fn says_with(&self, one: &str, many: &str, rest: &str) -> String {
        self.says(&format!("{one} {rest}"), &format!("{many} {rest}"))
    }

    fn has(&self, what: &str) -> String {
        self.says_with("has", "have", what)
    }

    /// The argument for a suggested command: the only name, or the placeholder `NAME`.
    fn argument(&self) -> &str {
        match self.names[..] {
            [name] => name,
            _ => "NAME",
        }
    }
}

//! Queries for monitoring: the members of the catalogue, and the traffic at the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mneme_host::clock;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, MemberStatus, NodeRequest, NodeResponse, NodeStatus,
};
use mneme_proto::map::{NodeEntry, TableMap};
use mneme_proto::traffic::{ClientTraffic, LastUse, TableTraffic, TrafficRequest};

use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::ClientError;
use crate::options::PathChoice;
use crate::paths::frames::exchange::control;
use crate::router::NodeRoute;

fn live_nodes(map: &TableMap) -> impl Iterator<Item = &NodeEntry> {
    map.nodes.iter().filter(|node| !node.dead)
}

#[mneme_macros::blocking]
impl Client {
    /// The members of the catalogue, and whether each answers its leader. It needs the role
    /// `admin`.
    ///
    /// # Errors
    /// [`ClientError::Refused`] for any other role; [`ClientError::Catalogue`].
    pub async fn members(&self) -> Result<Vec<MemberStatus>, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Members).await? {
            CatalogueResponse::Members(members) => Ok(members),
            other => Err(unexpected(&other)),
        }
    }

    /// Asks `nodes` for the recent traffic per second of the tables that this client may read.
    /// There is one result for each node: `None` if it is dead or has not answered `within` this
    /// time. `mneme_admin::reports::Traffic` sums the results up.
    pub async fn traffic(
        &self,
        nodes: &[NodeStatus],
        within: Duration,
    ) -> Vec<Option<Vec<TableTraffic>>> {
        let answers = self.ask_traffic(nodes, TrafficRequest::Rates, within).await;
        Vec::from_iter(answers.into_iter().map(|answer| match answer {
            Some(NodeResponse::Traffic(tables)) => Some(tables),
            _ => None,
        }))
    }

    /// Asks `nodes` for their clients. A node's result is `None` if it has not answered `within`
    /// this time.
    #[blocking(hidden)]
    pub(crate) async fn clients_of(
        &self,
        nodes: &[NodeStatus],
        within: Duration,
    ) -> Vec<Option<Vec<ClientTraffic>>> {
        let answers = self
            .ask_traffic(nodes, TrafficRequest::Clients, within)
            .await;
        Vec::from_iter(answers.into_iter().map(|answer| match answer {
            Some(NodeResponse::Clients(clients)) => Some(clients),
            _ => None,
        }))
    }

    /// When each table was last used, on any of its live nodes. If one of those has not answered
    /// `within` this time, the table's result is an error with that node's name.
    #[blocking(hidden)]
    pub(crate) async fn last_use(
        &self,
        maps: &[TableMap],
        within: Duration,
    ) -> Vec<Result<Option<LastUse>, String>> {
        let live = maps.iter().flat_map(live_nodes);
        let nodes = BTreeMap::from_iter(live.map(|node| (node.node, node)));
        let request = NodeRequest::LastUse(maps.iter().map(|map| map.table).collect());
        let entries = nodes.values().copied().collect();
        let answers = self.ask_each(entries, &request, within).await;
        let mut told = BTreeMap::new();
        for (node, answer) in nodes.keys().zip(answers) {
            if let Some(NodeResponse::LastUse(all)) = answer {
                told.extend(all.into_iter().map(|(table, last)| ((*node, table), last)));
            }
        }
        let of_table = |map: &TableMap| {
            live_nodes(map).try_fold(None, |sum: Option<LastUse>, node| {
                let own = told.get(&(node.node, map.table));
                let own = *own.ok_or_else(|| node.name.clone())?;
                Ok(Some(sum.map_or(own, |sum| sum.or(own))))
            })
        };
        maps.iter().map(of_table).collect()
    }

    async fn ask_traffic(
        &self,
        nodes: &[NodeStatus],
        request: TrafficRequest,
        within: Duration,
    ) -> Vec<Option<NodeResponse>> {
        let nodes = nodes.iter().map(|node| &node.entry).collect();
        self.ask_each(nodes, &NodeRequest::Traffic(request), within)
            .await
    }

    async fn ask_each(
        &self,
        nodes: Vec<&NodeEntry>,
        request: &NodeRequest,
        within: Duration,
    ) -> Vec<Option<NodeResponse>> {
        let deadline = clock::now() + within;
        let mut asking = Vec::new();
        for entry in nodes {
            let route = Arc::new(NodeRoute::of(entry, entry.media.first(), Vec::new()));
            let link = (!entry.dead).then(|| self.cluster().nodes.to(&route));
            asking.push(async move {
                let answer = control(&link?, PathChoice::Quic, request, deadline).await;
                answer.ok()
            });
        }
        join_all(asking).await
    }
}

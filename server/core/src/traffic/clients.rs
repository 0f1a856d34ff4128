//! The clients of a node: their open links, and the list that monitoring asks for.

use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Mutex;

use mneme_host::sort::SharedSort;
use mneme_host::sync::lock;
use mneme_net::{Principal, Role};
use mneme_proto::ids::TableId;
use mneme_proto::traffic::{ClientTraffic, Flows, Operation};
use rustc_hash::FxHashMap;

use crate::limits::{TRAFFIC_CLIENT_DETAILS_MAX, TRAFFIC_CLIENTS_MAX};

/// The traffic per second, by client and table.
pub(super) type ClientRates = FxHashMap<(Principal, TableId), Flows>;

/// The number of open QUIC links of each client from each host.
#[derive(Debug, Default)]
pub(crate) struct ClientLinks(Mutex<FxHashMap<(Principal, IpAddr), u32>>);

impl ClientLinks {
    /// Counts a new link, unless its peer is a node or a member of the catalogue.
    pub(crate) fn opened(&self, peer: &Principal, host: IpAddr) {
        if matches!(peer.role, Role::Client | Role::Admin) {
            *lock(&self.0).entry((peer.clone(), host)).or_default() += 1;
        }
    }

    pub(crate) fn closed(&self, peer: Principal, host: IpAddr) {
        if let Entry::Occupied(mut links) = lock(&self.0).entry((peer, host)) {
            *links.get_mut() -= 1;
            if *links.get() == 0 {
                links.remove();
            }
        }
    }

    /// Lists the busiest of the clients that have `rates`, or links that may be shown.
    pub(super) fn list(
        &self,
        rates: ClientRates,
        shows_links: impl Fn(&Principal) -> bool,
    ) -> Vec<ClientTraffic> {
        let mut clients = FxHashMap::<Principal, ClientTraffic>::default();
        let links = lock(&self.0).clone();
        for ((principal, host), count) in links {
            if shows_links(&principal) {
                let client = clients.entry(principal).or_default();
                client.links += count;
                client.hosts.push(host.to_canonical().to_string());
            }
        }
        for ((principal, table), flows) in rates {
            let client = clients.entry(principal).or_default();
            let pulled = flows.rows(Operation::Pull);
            let pushed = flows.rows(Operation::Push);
            client.flows.add(&flows, 1.0);
            client.tables.push((table, pulled, pushed));
        }
        let mut list = Vec::with_capacity(clients.len());
        for (principal, mut client) in clients {
            client.role = principal.role.to_string();
            client.name = principal.name;
            client.hosts.shared_sort();
            client.hosts.truncate(TRAFFIC_CLIENT_DETAILS_MAX);
            client
                .tables
                .shared_sort_by(|a, b| (b.1 + b.2).total_cmp(&(a.1 + a.2)));
            client.tables.truncate(TRAFFIC_CLIENT_DETAILS_MAX);
            list.push(client);
        }
        let rows =
            |of: &ClientTraffic| of.flows.rows(Operation::Pull) + of.flows.rows(Operation::Push);
        list.shared_sort_by(|a, b| rows(b).total_cmp(&rows(a)).then(a.name.cmp(&b.name)));
        list.truncate(TRAFFIC_CLIENTS_MAX);
        list
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::traffic::TrafficPath;

    use super::*;

    fn client(number: usize) -> Principal {
        crate::testing::principal(&format!("c{number}"))
    }

    #[test]
    fn a_client_is_listed_until_its_last_link_closes() {
        let links = ClientLinks::default();
        let host = IpAddr::from([127, 0, 0, 1]);
        links.opened(&client(1), host);
        links.opened(&client(1), host);
        links.closed(client(1), host);
        assert_eq!(links.list(ClientRates::default(), |_| true)[0].links, 1);
        links.closed(client(1), host);
        assert_eq!(links.list(ClientRates::default(), |_| true), []);
    }

    #[test]
    fn only_the_busiest_clients_and_tables_are_listed() {
        let mut rates = ClientRates::default();
        for number in 1..=300 {
            for table in 1..=10 {
                let flows = rates.entry((client(number), TableId(table))).or_default();
                flows
                    .of(Operation::Push, TrafficPath::Tcp)
                    .count(number * table as usize, 0, 0);
            }
        }
        let list = ClientLinks::default().list(rates, |_| true);
        assert_eq!(list.len(), TRAFFIC_CLIENTS_MAX);
        assert_eq!(list[0].tables.len(), TRAFFIC_CLIENT_DETAILS_MAX);
        assert_eq!(list[0].tables[0], (TableId(10), 0.0, 3000.0));
        assert_eq!(list[0].flows.rows(Operation::Push), 300.0 * 55.0);
    }
}

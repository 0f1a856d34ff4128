//! Commands that place shards. Which nodes are alive and how full they are is known to the leader
//! alone, so it writes its choice into the command.

use mneme_net::{Principal, Role};
use mneme_proto::control::TableRef;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableSpec, TierChoice};
use mneme_proto::table_options::{RowSeed, TableOptions};

use crate::placement::{check_tier, place, place_again};
use crate::service::access;
use crate::service::answer::{Answer, unexpected};
use crate::service::member::{Declined, Member};
use crate::state::command::{Command, Move, Outcome};

impl Member {
    pub(super) async fn create_table(
        &self,
        peer: &Principal,
        request: u64,
        (spec, mut options): (TableSpec, TableOptions),
        loading: bool,
        expected_rows: Option<u64>,
    ) -> Answer {
        self.check_remembered()?;
        spec.validate().map_err(Refusal::from)?;
        let name = (spec.tenant.clone(), spec.name.clone());
        let tier = spec.tier;
        options.replaced = None;
        options.row_seed.get_or_insert(RowSeed::of_new_table(&spec));
        let turn = self.placing.lock().await;
        let placed = {
            let (leases, now) = self.leases();
            self.view
                .read(|state| place(&spec, expected_rows, &leases.targets(state, spec.tier, now)))
        };
        let command = Command::CreateTable {
            creator: (peer.role == Role::Client).then(|| peer.name.clone()),
            request,
            spec,
            loading,
            candidates: Vec::new(),
            placed,
            options,
        };
        let written = self.write(command).await;
        drop(turn);
        match written {
            Ok(Outcome::Table { table, .. }) => {
                self.view
                    .read(|state| access::check_made(peer, table, &name, state))?;
                self.until_served(peer, table, true).await
            }
            Ok(other) => Err(unexpected(&other)),
            Err(Declined::Refused(Refusal::NoNodes)) => Err(self.no_nodes(&name.1, tier).into()),
            Err(declined) => Err(declined),
        }
    }

    /// Explains why no node can take a table's shards: no node has the tier, or a live node has a
    /// disk fault, in which case the refusal names it.
    fn no_nodes(&self, table: &str, tier: TierChoice) -> Refusal {
        let (leases, _) = self.leases();
        let named = self.view.read(|state| {
            let live = state.nodes().filter(|node| !node.entry.dead);
            if let Err(error) = check_tier(tier, live.map(|node| leases.pools(node))) {
                return Some(error.into());
            }
            let nodes = state.nodes().map(|node| &node.entry);
            nodes.filter(|node| !node.dead).find_map(|node| {
                Some(Refusal::ShardFailed {
                    why: leases.fault(node.node)?.into(),
                    table: table.into(),
                    shard: 0.into(),
                    node: node.name.clone(),
                })
            })
        });
        named.unwrap_or(Refusal::NoNodes)
    }

    /// Live nodes for the shards of a table that are on dead ones.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`Refusal::NoNodes`] if there are such shards and no such nodes.
    pub(super) fn moves(&self, table: &TableRef) -> Result<Vec<Move>, Refusal> {
        let (leases, now) = self.leases();
        self.view.read(|state| {
            let table = state.table(table)?;
            let shards = state.shards_on_dead_nodes(table);
            let bytes = table.tally.bytes / table.shards.len().max(1) as u64 * shards.len() as u64;
            let nodes = place_again(
                shards.len(),
                bytes,
                &leases.targets(state, table.spec.tier, now),
            );
            if nodes.len() < shards.len() {
                return Err(Refusal::NoNodes);
            }
            Ok(shards.into_iter().zip(nodes).collect())
        })
    }

    /// Moves the shards of a table that is being created from dead nodes to live ones.
    pub(super) async fn move_off_dead_nodes(&self, table: TableId) -> Result<(), Declined> {
        let moves = self.moves(&TableRef::Id(table))?;
        if !moves.is_empty() {
            self.write(Command::MoveShards { table, moves }).await?;
        }
        Ok(())
    }
}

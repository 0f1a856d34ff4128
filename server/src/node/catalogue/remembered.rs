//! Sends the node's table records to a new catalogue that replaces a lost one.

use std::time::Instant;

use mneme_host::clock;
use mneme_net::catalogue::{CatalogueError, CatalogueLink};
use mneme_proto::codec;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::ClusterId;
use mneme_proto::lineage::Lineage;
use mneme_proto::map::NodeEntry;
use mneme_proto::records::{NodeRecords, RememberedTable};

use super::{CatalogueConnection, unexpected};
use crate::limits::{CATALOGUE_DEADLINE, REMEMBER_PART_BYTES};
use crate::node::error::NodeError;

/// The catalogue that answers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundCatalogue {
    pub(crate) cluster: ClusterId,
    /// Whether the catalogue has never had a table.
    pub(crate) young: bool,
}

/// Asks the catalogue for its cluster id and whether it has ever had a table.
pub(crate) async fn find_catalogue(
    catalogue: &CatalogueLink,
    by: Instant,
) -> Result<FoundCatalogue, NodeError> {
    match catalogue.ask(CatalogueRequest::Hello, by).await? {
        CatalogueResponse::Hello { cluster, young, .. } => Ok(FoundCatalogue { cluster, young }),
        other => Err(unexpected(&other).into()),
    }
}

/// A node's records, split into parts that each fit a message.
pub(crate) struct RememberedTables {
    head: NodeRecords,
    /// The catalogue history under which the records were written.
    lineage: Lineage,
    parts: Vec<Vec<RememberedTable>>,
}

impl RememberedTables {
    /// Collects the node's records of its cluster in the current term.
    pub(crate) async fn new(catalogue: &CatalogueConnection, tables: Vec<RememberedTable>) -> Self {
        let term = catalogue.term();
        let revoked = catalogue.revoked.list().await;
        let roster = catalogue.roster.lock().await.clone();
        let lineage = catalogue.follower.lineage();
        let registration = &catalogue.registration;
        let mut parts = vec![Vec::new()];
        let mut bytes = 0;
        let mut digest = 0_u64;
        for table in tables {
            let encoded = codec::encode(&table);
            digest = u64::from(crc32c::crc32c(&encoded)) ^ digest.rotate_left(7);
            if bytes + encoded.len() > REMEMBER_PART_BYTES {
                parts.push(Vec::new());
                bytes = 0;
            }
            bytes += encoded.len();
            parts.last_mut().expect("there is one").push(table);
        }
        let entry = NodeEntry {
            node: registration.node,
            incarnation: registration.incarnation(),
            name: registration.name.clone(),
            address: registration.address.clone(),
            domain: registration.domain.clone(),
            dead: !registration.is_registered(),
            media: catalogue.pools.media().to_vec(),
        };
        let head = NodeRecords {
            cluster: registration.cluster,
            term,
            entry,
            pools: catalogue.pools.reports(),
            generations_from: registration.generations_from(),
            digest,
            parts: parts.len() as u32,
            part: None,
            tables: Vec::new(),
            revoked,
            roster,
        };
        Self {
            head,
            lineage,
            parts,
        }
    }

    /// Sends the parts that the catalogue does not have yet.
    pub(crate) async fn tell(&self, catalogue: &CatalogueLink) -> Result<(), CatalogueError> {
        let mut part = None;
        loop {
            let tables = part.and_then(|part: u32| self.parts.get(part as usize));
            let records = NodeRecords {
                part,
                tables: tables.cloned().unwrap_or_default(),
                ..self.head.clone()
            };
            let by = clock::now() + CATALOGUE_DEADLINE;
            let request = match self.lineage.clone() {
                none if none.leaders.is_empty() => CatalogueRequest::Remember(records),
                lineage => CatalogueRequest::RememberWithLineage(Box::new((records, lineage))),
            };
            match catalogue.ask(request, by).await? {
                CatalogueResponse::Remembered { missing: None } => return Ok(()),
                CatalogueResponse::Remembered { missing } => part = missing,
                other => return Err(unexpected(&other).into()),
            }
        }
    }
}

//! Waiting for views to be closed. A view keeps its rows in a node's memory, so a drop, a drain and
//! a hard revocation have not had their effect while it is open.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Refusal, TableId, TableKind, ViewHolder};
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;

/// The views that block an operator's task, such as a drop or a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Views {
    /// All views of a table.
    OfTable(TableId),
    /// The views of a table that would outlast a drop, because they do not
    /// [yield](ViewHolder::yields).
    Lasting(TableId),
    /// The views of a table's former memory regions, from which its rows have been moved.
    OfOldRegions(TableId),
    /// All views of a node's memory.
    OnNode(String),
}

impl Views {
    /// Whether a table can have views at all, so that its nodes need to be asked.
    #[must_use]
    pub fn are_possible(table: &Table) -> bool {
        table.spec().kind != TableKind::Hashed && table.map().allocated.0 > 0
    }

    /// Lists the clients that hold these views. With `force`, nodes first end the views of memory
    /// regions that they have already dropped.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`]; [`ClientError::Node`] if a node that must answer does not.
    pub fn holders(&self, client: &Client, force: bool) -> Result<Vec<ViewHolder>, ClientError> {
        match self {
            Self::OfTable(id) => client.view_holders(Some(*id), None, force),
            Self::Lasting(id) => {
                let mut holders = client.view_holders(Some(*id), None, force)?;
                holders.retain(|holder| !holder.yields);
                Ok(holders)
            }
            // A client whose access was revoked may hold such views, so each node must answer.
            Self::OfOldRegions(id) => {
                let mut holders = Vec::new();
                for node in client.status()?.nodes {
                    holders.extend(client.view_holders(
                        Some(*id),
                        Some(&node.entry.name),
                        force,
                    )?);
                }
                holders.retain(|holder| holder.is_retired);
                Ok(holders)
            }
            Self::OnNode(node) => client.view_holders(None, Some(node), force),
        }
    }
}

/// Names the first few holders.
#[must_use]
pub fn holders_text(holders: &[ViewHolder]) -> String {
    let named = holders.iter().take(ERROR_KEYS_NAMED_MAX);
    let named = Vec::from_iter(named.map(ToString::to_string)).join(", ");
    match holders.len().saturating_sub(ERROR_KEYS_NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The error for a wait that ended with views still open. `holders` must not be empty.
#[must_use]
pub fn still_held(holders: &[ViewHolder]) -> ClientError {
    ClientError::Refused(Refusal::TableState {
        table: holders
            .first()
            .map(ViewHolder::full_name)
            .unwrap_or_default(),
        state: format!("held by views of {}", holders_text(holders)),
        remedy: "close them, or end them with --force".into(),
    })
}

//! The options with which commands that create a table ask for copies.

use clap::Args;
use mneme_client::CreateOptions;
use mneme_proto::schema::SchemaError;

/// The numbers of copies of a new table.
#[derive(Debug, Clone, Copy, Args)]
pub struct CopyArgs {
    /// Copies of each shard of the new table, each on a node of its own. With 2 or more it loses no
    /// acknowledged push and is served while any one node fails [default: 1].
    #[arg(long, value_name = "N")]
    pub replicas: Option<u32>,
    /// Refuse pushes to a shard while it has fewer copies [default: 1].
    #[arg(long, value_name = "N")]
    pub min_replicas: Option<u32>,
    /// Place each copy of the new table on N nodes, so that a pull contacts at most N. Each needs
    /// free memory for four times its part [default: by the table's size].
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
}

impl CopyArgs {
    /// The options of a table with these copies.
    pub fn options(self) -> CreateOptions {
        CreateOptions::default()
            .replicas(self.replicas.unwrap_or(1))
            .min_replicas(self.min_replicas.unwrap_or(1))
            .nodes(self.nodes)
    }

    /// The copies of each shard.
    ///
    /// # Errors
    /// A number is 0 or too large.
    pub fn copies(self) -> Result<u32, SchemaError> {
        Ok(self.options().table_options()?.copies())
    }
}

//! `mneme server check`.

use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::Args;
use mneme_admin::text::{columns, of, plain};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use mneme_server::node::Damage;
use mneme_server::node::directory::DataError;
use mneme_server::{NodeError, check_directory};
use serde::Serialize;

use super::Session;

/// Verify the data directory of a stopped node, and list what is missing or damaged.
///
/// It reads every record, sealed file, checkpoint and log entry, and changes nothing. It fails if
/// it finds damage. It needs no catalogue, so it cannot tell that a whole directory is an older
/// copy.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The node's data directory, or that of `mneme dev` for all its nodes.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

#[derive(Default, Serialize)]
struct CheckReport {
    nodes: Vec<String>,
    tables: usize,
    shards: usize,
    damage: Vec<DamageLine>,
}

#[derive(Serialize)]
struct DamageLine {
    table: Option<String>,
    tenant: Option<String>,
    shard: Option<u32>,
    what: String,
}

impl From<Damage> for DamageLine {
    fn from(damage: Damage) -> Self {
        Self {
            table: damage.table,
            tenant: damage.tenant,
            shard: damage.shard.map(|shard| shard.0),
            what: damage.what,
        }
    }
}

impl CheckReport {
    fn text(&self) -> String {
        if self.damage.is_empty() {
            return format!("no damage in {}", of(self.shards as u64, "stored shard"));
        }
        let line = |line: &DamageLine| {
            let shard = line.shard.map(|shard| shard.to_string());
            let named = line.tenant.as_ref().zip(line.table.as_ref());
            let table = named.map(|(tenant, name)| listed_name(tenant, name, TENANT_DEFAULT));
            let table = table.or_else(|| line.table.clone());
            let [table, shard] = [table, shard].map(|cell| cell.unwrap_or("-".into()));
            [table, shard, plain(&line.what).into()]
        };
        columns(&["table", "shard", "damage"], self.damage.iter().map(line))
    }
}

/// Returns the nodes' directories if `data` is the directory of `mneme dev`, and otherwise `data`
/// itself.
fn directories(data: &Path) -> Vec<PathBuf> {
    let nodes = data.join("nodes").read_dir().into_iter().flatten();
    let mut nodes: Vec<_> = nodes.flatten().map(|entry| entry.path()).collect();
    nodes.sort();
    if nodes.is_empty() {
        vec![data.to_owned()]
    } else {
        nodes
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if damage is found, or if [`check_directory`] fails.
pub fn run(args: &CheckArgs, session: &Session) -> anyhow::Result<()> {
    let mut checked = CheckReport::default();
    for directory in directories(&args.data) {
        let found = match check_directory(&directory) {
            Err(NodeError::Data(DataError::Locked { path })) => {
                bail!("{} is in use: stop its node first", path.display())
            }
            found => found?,
        };
        checked.nodes.extend(found.node);
        checked.tables += found.tables;
        checked.shards += found.shards;
        checked
            .damage
            .extend(found.damage.into_iter().map(Into::into));
    }
    session.print(&checked, || checked.text())?;
    if !checked.damage.is_empty() {
        bail!(
            "{} is damaged: put these files back, or start the node and see `mneme status` for the \
             tables that need `mneme table recover` or an import",
            args.data.display()
        );
    }
    Ok(())
}

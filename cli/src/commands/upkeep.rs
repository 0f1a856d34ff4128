//! `mneme cluster`: the settings of repairs, their progress, and upgrades.

use clap::{ArgGroup, Args, Subcommand};
use mneme_admin::Awaited;
use mneme_admin::reports::Upkeep;
use mneme_client::{Maintenance, Span};
use mneme_memory::parse_size;

use super::{Session, moves};

/// Show and set how copies are repaired and moved, and finalize upgrades.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the settings, the versions of all processes, and the copies that move.
    Show,
    /// Change the cluster's settings.
    #[command(group = ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// How long a node may be away before its copies are made again on other nodes, such as
        /// 30s or 5m.
        #[arg(long, value_name = "TIME", group = "change")]
        repair_after: Option<Span>,
        /// The most that one node copies in a second, sent and received together, such as 256MiB.
        #[arg(long, value_name = "SIZE", value_parser = parse_size, group = "change")]
        copy_bandwidth: Option<u64>,
        /// Whether the primaries are evened out after a node has returned.
        #[arg(long, value_name = "BOOL", group = "change")]
        even_primaries: Option<bool>,
    },
    /// Wait until all repairs and moves have ended. It fails if they are blocked.
    Wait,
    /// Raise the cluster version to the highest that all nodes and members speak. Afterwards no
    /// process can go back to a release that does not speak it.
    Finalize,
}

/// Runs the command.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn run(args: &ClusterArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let status = match args.command {
        ClusterCommand::Show => client.maintenance_status()?,
        ClusterCommand::Set {
            repair_after,
            copy_bandwidth,
            even_primaries,
        } => {
            let change = Maintenance::Set {
                repair_after_ms: repair_after
                    .map(|span| span.0.as_millis().try_into().unwrap_or(u64::MAX)),
                copy_bytes_per_s: copy_bandwidth,
            };
            mneme_admin::set_cluster(&client, change, even_primaries)?
        }
        ClusterCommand::Wait => {
            moves::wait(&client, Awaited::All, session)?;
            return moves::print(session, "no copies move", client.maintenance_status()?);
        }
        ClusterCommand::Finalize => {
            let before = client.maintenance_status()?.version;
            let status = client.maintain(Maintenance::Finalize)?;
            let line = match status.version {
                same if same == before => format!(
                    "the cluster stays at version {same}, the highest that its processes speak"
                ),
                version => format!("the cluster has version {version}"),
            };
            return moves::print(session, &line, status);
        }
    };
    client.close();
    let upkeep = Upkeep::for_tenant(status, &session.tenant()?);
    session.print(&upkeep, || upkeep.text())
}

//! `mneme tenant`: the teams that share a cluster, with their quotas and their admins.

use clap::{Args, Subcommand};
use mneme_admin::reports::{Remaining, TenantLine, tenants_text};
use mneme_client::{Quota, TenantChange};
use serde::Serialize;
use serde_json::json;

use super::Session;
use super::table::{Limit, bytes_or_none, number_or_none};
use crate::failure::Usage;

/// Manage tenants: teams that share the cluster, each with its own tables, quotas and admins.
///
/// A client belongs to a tenant by its certificate: `mneme cert issue ann --tenant red`. It names
/// a table of another tenant as TENANT/TABLE, and needs a grant for it. Only principals with the
/// certificate role admin may create, set and drop tenants.
#[derive(Debug, Args)]
pub struct TenantArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a tenant. From then on, only its own clients and its admins create tables in it.
    Create {
        /// The tenant. Existing tables with this tenant become its tables.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a tenant's quotas, weight or admins. A quota below the present use deletes nothing.
    Set {
        /// The tenant.
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Take a client off the list of admins; may be repeated. A bare name also removes each
        /// TENANT/NAME.
        #[arg(long, value_name = "CLIENT")]
        remove_admin: Vec<String>,
    },
    /// List the tenants that this principal may see, with their use against their quotas.
    List,
    /// Show a tenant's admins, its use against its quotas, and the time that it spent queued.
    Describe {
        /// The tenant.
        name: String,
    },
    /// Remove a tenant that has no tables, and all grants to it.
    Drop {
        /// The tenant.
        name: String,
    },
}

#[derive(Debug, Args)]
struct Settings {
    /// The most bytes of its own tables, with replicas and versions, such as 64GiB; or none.
    #[arg(long, value_name = "SIZE", value_parser = bytes_or_none)]
    max_bytes: Option<Limit>,
    /// The most tables of its own; or none.
    #[arg(long, value_name = "N", value_parser = number_or_none)]
    max_tables: Option<Limit>,
    /// The most rows that its clients pull and push in a second, over all nodes and tables; or
    /// none. Reads in place and RDMA READs do not count.
    #[arg(long, value_name = "N", value_parser = number_or_none)]
    rows_per_s: Option<Limit>,
    /// The most bytes of such rows in a second, such as 500MiB; or none.
    #[arg(long, value_name = "SIZE", value_parser = bytes_or_none)]
    bytes_per_s: Option<Limit>,
    /// Its share of a busy node relative to other tenants, from 1 to 1000. A new tenant has 1.
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// Make a client an admin, which creates tables in the tenant and administers all of them; may
    /// be repeated. TENANT/NAME is a client of one tenant, and NAME those of that name in all.
    #[arg(long, value_name = "CLIENT")]
    admin: Vec<String>,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    tenant: TenantLine,
    /// What remains of the access of removed admins.
    #[serde(skip_serializing_if = "Remaining::is_empty")]
    remaining: Remaining,
}

impl Settings {
    fn change(self) -> TenantChange {
        let limits = [
            self.max_bytes,
            self.max_tables,
            self.rows_per_s,
            self.bytes_per_s,
        ];
        let mut change = TenantChange::default();
        for (quota, limit) in Quota::ALL.into_iter().zip(limits) {
            change = match limit {
                None => change,
                Some(Limit(None)) => change.no_limit(quota),
                Some(Limit(Some(limit))) => change.limit(quota, limit),
            };
        }
        change = self.weight.into_iter().fold(change, TenantChange::weight);
        self.admin.into_iter().fold(change, TenantChange::admin)
    }
}

/// Runs the command.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn run(args: TenantArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let mut remaining = Remaining::default();
    let name = match args.command {
        Command::Create { name, settings } => {
            client.create_tenant(&name, settings.change())?;
            name
        }
        Command::Set {
            name,
            settings,
            remove_admin,
        } => {
            let removed = remove_admin.iter();
            let change = removed.fold(settings.change(), TenantChange::remove_admin);
            if change == TenantChange::default() {
                return Err(Usage("give a setting to change".into()).into());
            }
            client.set_tenant(&name, change)?;
            for admin in &remove_admin {
                let of_admin = Remaining::in_tenant(&client, &name, admin);
                remaining.lines.extend(of_admin.lines);
            }
            name
        }
        Command::Describe { name } => name,
        Command::List => {
            let tenants = TenantLine::all(&client)?;
            client.close();
            let report = json!({ "tenants": tenants });
            return session.print(&report, || tenants_text(&tenants));
        }
        Command::Drop { name } => {
            client.drop_tenant(&name)?;
            let remaining = Remaining::of_tenant(&client, &name);
            client.close();
            let report = json!({ "tenant": name, "remaining": remaining });
            let text = || format!("tenant '{name}' is dropped{}", remaining.text());
            return session.print(&report, text);
        }
    };
    let tenant = TenantLine::from(client.tenant(&name)?);
    client.close();
    let text = tenant.text() + &remaining.text();
    session.print(&Report { tenant, remaining }, || text)
}

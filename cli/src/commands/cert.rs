//! `mneme cert`: a cluster's certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use clap::{Args, Subcommand, ValueEnum};
use mneme_net::Identity;
use mneme_net::cert::{self, Principal, Role};
use mneme_net::date::utc;
use mneme_net::limits::CERT_BACKDATE;
use serde::Serialize;

use super::Session;
use super::manual::Written;
use super::revoke::{self, RevokeArgs, UnrevokeArgs};
use crate::limits::{CERT_DAYS, CERT_DAYS_MAX};
use crate::output::joined;

/// Make a cluster's certificates.
#[derive(Debug, Args)]
pub struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Make a certificate authority. Its key signs certificates: keep DIR safe.
    Init {
        /// The authority's directory.
        dir: PathBuf,
    },
    Issue(IssueArgs),
    Revoke(RevokeArgs),
    Unrevoke(UnrevokeArgs),
    /// List the certificates that are revoked.
    Revoked,
}

/// Issue a certificate: ca.pem, cert.pem and key.pem.
#[derive(Debug, Args)]
struct IssueArgs {
    /// The name of the member, node or client.
    name: String,
    /// Where its files go; an earlier certificate of the same principal is replaced.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The authority's directory, as `cert init` made it [default: --out or the directory above
    /// it, whichever holds one].
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    /// The principal's role [default: that of the certificate that is renewed; else inferred from a
    /// name that is `meta`, `catalogue`, `node`, `server` or `admin`, alone or before a digit, '-',
    /// '_' or '.'; else client].
    #[arg(long, value_enum, value_name = "ROLE")]
    role: Option<RoleWord>,
    /// The tenant that a client belongs to. It creates tables only there, and counts towards that
    /// tenant's rates.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// How many days the certificate is valid.
    #[arg(long, value_name = "N", default_value_t = CERT_DAYS,
          value_parser = clap::value_parser!(u32).range(1..=CERT_DAYS_MAX))]
    days: u32,
}

impl IssueArgs {
    fn role(&self) -> Role {
        let renewed = || {
            let there = Identity::load(&self.out).ok()?;
            (there.principal().name == self.name).then(|| there.principal().role)
        };
        self.role
            .map(Role::from)
            .or_else(renewed)
            .unwrap_or_else(|| role_of_name(&self.name))
    }

    fn authority(&self) -> anyhow::Result<&Path> {
        let above = self.out.parent().filter(|dir| !dir.as_os_str().is_empty());
        let above = above.unwrap_or(Path::new("."));
        let places = match &self.authority {
            Some(dir) => vec![dir.as_path()],
            None => vec![&self.out, above],
        };
        let found = places.iter().find(|dir| cert::is_authority(dir));
        found.copied().with_context(|| {
            format!(
                "there is no authority in {}: make one with `mneme cert init DIR`, and name it \
                 with --authority DIR",
                joined(places.iter().map(|dir| dir.display()), " or ")
            )
        })
    }

    /// Refuses to overwrite the certificate of another principal, whose process would otherwise
    /// restart under the wrong name.
    fn check_free(&self, role: Role) -> anyhow::Result<()> {
        let Ok(there) = Identity::load(&self.out) else {
            return Ok(());
        };
        let tenant = &there.certificate().tenant;
        let there = there.principal();
        if (there.role, &there.name) == (role, &self.name) {
            // Renewing without `--tenant` would take the client out of its tenant and rate limits.
            if let (Some(tenant), None) = (tenant, &self.tenant) {
                bail!(
                    "{} holds a certificate of tenant '{tenant}': give --tenant {tenant} to renew \
                     it, or remove it first",
                    self.out.display()
                );
            }
            return Ok(());
        }
        bail!(
            "{} holds the certificate of {there}: choose another --out, or remove it first",
            self.out.display()
        )
    }
}

/// Infers the role from a name: `node1` and `node` are nodes, `nodejs-frontend` is a client.
fn role_of_name(name: &str) -> Role {
    let words = [
        ("meta", Role::Catalogue),
        ("catalogue", Role::Catalogue),
        ("node", Role::Node),
        ("server", Role::Node),
        ("admin", Role::Admin),
    ];
    let tells = |word: &str| {
        let rest = name.strip_prefix(word)?.chars().next();
        Some(rest.is_none_or(|c| c.is_ascii_digit() || "-_.".contains(c)))
    };
    let told = words
        .into_iter()
        .find(|(word, _)| tells(word) == Some(true));
    told.map_or(Role::Client, |(_, role)| role)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleWord {
    /// A member of the catalogue: `mneme meta`.
    Catalogue,
    /// A storage node: `mneme server`.
    Node,
    /// A client with access to the tables that it created or was granted (`mneme grant`).
    Client,
    /// A client that may do everything, including changes of grants.
    Admin,
}

impl From<RoleWord> for Role {
    fn from(word: RoleWord) -> Self {
        match word {
            RoleWord::Catalogue => Self::Catalogue,
            RoleWord::Node => Self::Node,
            RoleWord::Client => Self::Client,
            RoleWord::Admin => Self::Admin,
        }
    }
}

#[derive(Serialize)]
struct Issued<'a> {
    dir: &'a Path,
    principal: String,
    role: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<&'a str>,
    /// The last day of its validity, in UTC.
    expires: String,
}

/// Runs the command.
///
/// # Errors
/// The authority is missing, a file cannot be written, `--out` holds another principal's
/// certificate, or a revocation request fails.
pub fn run(args: &CertArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        CertCommand::Init { dir } => {
            cert::init_authority(dir)?;
            let text = || format!("authority made in {}", dir.display());
            session.print(&Written { dir }, text)
        }
        CertCommand::Issue(args) => issue(args, session),
        CertCommand::Revoke(args) => revoke::revoke(args, session),
        CertCommand::Unrevoke(args) => revoke::unrevoke(args, session),
        CertCommand::Revoked => revoke::list(session),
    }
}

fn issue(args: &IssueArgs, session: &Session) -> anyhow::Result<()> {
    if let Some((tenant, name)) = args.name.split_once('/') {
        bail!(
            "a name cannot contain a slash: for a tenant's client, give `{name} --tenant {tenant}`"
        );
    }
    let role = args.role();
    if args.tenant.is_some() && role != Role::Client {
        let name = &args.name;
        bail!("--tenant is for clients only, and '{name}' gets the role {role}: see --role");
    }
    args.check_free(role)?;
    let now = SystemTime::now();
    let until = now + Duration::from_secs(u64::from(args.days) * 86_400);
    let authority = args.authority()?;
    let since = now - CERT_BACKDATE;
    let name = args.name.clone();
    let tenant = args.tenant.as_deref();
    let principal = Principal { role, name };
    cert::issue_in_tenant(authority, &principal, tenant, &args.out, since, until)?;
    let principal = principal.to_string();
    let of_tenant = tenant.map_or_else(String::new, |t| format!(" of tenant '{t}'"));
    let expires = utc(until);
    let text = format!(
        "certificate of {principal}{of_tenant} in {}, valid until {expires}",
        args.out.display()
    );
    let made = Issued {
        dir: &args.out,
        principal,
        role: role.word(),
        tenant,
        expires,
    };
    session.print(&made, || text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-13: a name that merely begins with a role's name gets the role client.
    #[test]
    fn a_role_is_inferred_only_from_a_whole_word() {
        for (name, role) in [
            ("node", Role::Node),
            ("node1", Role::Node),
            ("server-a", Role::Node),
            ("meta_2", Role::Catalogue),
            ("catalogue.eu", Role::Catalogue),
            ("admin", Role::Admin),
            ("nodejs-frontend", Role::Client),
            ("metabase", Role::Client),
            ("adminah", Role::Client),
            ("serverless", Role::Client),
            ("ann", Role::Client),
            ("", Role::Client),
        ] {
            assert_eq!(role_of_name(name), role, "{name}");
        }
    }
}

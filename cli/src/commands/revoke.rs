//! `mneme cert revoke`, `unrevoke` and `revoked`: certificates that the cluster refuses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use clap::Args;
use mneme_admin::reports::Remaining;
use mneme_net::Role;
use mneme_net::date::utc;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::grantee::Grantee;
use mneme_proto::revocation::Revocation;
use serde::Serialize;

use super::Session;
use super::cert::RoleWord;
use crate::output::{columns, warn};

/// Revoke the certificates of a name that were issued until now.
///
/// Members and nodes close their links within seconds and refuse new ones. A certificate that is
/// issued later under the same name is valid. Only admins may do this.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The name in the certificates of every tenant, or TENANT/NAME for those of one.
    name: String,
    /// Revoke certificates of this role only [default: of every role].
    #[arg(long, value_enum, value_name = "ROLE")]
    role: Option<RoleWord>,
}

/// Undo all revocations of a name: its certificates are valid again until they expire.
#[derive(Debug, Args)]
pub struct UnrevokeArgs {
    /// NAME or TENANT/NAME, as it was revoked.
    name: String,
}

/// A revocation as it is printed.
#[derive(Serialize)]
struct Line {
    name: String,
    /// None for every role.
    role: Option<String>,
    /// In UTC.
    issued_until: String,
}

impl From<&Revocation> for Line {
    fn from(revocation: &Revocation) -> Self {
        let until = UNIX_EPOCH + Duration::from_millis(revocation.issued_until_ms);
        Self {
            name: revocation.name.clone(),
            role: revocation.role.clone(),
            issued_until: utc(until),
        }
    }
}

#[derive(Serialize)]
struct Lines {
    revoked: Vec<Line>,
}

#[derive(Serialize)]
struct Unrevoked<'a> {
    name: &'a str,
    /// The other revocations that cover certificates of this name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    still_revoked: Vec<String>,
}

#[derive(Serialize)]
struct Revoked {
    #[serde(flatten)]
    line: Line,
    #[serde(skip_serializing_if = "Remaining::is_empty")]
    remaining: Remaining,
}

/// Runs `cert revoke`.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn revoke(args: &RevokeArgs, session: &Session) -> anyhow::Result<()> {
    // Use this host's clock, so that certificates which it issues afterwards are not revoked.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let revocation = Revocation {
        name: args.name.clone(),
        role: args.role.map(|role| Role::from(role).word().into()),
        issued_until_ms: now.as_millis() as u64,
    };
    let line = Line::from(&revocation);
    change(session, CatalogueRequest::Revoke(revocation))?;
    let remaining = remaining(args, session);
    let role = line.role.as_ref().map(|role| format!("{role} "));
    let text = format!(
        "certificates of {}'{}' issued until {} are revoked{}",
        role.unwrap_or_default(),
        line.name,
        line.issued_until,
        remaining.text()
    );
    session.print(&Revoked { line, remaining }, || text)
}

/// Lists the views that the revoked principal still has open. Warns if its tenant looks mistyped.
fn remaining(args: &RevokeArgs, session: &Session) -> Remaining {
    let may_read = |role| !Role::from(role).may_serve();
    // Connecting may fail, because the command may have revoked its own certificate.
    let client = args
        .role
        .is_none_or(may_read)
        .then(|| session.client().ok());
    let Some(client) = client.flatten() else {
        return Remaining::default();
    };
    if let (Some(tenant), Ok(all)) = (Grantee::of(&args.name).tenant(), client.tenants())
        && all.iter().all(|known| known.name != tenant)
    {
        warn([format!(
            "there is no tenant '{tenant}': see `mneme tenant list`"
        )]);
    }
    let remaining = Remaining::of_certificates(&client, &args.name);
    client.close();
    remaining
}

/// Runs `cert unrevoke`.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn unrevoke(args: &UnrevokeArgs, session: &Session) -> anyhow::Result<()> {
    let name = args.name.clone();
    change(session, CatalogueRequest::Unrevoke { name })?;
    let mut still_revoked = Vec::from_iter(revocations(session)?.into_iter().map(|r| r.name));
    still_revoked.retain(|name| Grantee::of(name).overlaps(Grantee::of(&args.name)));
    still_revoked.dedup();
    let unrevoked = Unrevoked {
        name: &args.name,
        still_revoked,
    };
    let text = || match &unrevoked.still_revoked[..] {
        [] => format!("certificates of '{}' are not revoked any more", args.name),
        names => format!(
            "the revocation of '{}' is taken back; still revoked: {}",
            args.name,
            names.join(", ")
        ),
    };
    session.print(&unrevoked, text)
}

/// Runs `cert revoked`.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn list(session: &Session) -> anyhow::Result<()> {
    let revoked = revocations(session)?.iter().map(Line::from).collect();
    let lines = Lines { revoked };
    session.print(&lines, || {
        let line = |line: &Line| {
            let role = line.role.clone().unwrap_or_else(|| "every".into());
            [line.name.clone(), role, line.issued_until.clone()]
        };
        columns(
            &["name", "role", "issued until"],
            lines.revoked.iter().map(line),
        )
    })
}

fn revocations(session: &Session) -> anyhow::Result<Vec<Revocation>> {
    match session.ask_catalogue(CatalogueRequest::Revocations, None)? {
        CatalogueResponse::Revocations(revocations) => Ok(revocations.list),
        other => bail!("the catalogue gave an unexpected answer: {other:?}"),
    }
}

fn change(session: &Session, request: CatalogueRequest) -> anyhow::Result<()> {
    match session.ask_catalogue(request, None)? {
        CatalogueResponse::Done { .. } => Ok(()),
        other => bail!("the catalogue gave an unexpected answer: {other:?}"),
    }
}

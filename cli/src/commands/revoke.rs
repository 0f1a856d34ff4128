//! `mneme cert revoke`, `unrevoke` and `revoked`: certificates that the cluster refuses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use clap::Args;
use mneme_net::Role;
use mneme_net::date::utc;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::revocation::Revocation;
use serde::Serialize;

use super::Session;
use super::cert::RoleWord;
use crate::output::columns;

/// Revoke the certificates of a name that were issued until now.
///
/// Members and nodes close their links within seconds and refuse new ones. A certificate that is
/// issued later under the same name is good. Only admins may do this.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The name in the certificates.
    name: String,
    /// Revoke certificates of this role only [default: of every role].
    #[arg(long, value_enum, value_name = "ROLE")]
    role: Option<RoleWord>,
}

/// Take all revocations of a name back: its certificates are good again until they expire.
#[derive(Debug, Args)]
pub struct UnrevokeArgs {
    /// The name in the certificates.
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
    session.output.print(&line, || {
        let role = line
            .role
            .as_ref()
            .map_or(String::new(), |role| format!("{role} "));
        format!(
            "certificates of {role}'{}' issued until {} are revoked",
            line.name, line.issued_until
        )
    })?;
    Ok(())
}

/// Runs `cert unrevoke`.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn unrevoke(args: &UnrevokeArgs, session: &Session) -> anyhow::Result<()> {
    let name = args.name.clone();
    change(session, CatalogueRequest::Unrevoke { name })?;
    let unrevoked = Unrevoked { name: &args.name };
    let text = || format!("certificates of '{}' are not revoked any more", args.name);
    session.output.print(&unrevoked, text)?;
    Ok(())
}

/// Runs `cert revoked`.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn list(session: &Session) -> anyhow::Result<()> {
    let revocations = match session.ask_catalogue(CatalogueRequest::Revocations, None)? {
        CatalogueResponse::Revocations(revocations) => revocations,
        other => bail!("the catalogue answered {other:?}"),
    };
    let revoked = revocations.list.iter().map(Line::from).collect();
    let lines = Lines { revoked };
    session.output.print(&lines, || {
        let line = |line: &Line| {
            let role = line.role.clone().unwrap_or_else(|| "every".into());
            [line.name.clone(), role, line.issued_until.clone()]
        };
        columns(
            &["name", "role", "issued until"],
            lines.revoked.iter().map(line),
        )
    })?;
    Ok(())
}

fn change(session: &Session, request: CatalogueRequest) -> anyhow::Result<()> {
    match session.ask_catalogue(request, None)? {
        CatalogueResponse::Done { .. } => Ok(()),
        other => bail!("the catalogue answered {other:?}"),
    }
}

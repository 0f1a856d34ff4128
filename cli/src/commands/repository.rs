//! `mneme repository`: the shared directories and S3 prefixes in which nodes keep snapshots.

use clap::{Args, Subcommand};
use mneme_admin::reports::Remaining;
use mneme_admin::snapshots::{ListedRepository, NewRepository, list_repositories};
use mneme_client::blocking::Client;
use mneme_client::{Level, RepositoryChange};
use mneme_proto::grantee::Grantee;
use serde_json::{Value, json};

use super::Session;
use super::grant::{LevelWord, granted_text};
use crate::output::{columns, joined, warn};

/// Manage repositories: places for snapshots that all nodes write and read in parallel.
///
/// Only principals with the certificate role admin may add, remove and grant.
#[derive(Debug, Args)]
pub struct RepositoryArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add a repository, after every live node has listed it and written, read and deleted a file.
    ///
    /// If a node cannot write, the repository is read-only. Repeat the command to try again.
    /// The nodes take the endpoint and the credentials of S3 from the AWS_ variables of their own
    /// environment.
    Add {
        /// The name by which callers choose it.
        name: String,
        /// The absolute path of an existing directory that all nodes share, or s3://BUCKET/PREFIX.
        url: String,
        /// Share the directory and its snapshots with this group of users on the nodes' hosts, by
        /// name or number [default: only the nodes' user may read them].
        #[arg(long)]
        group: Option<String>,
        /// Let the nodes only read it, such as the backups of another cluster.
        #[arg(long)]
        read_only: bool,
    },
    /// List the repositories that this principal may read.
    List,
    /// Forget a repository and its grants. Its snapshots are not deleted.
    Remove {
        /// The repository.
        name: String,
    },
    /// Grant a client or a tenant access to all snapshots in a repository, or revoke it.
    Grant {
        /// The repository.
        name: String,
        /// TENANT/NAME, NAME or tenant:NAME, as for `mneme grant`.
        principal: String,
        /// read lists, verifies and restores; write also creates; admin also deletes; none revokes.
        #[arg(value_enum, hide_possible_values = true)]
        level: LevelWord,
    },
}

/// Runs the command.
///
/// # Errors
/// The catalogue's refusal, or a node that cannot reach a new repository.
pub fn run(args: RepositoryArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let (report, text) = match args.command {
        Command::Add {
            name,
            url,
            group,
            read_only,
        } => {
            let new = NewRepository::new(name, url).group(group.as_deref());
            let added = new.read_only(read_only).run(&client)?;
            warn(&added.warnings);
            (json!(added), added.text())
        }
        Command::List => {
            let all = list_repositories(&client)?;
            (json!(all), list_text(&all))
        }
        Command::Remove { name } => {
            client.change_repository(RepositoryChange::Remove { name: name.clone() })?;
            let text = format!("repository '{name}' is removed; its files are untouched");
            (json!({ "repository": name }), text)
        }
        Command::Grant {
            name,
            principal,
            level,
        } => grant(&client, &name, &principal, level.level())?,
    };
    client.close();
    session.print(&report, || text)
}

/// Changes a grant, and returns the report and its text.
fn grant(
    client: &Client,
    name: &str,
    principal: &str,
    level: Option<Level>,
) -> anyhow::Result<(Value, String)> {
    let grantee = Grantee::of(principal);
    let before = client.repositories()?;
    client.change_repository(RepositoryChange::Grant {
        name: name.into(),
        principal: principal.into(),
        level,
    })?;
    let mut grants = before
        .iter()
        .filter(|r| r.name == name)
        .flat_map(|r| &r.grants);
    let had_none = !grants.any(|grant| grantee.removes(Grantee::of(&grant.principal)));
    let text = granted_text(grantee, level, &format!("repository '{name}'"), had_none);
    let remaining = Remaining::on_repository(client, name, principal, level);
    let word = level.map_or("none", Level::word);
    let mut report = json!({ "repository": name, "principal": principal, "level": word });
    if !remaining.is_empty() {
        report["remaining"] = json!(remaining);
    }
    Ok((report, text + &remaining.text()))
}

fn list_text(all: &[ListedRepository]) -> String {
    if all.is_empty() {
        return "no repositories".into();
    }
    let row = |listed: &ListedRepository| {
        let repository = &listed.repository;
        let mark = if listed.read_only { " (read-only)" } else { "" };
        let grants = repository.grants.iter();
        let grants = joined(grants.map(|g| format!("{} {}", g.principal, g.level)), ", ");
        [
            repository.name.clone(),
            repository.url.clone() + mark,
            grants,
        ]
    };
    columns(&["NAME", "URL", "GRANTS"], all.iter().map(row))
}

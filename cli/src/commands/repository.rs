//! `mneme repository`: the shared directories and S3 prefixes in which nodes keep snapshots.

use clap::{Args, Subcommand};
use mneme_admin::snapshots::add_repository;
use mneme_client::{Repository, RepositoryChange};
use serde_json::json;

use super::Session;
use super::grant::LevelWord;
use crate::output::{columns, of};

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
    /// Add a repository, if every live node can list it.
    ///
    /// The nodes take the endpoint and the credentials of S3 from the AWS_ variables of their own
    /// environment.
    Add {
        /// The name by which callers choose it.
        name: String,
        /// The absolute path of an existing directory that all nodes share, or s3://BUCKET/PREFIX.
        url: String,
    },
    /// List the repositories that this principal may read.
    List,
    /// Forget a repository and its grants. Its snapshots are not deleted.
    Remove {
        /// The repository.
        name: String,
    },
    /// Grant a client access to all snapshots in a repository, or revoke it.
    Grant {
        /// The repository.
        name: String,
        /// The client, by the name in its certificate.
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
        Command::Add { name, url } => {
            let nodes = add_repository(&client, &name, &url)?;
            let text = format!(
                "repository '{name}' is {url}; {} can list it",
                of(nodes as u64, "node")
            );
            (
                json!({ "repository": name, "url": url, "nodes": nodes }),
                text,
            )
        }
        Command::List => {
            let all = client.repositories()?;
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
        } => {
            let level = level.level();
            let may = level.map_or("has no grant on".into(), |l| format!("may {}", l.verb()));
            let text = format!("client '{principal}' {may} repository '{name}'");
            let word = level.map_or("none", |level| level.word());
            let report = json!({ "repository": name, "principal": principal, "level": word });
            client.change_repository(RepositoryChange::Grant {
                name,
                principal,
                level,
            })?;
            (report, text)
        }
    };
    client.close();
    Ok(session.output.print(&report, || text)?)
}

fn list_text(all: &[Repository]) -> String {
    if all.is_empty() {
        return "no repositories".into();
    }
    let row = |repository: &Repository| {
        let grants = repository.grants.iter();
        let grants = Vec::from_iter(grants.map(|g| format!("{} {}", g.principal, g.level)));
        vec![
            repository.name.clone(),
            repository.url.clone(),
            grants.join(", "),
        ]
    };
    columns(&["NAME", "URL", "GRANTS"], all.iter().map(row))
}

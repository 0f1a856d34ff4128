//! `mneme completions` and `mneme man`: files generated from the command line's definition.

use std::io::{ErrorKind, Write, stdout};
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;
use serde::Serialize;
use serde_json::json;

use super::Session;

/// Print a script that completes commands and options in a shell.
///
/// To try it in bash, run `source <(mneme completions bash)`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

/// Write a man page for each command.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// The directory for the pages, such as /usr/local/share/man/man1. It is made if need be.
    dir: PathBuf,
}

/// The report of a command that has filled a directory.
#[derive(Serialize)]
pub(super) struct Written<'a> {
    pub(super) dir: &'a PathBuf,
}

/// Runs `completions`.
///
/// # Errors
/// Stdout cannot be written.
pub fn completions(args: &CompletionsArgs, mut cli: Command, of: &Session) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut cli, "mneme", &mut script);
    if of.json {
        let script = String::from_utf8(script)?;
        return of.print(&json!({ "script": script }), String::new);
    }
    // Not through `Session::print`, which would escape the script's tabs.
    match stdout().write_all(&script) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Runs `man`.
///
/// # Errors
/// The directory cannot be written.
pub fn man(ManArgs { dir }: &ManArgs, cli: Command, session: &Session) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(cli, dir))
        .with_context(|| dir.display().to_string())?;
    let line = || format!("man pages written to {}", dir.display());
    session.print(&Written { dir }, line)
}

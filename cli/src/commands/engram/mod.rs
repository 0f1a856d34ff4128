//! `mneme engram`: creates and loads tables of n-gram rows, and looks rows up by tokens.

mod create;
mod export;
mod import;
mod lookup;
mod numbers;

use clap::{Args, Subcommand};

use super::Session;

/// Create, load and look up Engram tables, whose rows are selected by hashed n-grams of tokens.
#[derive(Debug, Args)]
pub struct EngramArgs {
    #[command(subcommand)]
    command: EngramCommand,
}

#[derive(Debug, Subcommand)]
enum EngramCommand {
    Create(create::CreateArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Lookup(lookup::LookupArgs),
}

/// Runs the command.
///
/// # Errors
/// The subcommand's error.
pub fn run(args: &EngramArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        EngramCommand::Create(args) => create::run(args, session),
        EngramCommand::Import(args) => import::run(args, session),
        EngramCommand::Export(args) => export::run(args, session),
        EngramCommand::Lookup(args) => lookup::run(args, session),
    }
}

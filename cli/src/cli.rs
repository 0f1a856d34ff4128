//! The command line as a whole: global options, commands, and how one is run.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use mneme_admin::text;
use mneme_client::limits::DEADLINE_DEFAULT;
use mneme_client::{ClientError, Span};

use crate::commands::{
    Session, bench, bundle, cache, catalogue, cert, console, demo, dev, doctor, engram, export,
    grant, import, manual, node, pull, push, repository, resp, serve, snapshot, status, table,
    tenant, upkeep, whereabouts,
};
use crate::failure::{FAILED, USAGE, Usage, line, usage_line};
use crate::log;
use crate::output::print_stderr;
use crate::settings::{ConfigFile, with_environment, with_file, without_urls};

/// The heading of options that every command has.
const EVERYWHERE: &str = "Options of every command";

/// A distributed memory service for rows: embeddings, n-gram rows, parameters in training.
///
/// Every option can also be given as an environment variable `MNEME_<OPTION>` or as a key of the
/// TOML file that --config names.
#[derive(Debug, Parser)]
#[command(
    name = "mneme",
    version,
    propagate_version = false,
    max_term_width = 100
)]
struct Cli {
    /// TOML file with the client's configuration and with options [default: that of the last
    /// `mneme dev`].
    #[arg(long, value_name = "FILE", global = true, help_heading = EVERYWHERE)]
    config: Option<std::path::PathBuf>,
    /// Deadline of each call, such as 500ms or 5s. Connecting gets as long, but at least 1s.
    #[arg(long, value_name = "TIME", global = true, help_heading = EVERYWHERE)]
    deadline: Option<Span>,
    /// Print JSON.
    #[arg(long, global = true, help_heading = EVERYWHERE)]
    json: bool,
    /// What to log to stderr, such as info or mneme_server=debug [default: warn; info for meta
    /// and server].
    #[arg(long, value_name = "FILTER", global = true, help_heading = EVERYWHERE)]
    log: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::DevArgs),
    Meta(serve::MetaArgs),
    Server(serve::ServerArgs),
    Resp(resp::RespArgs),
    Catalogue(catalogue::CatalogueArgs),
    Cert(cert::CertArgs),
    Node(node::NodeArgs),
    Cluster(upkeep::ClusterArgs),
    /// Show the cluster: members, nodes, tables.
    Status,
    Top(console::TopArgs),
    Console(console::ConsoleArgs),
    /// Check this host's limits, kernel settings and devices, or its RDMA path to a node.
    Doctor(doctor::DoctorArgs),
    Table(table::TableArgs),
    Bundle(bundle::BundleArgs),
    Grant(grant::GrantArgs),
    Tenant(tenant::TenantArgs),
    Push(push::PushArgs),
    Pull(pull::PullArgs),
    Where(whereabouts::WhereArgs),
    Import(import::ImportCommand),
    Export(export::ExportArgs),
    Snapshot(snapshot::SnapshotArgs),
    Repository(repository::RepositoryArgs),
    Engram(engram::EngramArgs),
    Cache(cache::CacheArgs),
    Bench(bench::BenchArgs),
    Demo(demo::DemoArgs),
    Completions(manual::CompletionsArgs),
    Man(manual::ManArgs),
}

/// Runs a command line, whose first element is the program's name, and returns its exit code. It
/// prints at most one line of error. Call it only once per process, because it sets up logging.
#[must_use]
pub fn run(arguments: Vec<OsString>) -> u8 {
    let (cli, session) = match parse(&arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    if let Err(why) = start_log(&cli) {
        return fail(USAGE, &format!("--log: {why}"));
    }
    match dispatch(cli.command, &session) {
        Ok(()) => 0,
        Err(error) => {
            let code = if error.is::<Usage>() { USAGE } else { FAILED };
            fail(code, &(line(&error) + &tenant_note(&error, &session)))
        }
    }
}

/// Prints the line of an error, and returns `code`.
fn fail(code: u8, line: &str) -> u8 {
    print_stderr(&format!("error: {line}"));
    code
}

/// Names the tenant in which a table was not found.
fn tenant_note(error: &anyhow::Error, session: &Session) -> String {
    let note = |cause: &ClientError| {
        cause.refusal()?;
        Some(text::tenant_note(cause, &session.tenant().ok()?))
    };
    error
        .downcast_ref::<ClientError>()
        .and_then(note)
        .unwrap_or_default()
}

/// Parses the arguments, with defaults from the environment and the configuration file. Returns the
/// exit code instead if there is nothing to run.
fn parse(arguments: &[OsString]) -> Result<(Cli, Session), u8> {
    let failed = |error: anyhow::Error| fail(FAILED, &line(&error));
    let file = ConfigFile::named(arguments).map_err(failed)?;
    let mut command = with_environment(Cli::command());
    if let Some(file) = &file {
        command = with_file(command, file).map_err(failed)?;
    }
    let parsed = without_urls(command)
        .try_get_matches_from(arguments)
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    match parsed {
        Ok((cli, matches)) => {
            let call_deadline = cli.deadline.map(|span| span.0);
            let is_of_file = matches.value_source("deadline") == Some(ValueSource::DefaultValue);
            let session = Session {
                json: cli.json,
                file,
                call_deadline,
                deadline: call_deadline.filter(|&given| !is_of_file || given != DEADLINE_DEFAULT),
            };
            Ok((cli, session))
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Err(fail(USAGE, "a command is missing; see --help"))
        }
        Err(error) if error.use_stderr() => Err(fail(USAGE, &usage_line(&error))),
        Err(help) => {
            // Help or version text. A closed pipe is not an error.
            let _ = help.print();
            Err(0)
        }
    }
}

fn start_log(cli: &Cli) -> Result<(), String> {
    let quiet = match &cli.command {
        Command::Meta(args) => !args.serves(),
        Command::Server(_) => false,
        _ => true,
    };
    let filter = match (&cli.log, quiet) {
        (Some(filter), _) => filter.as_str(),
        // Raft logs every attempt to reach an absent member, whereas the catalogue logs it once.
        (None, true) => "warn,openraft=off,mneme::recovery=info,mneme::progress=info",
        (None, false) => "info,openraft=off",
    };
    log::start(filter)
}

fn dispatch(command: Command, session: &Session) -> anyhow::Result<()> {
    match command {
        Command::Dev(args) => dev::run(args, session),
        Command::Meta(args) => serve::meta(args, session),
        Command::Server(args) => serve::server(args, session),
        Command::Resp(args) => resp::run(args, session),
        Command::Catalogue(args) => catalogue::run(&args, session),
        Command::Cert(args) => cert::run(&args, session),
        Command::Node(args) => node::run(&args, session),
        Command::Cluster(args) => upkeep::run(&args, session),
        Command::Status => status::run(session),
        Command::Top(args) => console::top(&args, session),
        Command::Console(args) => console::console(args, session),
        Command::Doctor(args) => doctor::run(args, session),
        Command::Table(args) => table::run(&args, session),
        Command::Bundle(args) => bundle::run(&args, session),
        Command::Grant(args) => grant::run(&args, session),
        Command::Tenant(args) => tenant::run(args, session),
        Command::Push(args) => push::run(&args, session),
        Command::Pull(args) => pull::run(&args, session),
        Command::Where(args) => whereabouts::run(&args, session),
        Command::Import(args) => import::run(&args, session),
        Command::Export(args) => export::run(&args, session),
        Command::Snapshot(args) => snapshot::run(&args, session),
        Command::Repository(args) => repository::run(args, session),
        Command::Engram(args) => engram::run(&args, session),
        Command::Cache(args) => cache::run(&args, session),
        Command::Bench(args) => bench::run(&args, session),
        Command::Demo(args) => demo::run(&args, session),
        Command::Completions(args) => manual::completions(&args, Cli::command(), session),
        Command::Man(args) => manual::man(&args, Cli::command(), session),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        with_environment(Cli::command()).debug_assert();
    }

    /// Every option says what it does, so that help is complete.
    #[test]
    fn every_option_and_command_has_help() {
        fn check(command: &clap::Command, path: &str) {
            assert!(command.get_about().is_some(), "{path} has no help");
            for argument in command.get_arguments() {
                let named = argument.get_help().is_some() || argument.get_id() == "help";
                assert!(named, "{path} {} has no help", argument.get_id());
            }
            for sub in command.get_subcommands() {
                check(sub, &format!("{path} {}", sub.get_name()));
            }
        }
        check(&Cli::command(), "mneme");
    }
}

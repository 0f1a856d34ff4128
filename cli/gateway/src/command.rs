//! The commands that the gateway knows, and the numbers of their arguments.

use std::ops::RangeInclusive;

use crate::call::Kind;
use crate::reply::quoted;
use crate::request::Request;

/// A command that reads or changes rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowCommand {
    Get,
    MultiGet,
    Exists,
    /// `SET` and `MSET`.
    Set,
    /// `DEL` and `UNLINK`.
    Delete,
}

impl RowCommand {
    pub(crate) const fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::MultiGet | Self::Exists)
    }

    pub(crate) const fn kind(self) -> Kind {
        match self {
            Self::Get | Self::MultiGet | Self::Exists => Kind::Pull,
            Self::Set => Kind::Assign,
            Self::Delete => Kind::Delete,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    Rows(RowCommand),
    Multi,
    Exec,
    Discard,
    Hello,
    Auth,
    Quit,
    Ping,
    Echo,
    Select,
    Info,
    Scan,
    DbSize,
    Client,
    Config,
    /// `COMMAND`, which interactive clients send for their hints.
    Describe,
}

const ANY: usize = usize::MAX;

/// Each command's name, and how many arguments follow it. The frequent ones come first.
const COMMANDS: [(&str, Command, RangeInclusive<usize>); 22] = [
    ("get", Command::Rows(RowCommand::Get), 1..=1),
    ("mget", Command::Rows(RowCommand::MultiGet), 1..=ANY),
    ("set", Command::Rows(RowCommand::Set), 2..=ANY),
    ("mset", Command::Rows(RowCommand::Set), 2..=ANY),
    ("exists", Command::Rows(RowCommand::Exists), 1..=ANY),
    ("del", Command::Rows(RowCommand::Delete), 1..=ANY),
    ("unlink", Command::Rows(RowCommand::Delete), 1..=ANY),
    ("multi", Command::Multi, 0..=0),
    ("exec", Command::Exec, 0..=0),
    ("discard", Command::Discard, 0..=0),
    ("hello", Command::Hello, 0..=ANY),
    ("auth", Command::Auth, 1..=2),
    ("quit", Command::Quit, 0..=ANY),
    ("ping", Command::Ping, 0..=1),
    ("echo", Command::Echo, 1..=1),
    ("select", Command::Select, 1..=1),
    ("info", Command::Info, 0..=ANY),
    ("scan", Command::Scan, 1..=ANY),
    ("dbsize", Command::DbSize, 0..=0),
    ("client", Command::Client, 1..=ANY),
    ("config", Command::Config, 1..=ANY),
    ("command", Command::Describe, 0..=ANY),
];

impl Command {
    /// Whether the reply can be much longer than the command.
    pub(crate) const fn may_be_long(self) -> bool {
        match self {
            Self::Rows(command) => command.is_read(),
            other => matches!(other, Self::Scan | Self::Info | Self::Hello | Self::Client),
        }
    }

    /// The command of a request.
    ///
    /// # Errors
    /// The text of the reply, if the command is unknown or has the wrong arguments.
    pub(crate) fn of(request: Request<'_>) -> Result<Self, String> {
        let given = request.get(0).unwrap_or_default();
        let count = request.len().saturating_sub(1);
        let is_named = |(name, ..): &&(&str, _, _)| given.eq_ignore_ascii_case(name.as_bytes());
        let Some((name, command, counts)) = COMMANDS.iter().find(is_named) else {
            let given = quoted(given);
            return Err(format!(
                "unknown command {given}: mneme has GET, MGET, SET, MSET, DEL, EXISTS and SCAN"
            ));
        };
        if !counts.contains(&count) || *name == "mset" && count % 2 == 1 {
            return Err(format!("wrong number of arguments for '{name}' command"));
        }
        match request.get(3).filter(|_| *name == "set") {
            Some(option) => Err(format!(
                "SET takes no option such as {}: a table has one --ttl for all rows",
                quoted(option)
            )),
            None => Ok(*command),
        }
    }
}

//! One module per command: its arguments beside what it does.

pub mod bench;
pub mod bundle;
pub mod cache;
pub mod catalogue;
pub mod cert;
mod check;
pub mod console;
mod copies;
pub mod demo;
pub mod dev;
pub mod doctor;
pub mod engram;
mod erased;
pub mod export;
pub mod grant;
mod holders;
pub mod import;
mod keys;
pub mod manual;
pub mod members;
mod moves;
pub mod node;
mod progress;
pub mod pull;
pub mod push;
pub mod repository;
pub mod resp;
pub mod revoke;
pub mod serve;
pub mod snapshot;
mod staleness;
pub mod status;
pub mod table;
mod temporary;
pub mod tenant;
mod unreached;
pub mod upkeep;
mod version;
pub mod whereabouts;

use std::io::{self, BufWriter, ErrorKind, Write};
use std::time::{Duration, Instant};

use anyhow::Context;
use mneme_client::{ClientSettings, TENANT_DEFAULT, blocking};
use mneme_net::{CatalogueLink, Endpoint, Identity, LinkOptions};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::frame::Missing;
use mneme_proto::tenant::{listed_name, split_name};
use mneme_server::preflight;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;

use crate::limits::{LONG_STEP_DEADLINE, OPEN_FILES_WANTED, THREADS_BESIDE_WORKERS};
use crate::output::plain;
use crate::settings::{self, ConfigFile};

/// What every command is given besides its own arguments.
#[derive(Debug)]
pub struct Session {
    /// Whether results are printed as JSON instead of text.
    pub json: bool,
    /// The file that was named, if any.
    pub file: Option<ConfigFile>,
    /// The deadline that the command line, the environment or the named file gives.
    pub call_deadline: Option<Duration>,
    /// The same if the user has chosen it. It then bounds long steps too. A file that only states
    /// the default, as that of `mneme dev` does, has made no choice.
    pub deadline: Option<Duration>,
}

impl Session {
    /// Prints a result: `value` as JSON, or what `text` makes of it.
    ///
    /// # Errors
    /// Stdout cannot be written. A closed pipe (`| head`) is not an error.
    fn print(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        let mut out = BufWriter::new(io::stdout().lock());
        let written = if self.json {
            serde_json::to_writer(&mut out, value)
                .map_err(io::Error::from)
                .and_then(|()| writeln!(out))
        } else {
            let text = text();
            let mut lines = text.trim_end().split('\n');
            lines.try_for_each(|line| writeln!(out, "{}", plain(line)))
        };
        match written.and_then(|()| out.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            other => Ok(other?),
        }
    }

    /// As [`Session::print`], but the warnings among the lines of the text go to stderr.
    fn print_report(
        &self,
        value: &impl Serialize,
        text: impl FnOnce() -> String,
    ) -> anyhow::Result<()> {
        const WARNING: &str = "warning: ";
        self.print(value, || {
            let text = text();
            let warning = |line: &&str| line.starts_with(WARNING);
            let (warnings, result): (Vec<_>, Vec<_>) = text.split('\n').partition(warning);
            crate::output::warn(warnings.iter().map(|line| &line[WARNING.len()..]));
            result.join("\n")
        })
    }

    /// Returns the tenant in which a client would look up bare table names, without connecting.
    ///
    /// # Errors
    /// As [`Session::client_settings`].
    pub fn tenant(&self) -> anyhow::Result<String> {
        let config = self.client_settings()?.config;
        // An identity that cannot be used is reported when the client connects.
        let identity = (config.tenant == TENANT_DEFAULT).then(|| Identity::load(&config.identity));
        Ok(match identity {
            Some(Ok(identity)) => identity.certificate().tenant_name().into(),
            _ => config.tenant,
        })
    }

    /// A table's name that the user has given, as reports show it.
    fn listed(&self, name: &str) -> anyhow::Result<String> {
        let own = self.tenant()?;
        let (tenant, name) = split_name(name, &own);
        Ok(listed_name(tenant, name, &own))
    }

    /// All settings of a client of the cluster.
    ///
    /// # Errors
    /// No cluster is configured, or the configuration file is unreadable or invalid.
    pub fn client_settings(&self) -> anyhow::Result<ClientSettings> {
        let mut settings = settings::client_settings(self.file.as_ref())?;
        settings.full_names = true;
        if let Some(deadline) = self.call_deadline {
            settings.config.deadline = deadline;
            settings.connect_deadline = Some(deadline.max(crate::limits::CONNECT_DEADLINE_MIN));
        }
        Ok(settings)
    }

    /// A client of the cluster.
    ///
    /// # Errors
    /// The configuration is missing or invalid, or the catalogue is unreachable.
    pub fn client(&self) -> anyhow::Result<blocking::Client> {
        let settings = self.client_settings()?;
        Ok(blocking::Client::connect_with_settings(settings)?)
    }

    /// Connects, calls `work`, and closes the client if that has succeeded.
    fn with_client<T, E: Into<anyhow::Error>>(
        &self,
        work: impl FnOnce(&blocking::Client) -> Result<T, E>,
    ) -> anyhow::Result<T> {
        let client = self.client()?;
        let done = work(&client).map_err(Into::<anyhow::Error>::into)?;
        client.close();
        Ok(done)
    }

    /// Sends the catalogue a request that the client has no method for. The deadline is the one on
    /// the command line, else `usual`, else the client's default.
    ///
    /// # Errors
    /// The configuration or identity is invalid, or the catalogue is unreachable or refuses.
    pub fn ask_catalogue(
        &self,
        request: CatalogueRequest,
        usual: Option<Duration>,
    ) -> anyhow::Result<CatalogueResponse> {
        let config = self.client_settings()?.config;
        let identity = Identity::load(&config.identity)?;
        runtime()?.block_on(async {
            let endpoint = Endpoint::dialer(identity, LinkOptions::default())?;
            let catalogue = CatalogueLink::new(endpoint, config.catalogue);
            let wait = self.deadline.or(usual).unwrap_or(config.deadline);
            Ok(catalogue.ask(request, Instant::now() + wait).await?)
        })
    }

    /// A client and one of its tables.
    ///
    /// # Errors
    /// As [`Session::client`], or the table is not there.
    pub fn table(&self, name: &str) -> anyhow::Result<(blocking::Client, blocking::Table)> {
        let client = self.client()?;
        let table = client.table(name)?;
        Ok((client, table))
    }

    /// The deadline of a step that may copy a whole shard.
    #[must_use]
    pub fn step_deadline(&self) -> Option<Duration> {
        Some(self.deadline.unwrap_or(LONG_STEP_DEADLINE))
    }
}

/// Parses integer keys that are joined by commas. The empty text has none.
fn parse_keys(text: &str) -> Result<Vec<u64>, String> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    text.split(',').map(|key| parse_key(key.trim())).collect()
}

/// Parses one integer key. A negative one stands for its two's complement.
///
/// # Errors
/// The text is not an integer of 64 bits.
pub fn parse_key(text: &str) -> Result<u64, String> {
    mneme_files::RowKeys::integer_of(text)
        .map_err(|_| format!("'{text}' is not a key: a whole number from -2^63 to 2^64 - 1"))
}

/// What a pull does with keys that have no row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MissingPolicy {
    /// Answer the table's default row; store nothing.
    Default,
    /// Fail, naming up to ten keys.
    Error,
    /// Make the table's initial row and store it.
    Init,
}

impl From<MissingPolicy> for Missing {
    fn from(policy: MissingPolicy) -> Self {
        match policy {
            MissingPolicy::Default => Self::Default,
            MissingPolicy::Error => Self::Error,
            MissingPolicy::Init => Self::Init,
        }
    }
}

/// Parses `NAME=VALUE` into the name and the value.
///
/// # Errors
/// The text lacks the `=`, the name or the value.
pub fn parse_assignment(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err(format!("'{text}' is not NAME=VALUE")),
    }
}

/// A runtime for commands that serve. Such a process leaves no core file, which would hold rows and
/// keys; `prlimit --core=unlimited --pid PID` allows one for debugging.
///
/// # Errors
/// A resource limit cannot be set, or the runtime cannot start.
pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let core = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    setrlimit(Resource::Core, core).context("turning core files off")?;
    // Raise the soft limit of open files to the hard one: each region of a table is a file.
    if let Some(files @ ..OPEN_FILES_WANTED) = preflight::raise(Resource::Nofile) {
        tracing::warn!(
            files,
            "the limit of open files is low, and each shard takes up to three: raise the hard \
             limit to {OPEN_FILES_WANTED} (LimitNOFILE in systemd, `ulimit -Hn` in a shell)"
        );
    }
    preflight::raise(Resource::Fsize);
    mneme_memory::addresses::share_heaps_if_limited();
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    if let Some(lack) = preflight::threads(workers + THREADS_BESIDE_WORKERS) {
        anyhow::bail!("{lack}");
    }
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cover_the_whole_range_of_u64() {
        let keys = parse_keys;
        assert_eq!(keys("18446744073709551615, 0"), Ok(vec![u64::MAX, 0]));
        assert_eq!(keys(""), Ok(vec![]));
        assert_eq!(keys("-1"), Ok(vec![u64::MAX]));
        for bad in [
            "18446744073709551616",
            "-9223372036854775809",
            "1,,2",
            "1;2",
            "0x1",
            "1.0",
        ] {
            assert!(keys(bad).expect_err(bad).contains("is not a key"), "{bad}");
        }
    }

    #[test]
    fn assignments_name_what_is_wrong() {
        assert_eq!(parse_assignment("lr=0.5"), Ok(("lr".into(), "0.5".into())));
        for bad in ["lr", "lr=", "=1"] {
            assert!(parse_assignment(bad).is_err());
        }
    }
}

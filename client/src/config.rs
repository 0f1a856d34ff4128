//! A client's configuration: one small TOML file, as `mneme dev` writes it.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mneme_net::HostPort;
use mneme_net::addr::AddrError;
use mneme_net::rdma::Rdma;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::discovery;
use crate::interrupt::{Interrupt, SharedInterrupt};
use crate::limits::{
    BUSY_POLL_US_DEFAULT, COALESCE_US_DEFAULT, CONFIG_BYTES_MAX, CONNECT_TIMEOUT, DEADLINE_DEFAULT,
    IO_THREADS_MAX, RDMA_HINTS_DEFAULT,
};
use crate::options::PathChoice;

/// Names the configuration file.
pub const CONFIG_VARIABLE: &str = "MNEME_CONFIG";

/// The tenant of clients that name none.
pub const TENANT_DEFAULT: &str = mneme_proto::tenant::TENANT_DEFAULT;

/// Everything that a client needs to know. In TOML:
///
/// ```toml
/// catalogue = ["127.0.0.1:7400"]   # members, any of them
/// identity = "certs/client"        # ca.pem, cert.pem, key.pem; relative to this file
/// # all below have these defaults
/// tenant = "default"
/// deadline = "5s"                  # of a call that names none
/// connect_timeout = "3s"
/// coalesce_us = 20                 # 0 turns the coalescer off
/// busy_poll_us = 1000              # 0: a blocking call sleeps while it waits
/// io_threads = 0                   # threads that carry QUIC links; 0: the callers do
/// path = "auto"                    # or "local", "rdma", "tcp", "quic": of calls that name none
/// rdma = "auto"                    # or "off", or a device: "mlx5_0,port=1,gid=3"
/// rdma_hints = 1500000             # slot hints of each hashed table; 0: it is not READ
/// segmentation_offload = true      # false for network cards that lose such packets
/// # devices = ["/dev/dax0.0"]      # where shared pools are sought; by default on all DAX devices
/// ```
///
/// Files with the keys `tcp` or `cache_bytes` are read by [`crate::ClientSettings::load`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// Addresses of catalogue members; at least one. The client never forgets them.
    #[serde(with = "addresses")]
    pub catalogue: Vec<HostPort>,
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub identity: PathBuf,
    /// The tenant whose tables are meant by a name without `TENANT/`. While it is `default`, the
    /// tenant in the certificate takes its place.
    #[serde(default = "tenant_default")]
    pub tenant: String,
    /// The default deadline, for calls that do not set their own.
    #[serde(default = "deadline_default", with = "duration")]
    pub deadline: Duration,
    /// Longest attempt to reach a node.
    #[serde(default = "connect_default", with = "duration")]
    pub connect_timeout: Duration,
    /// How long a small pull or push may wait for others to share its frame, in µs for each frame
    /// in flight; 0 turns it off.
    #[serde(default = "coalesce_default")]
    pub coalesce_us: u64,
    /// How long a blocking client busy-polls for an answer before it sleeps, µs; 0 turns that off.
    /// It does so only while answers come within that time.
    #[serde(default = "busy_poll_default")]
    pub busy_poll_us: u64,
    /// The number of dedicated threads for network I/O and encryption, each with its own link to a
    /// node. With 0 the callers' runtime does the I/O over one link, at the lowest latency but with
    /// one core's throughput. Not serialised when 0, because older clients refuse unknown keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_threads: usize,
    /// The default path, for calls that do not set their own.
    #[serde(default)]
    pub path: PathChoice,
    /// Whether RDMA may be used, and on which device.
    #[serde(default, with = "rdma", skip_serializing_if = "is_default")]
    pub rdma: Rdma,
    /// How many keys of each hashed table have their slots cached, for RDMA READs of their rows.
    #[serde(default = "hints_default", skip_serializing_if = "is_hints_default")]
    pub rdma_hints: usize,
    /// Send several packets with one system call (GSO).
    #[serde(default = "yes")]
    pub segmentation_offload: bool,
    /// The devices to search for pools that other hosts share. `None` searches all DAX devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<Vec<PathBuf>>,
    /// Lets the thread that waits in a blocking call cancel it. It cannot be set in TOML.
    #[serde(skip)]
    pub interrupt: Option<Interrupt>,
    /// Like `interrupt`, but a closure that holds state. It cannot be set in TOML.
    #[serde(skip)]
    pub shared_interrupt: Option<SharedInterrupt>,
}

/// Why there is no usable configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No file was named.
    #[error("no configuration: set {CONFIG_VARIABLE} to a client.toml (`mneme dev` writes one)")]
    NotNamed,
    /// No file was named, and this user has not run `mneme dev`.
    #[error("no cluster is known: set {CONFIG_VARIABLE} to a client.toml, or run `mneme dev`")]
    NotFound,
    /// The file cannot be read.
    #[error("cannot read '{path}': {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file's contents are wrong; unknown keys are refused by name.
    #[error("'{path}': {why}")]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong, with the line.
        why: String,
    },
    /// A text is not TOML, or has an unknown key or a value of the wrong type.
    #[error("{why}")]
    Invalid {
        /// What is wrong, with the line or the key.
        why: String,
    },
    /// A value that cannot be used.
    #[error("{field}: {why}")]
    Value {
        /// The field's name.
        field: &'static str,
        /// What is wrong with it.
        why: String,
    },
}

impl ConfigError {
    pub(crate) fn value(field: &'static str, why: impl ToString) -> Self {
        let why = why.to_string();
        Self::Value { field, why }
    }

    pub(crate) fn content(path: &Path, why: impl ToString) -> Self {
        let path = path.to_owned();
        let why = why.to_string();
        Self::Content { path, why }
    }
}

impl ClientConfig {
    /// A configuration with all defaults.
    #[must_use]
    pub fn new(catalogue: Vec<HostPort>, identity: impl Into<PathBuf>) -> Self {
        Self {
            catalogue,
            identity: identity.into(),
            tenant: tenant_default(),
            deadline: DEADLINE_DEFAULT,
            connect_timeout: CONNECT_TIMEOUT,
            coalesce_us: COALESCE_US_DEFAULT,
            busy_poll_us: BUSY_POLL_US_DEFAULT,
            io_threads: 0,
            path: PathChoice::Auto,
            rdma: Rdma::default(),
            rdma_hints: RDMA_HINTS_DEFAULT,
            segmentation_offload: true,
            devices: None,
            interrupt: None,
            shared_interrupt: None,
        }
    }

    /// Reads a TOML file. A relative `identity` is taken from the file's directory.
    ///
    /// # Errors
    /// [`ConfigError`] naming the file and the line.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = read(path)?;
        let content = |why: String| ConfigError::content(path, why);
        let mut config: Self = toml::from_str(&text).map_err(|error| {
            let message = error.message();
            let is_unknown = |key: &&str| message.starts_with(&format!("unknown field `{key}`"));
            content(match ["tcp", "cache_bytes"].into_iter().find(is_unknown) {
                Some(key) => format!(
                    "ClientConfig has no `{key}`: read the file with ClientSettings, and connect \
                     with Client::connect_with_settings"
                ),
                None => error.to_string().trim_end().to_owned(),
            })
        })?;
        config.validate().map_err(|e| content(e.to_string()))?;
        config.resolve_identity(path);
        Ok(config)
    }

    /// Takes a relative `identity` from the directory of `file`.
    pub(crate) fn resolve_identity(&mut self, file: &Path) {
        if self.identity.is_relative() {
            let folder = file.parent().unwrap_or(Path::new(""));
            self.identity = folder.join(&self.identity);
        }
    }

    /// Reads the file that `MNEME_CONFIG` names.
    ///
    /// # Errors
    /// [`ConfigError::NotNamed`], or as [`ClientConfig::load`].
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::load(&named_file()?)
    }

    /// Reads the file that `MNEME_CONFIG` names, or else the `client.toml` of this user's last
    /// `mneme dev`. The command line and Python look in the same places.
    ///
    /// A service should use [`ClientConfig::from_env`] or [`ClientConfig::load`], so that a missing
    /// variable is an error and does not lead to a development cluster.
    ///
    /// # Errors
    /// [`ConfigError::NotFound`] if there is neither, or the errors of [`ClientConfig::load`].
    pub fn discover() -> Result<Self, ConfigError> {
        Self::load(&discovered_file()?)
    }

    /// The TOML text that [`ClientConfig::load`] reads back.
    ///
    /// # Errors
    /// [`ConfigError::Value`] for an identity path that is not UTF-8.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        toml::to_string(self).map_err(|e| ConfigError::value("identity", e))
    }

    /// Checks that the values are usable: a catalogue address, timeouts, thread count and tenant.
    ///
    /// # Errors
    /// [`ConfigError::Value`] naming the field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let wrong = |field, why: &str| Err(ConfigError::value(field, why));
        if self.catalogue.is_empty() {
            return wrong("catalogue", "at least one HOST:PORT is needed");
        }
        if self.deadline.is_zero() {
            return wrong("deadline", "it must be longer than 0");
        }
        if self.connect_timeout.is_zero() {
            return wrong("connect_timeout", "it must be longer than 0");
        }
        if self.io_threads > IO_THREADS_MAX {
            return wrong("io_threads", &format!("it must be 0 to {IO_THREADS_MAX}"));
        }
        mneme_proto::schema::validate_name("tenant", &self.tenant)
            .map_err(|e| ConfigError::value("tenant", e.why))
    }
}

/// Reads a configuration file, unless it is too large to be one.
pub(crate) fn read(path: &Path) -> Result<String, ConfigError> {
    let read = |source| ConfigError::Read {
        path: path.to_owned(),
        source,
    };
    let bytes = fs::metadata(path).map_err(read)?.len();
    if bytes > CONFIG_BYTES_MAX {
        let why = format!("{bytes} B are over the limit of {CONFIG_BYTES_MAX} B");
        return Err(ConfigError::content(path, why));
    }
    fs::read_to_string(path).map_err(read)
}

/// The file that `MNEME_CONFIG` names.
pub(crate) fn named_file() -> Result<PathBuf, ConfigError> {
    let named = std::env::var_os(CONFIG_VARIABLE).map(PathBuf::from);
    named.ok_or(ConfigError::NotNamed)
}

/// The file that `MNEME_CONFIG` names, or else that of this user's last `mneme dev`.
pub(crate) fn discovered_file() -> Result<PathBuf, ConfigError> {
    let path = named_file().ok().or_else(discovery::last_dev);
    path.ok_or(ConfigError::NotFound)
}

fn tenant_default() -> String {
    TENANT_DEFAULT.into()
}

fn deadline_default() -> Duration {
    DEADLINE_DEFAULT
}

fn connect_default() -> Duration {
    CONNECT_TIMEOUT
}

fn coalesce_default() -> u64 {
    COALESCE_US_DEFAULT
}

fn busy_poll_default() -> u64 {
    BUSY_POLL_US_DEFAULT
}

fn hints_default() -> usize {
    RDMA_HINTS_DEFAULT
}

fn is_hints_default(hints: &usize) -> bool {
    *hints == RDMA_HINTS_DEFAULT
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn yes() -> bool {
    true
}

/// Serialises addresses as `HOST:PORT` strings.
mod addresses {
    use super::{AddrError, Deserialize, Deserializer, HostPort, Serializer};
    use serde::de::Error;

    pub(super) fn serialize<S: Serializer>(all: &[HostPort], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(all.iter().map(ToString::to_string))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<HostPort>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        let parsed = texts.iter().map(|text| text.parse());
        parsed
            .collect::<Result<_, AddrError>>()
            .map_err(D::Error::custom)
    }
}

/// Serialises the RDMA setting as a string, such as `auto` or `mlx5_0,port=1`.
mod rdma {
    use super::{Deserialize, Deserializer, Rdma, Serializer};
    use serde::de::Error;

    pub(super) fn serialize<S: Serializer>(rdma: &Rdma, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(rdma)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Rdma, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// Serialises durations as strings, such as `500ms`.
mod duration {
    use super::{Deserialize, Deserializer, Duration, Serializer, Span};
    use serde::de::Error;

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&Span(*time))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(from)?;
        text.parse::<Span>()
            .map(|span| span.0)
            .map_err(D::Error::custom)
    }
}

/// A duration that parses and displays as `250us`, `500ms`, `5s` or `2m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span(pub Duration);

impl std::str::FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("'{text}' is not a duration: write 250us, 500ms, 5s or 2m");
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let number: u64 = text[..digits].parse().map_err(|_| bad())?;
        let time = match &text[digits..] {
            "us" => Duration::from_micros(number),
            "ms" => Duration::from_millis(number),
            "s" => Duration::from_secs(number),
            "m" => Duration::from_secs(number.checked_mul(60).ok_or_else(bad)?),
            "h" => Duration::from_secs(number.checked_mul(3600).ok_or_else(bad)?),
            "d" => Duration::from_secs(number.checked_mul(86_400).ok_or_else(bad)?),
            _ => return Err(bad()),
        };
        Ok(Self(time))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let us = self.0.as_micros();
        match us {
            0 => f.write_str("0s"),
            us if us % 1_000_000 == 0 => write!(f, "{}s", us / 1_000_000),
            us if us % 1000 == 0 => write!(f, "{}ms", us / 1000),
            us => write!(f, "{us}us"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<ClientConfig, ConfigError> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("client.toml");
        fs::write(&path, text).expect("written");
        ClientConfig::load(&path)
    }

    #[test]
    fn defaults_and_round_trip() {
        let config = load("catalogue = ['[::1]:7400']\nidentity = 'certs'\n").expect("valid");
        assert_eq!(config.deadline, Duration::from_secs(5));
        assert_eq!(
            (config.tenant.as_str(), config.coalesce_us),
            ("default", 20)
        );
        assert!(config.identity.is_absolute());
        assert_eq!(
            load(&config.to_toml().expect("text")).expect("valid"),
            config
        );
    }

    #[test]
    fn unknown_keys_and_bad_values_are_named() {
        let base = "catalogue = ['a:1']\nidentity = 'certs'\n";
        for (line, word) in [
            ("dedline = '5s'", "dedline"),
            ("deadline = '5'", "'5' is not a duration"),
            ("deadline = '0s'", "deadline"),
            ("io_threads = 65", "io_threads: it must be 0 to 64"),
            ("tenant = ''", "tenant"),
            ("cache_bytes = 1", "read the file with ClientSettings"),
            ("path = 'udp'", "expected one of `auto`, `local`, `quic`"),
            ("rdma = 'auto,sl=16'", "give 0 to 15"),
        ] {
            let error = load(&format!("{base}{line}\n"))
                .expect_err(line)
                .to_string();
            assert!(error.contains(word), "{error}");
        }
        let error = load("catalogue = ['::1:7400']\nidentity = 'c'").expect_err("bare IPv6");
        assert!(error.to_string().contains("ambiguous"), "{error}");
        assert!(load("catalogue = []\nidentity = 'c'").is_err());
    }

    /// The test runs itself in a child process, because it cannot safely set a variable in its own.
    #[test]
    fn discover_reads_the_named_file() {
        if std::env::var_os("MNEME_TEST_DISCOVER").is_some() {
            assert_eq!(ClientConfig::discover().expect("found").tenant, "named");
            return;
        }
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = "catalogue = ['a:1']\nidentity = 'certs'\ntenant = 'named'";
        fs::write(&file, text).expect("written");
        let child = std::process::Command::new(std::env::current_exe().expect("this program"))
            .arg("discover_reads_the_named_file")
            .env("MNEME_TEST_DISCOVER", "1")
            .env(CONFIG_VARIABLE, file.path())
            .output()
            .expect("it starts");
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(said.contains("1 passed"), "{said}");
    }

    #[test]
    fn spans() {
        for text in ["250us", "500ms", "5s"] {
            assert_eq!(text.parse::<Span>().expect("valid").to_string(), text);
        }
        assert_eq!(
            "2m".parse::<Span>().expect("valid").0,
            Duration::from_mins(2)
        );
        for bad in ["", "5", "s", "-1s", "5 s", "1w", "99999999999999999999s"] {
            assert!(bad.parse::<Span>().is_err(), "{bad}");
        }
    }
}

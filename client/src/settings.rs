//! Settings types to which later releases can add fields.
//!
//! Programs build [`ClientConfig`] and [`PushOptions`] as struct literals, so a new field would
//! break them. Each converts into a `#[non_exhaustive]` type here, which is where new settings go.

use std::path::Path;
use std::time::Duration;

use mneme_net::tcp::TcpMode;
use mneme_proto::limits::MAX_STALENESS;

use crate::config::{self, ClientConfig, ConfigError, Span};
use crate::limits::SLOW_AFTER_DEFAULT;
use crate::options::PushOptions;

/// All settings of a client, for [`crate::Client::connect_with_settings`]. In TOML they are the
/// keys of [`ClientConfig`] and these, with their defaults:
///
/// ```toml
/// tcp = "tls"                      # or "off"; "clear": no encryption, if a node allows it too
/// cache_bytes = 0                  # memory for hot rows of sealed tables, such as "1GiB"
/// max_staleness = "0s"             # or 1s to 30s: any copy may answer for mutable rows
/// slow_after = "100ms"             # a pull or push that takes longer is logged
/// shed_load = true                 # in an overload, pulls that would be late fail early
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ClientSettings {
    /// The cluster, the identity, and how calls are made.
    pub config: ClientConfig,
    /// Whether TCP may be used, and whether without encryption.
    pub tcp: TcpMode,
    /// Memory for hot rows of sealed tables, all tables together. 0 turns the cache off.
    pub cache_bytes: u64,
    /// The bound with which tables are opened: see [`crate::Table::with_max_staleness`].
    pub max_staleness: Option<Duration>,
    /// A pull or push that takes this long leaves an event of the level INFO and the target
    /// `mneme::calls`, as one that fails does. It also counts in [`crate::CallStats::slow_calls`].
    pub slow_after: Duration,
    /// Whether a pull fails early, as it would at its deadline, while calls are missing their
    /// deadlines and all copies of its rows answer more slowly than it may wait. A silent node is
    /// always tried until the deadline, and pushes and partial pulls are never refused.
    pub shed_load: bool,
    /// Whether errors name the client's own tables as `TENANT/TABLE` too, so that the commands
    /// which they suggest mean the same table to everybody. [`Client::stop_obstacles`] then names
    /// all tables in that form. It cannot be set in TOML.
    ///
    /// [`Client::stop_obstacles`]: crate::Client::stop_obstacles
    pub full_names: bool,
    /// A bound on connecting to the catalogue, if that must end before `connect_timeout`. Later
    /// connections to nodes are not affected. It cannot be set in TOML.
    pub connect_deadline: Option<Duration>,
}

impl From<ClientConfig> for ClientSettings {
    fn from(config: ClientConfig) -> Self {
        Self {
            config,
            tcp: TcpMode::default(),
            cache_bytes: 0,
            max_staleness: None,
            slow_after: SLOW_AFTER_DEFAULT,
            shed_load: true,
            full_names: false,
            connect_deadline: None,
        }
    }
}

impl ClientSettings {
    /// Like [`ClientConfig::load`], for a file that may have all keys of a client.
    ///
    /// # Errors
    /// [`ConfigError`] naming the file and the key.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut settings = Self::from_toml(&config::read(path)?)
            .map_err(|error| ConfigError::content(path, error))?;
        settings.config.resolve_identity(path);
        Ok(settings)
    }

    /// Like [`ClientConfig::from_env`], for a file that may have all keys of a client.
    ///
    /// # Errors
    /// [`ConfigError::NotNamed`], or as [`ClientSettings::load`].
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::load(&config::named_file()?)
    }

    /// Like [`ClientConfig::discover`], for a file that may have all keys of a client.
    ///
    /// # Errors
    /// [`ConfigError::NotFound`], or as [`ClientSettings::load`].
    pub fn discover() -> Result<Self, ConfigError> {
        Self::load(&config::discovered_file()?)
    }

    /// Parses and validates the text of a client's file. A relative `identity` stays relative.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] or [`ConfigError::Value`], naming the key.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let invalid = |error: toml::de::Error| ConfigError::Invalid {
            why: error.to_string().trim_end().to_owned(),
        };
        let mut keys: toml::Table = text.parse().map_err(invalid)?;
        let settings = Self {
            shed_load: take(&mut keys, "shed_load", parse_bool)?.unwrap_or(true),
            slow_after: take(&mut keys, "slow_after", parse_time)?.unwrap_or(SLOW_AFTER_DEFAULT),
            tcp: take(&mut keys, "tcp", parse_tcp)?.unwrap_or_default(),
            cache_bytes: take(&mut keys, "cache_bytes", parse_size)?.unwrap_or(0),
            max_staleness: take(&mut keys, "max_staleness", parse_time)?,
            ..Self::from(keys.try_into::<ClientConfig>().map_err(invalid)?)
        };
        settings.validate()?;
        Ok(settings)
    }

    /// The TOML text that [`ClientSettings::from_toml`] reads back. Keys that [`ClientConfig`] does
    /// not have are left out where they have their defaults.
    ///
    /// # Errors
    /// As [`ClientConfig::to_toml`].
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        let mut text = self.config.to_toml()?;
        if self.tcp != TcpMode::default() {
            text += &format!("tcp = \"{}\"\n", self.tcp);
        }
        if self.cache_bytes > 0 {
            text += &format!("cache_bytes = {}\n", self.cache_bytes);
        }
        if let Some(bound) = self.max_staleness {
            text += &format!("max_staleness = \"{}\"\n", Span(bound));
        }
        if self.slow_after != SLOW_AFTER_DEFAULT {
            text += &format!("slow_after = \"{}\"\n", Span(self.slow_after));
        }
        if !self.shed_load {
            text += "shed_load = false\n";
        }
        Ok(text)
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        self.config.validate()?;
        check_staleness(self.max_staleness)
            .map_err(|why| ConfigError::value("max_staleness", why))?;
        let bytes = self.cache_bytes;
        if bytes > 0
            && let Some(memory) = host_memory_bytes().filter(|memory| bytes > *memory)
        {
            let why = format!("{bytes} B are more than this host's {memory} B");
            return Err(ConfigError::value("cache_bytes", why));
        }
        Ok(())
    }
}

/// Removes `key` and parses its value, if it has one. An error of `parse` follows the value.
fn take<T>(
    keys: &mut toml::Table,
    key: &'static str,
    parse: fn(&toml::Value) -> Result<T, &'static str>,
) -> Result<Option<T>, ConfigError> {
    let parse = |value| parse(&value).map_err(|why| format!("{value} {why}"));
    let parsed = keys.remove(key).map(parse).transpose();
    parsed.map_err(|why| ConfigError::value(key, why))
}

fn parse_tcp(value: &toml::Value) -> Result<TcpMode, &'static str> {
    let mode = value.as_str().and_then(|word| word.parse().ok());
    mode.ok_or(r#"is none of "tls", "clear", "off""#)
}

fn parse_bool(value: &toml::Value) -> Result<bool, &'static str> {
    value.as_bool().ok_or("is neither true nor false")
}

fn parse_size(value: &toml::Value) -> Result<u64, &'static str> {
    let bytes = match value {
        toml::Value::Integer(bytes) => u64::try_from(*bytes).ok(),
        toml::Value::String(size) => mneme_memory::parse_size(size).ok(),
        _ => None,
    };
    bytes.ok_or(r#"is not a size: give a number of bytes, or a size such as "1GiB""#)
}

fn parse_time(value: &toml::Value) -> Result<Duration, &'static str> {
    let span = value.as_str().and_then(|text| text.parse::<Span>().ok());
    let span = span.ok_or(r#"is not a duration: give one such as "10s""#)?;
    Ok(span.0)
}

pub(crate) fn check_staleness(bound: Option<Duration>) -> Result<(), String> {
    let Some(wrong) = bound.filter(|own| !own.is_zero() && !MAX_STALENESS.contains(own)) else {
        return Ok(());
    };
    let [wrong, least, most] = [wrong, *MAX_STALENESS.start(), *MAX_STALENESS.end()].map(Span);
    Err(format!(
        "{wrong} is not within {least} and {most}; 10s covers a fail-over, and 0s turns it off"
    ))
}

fn host_memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let kib = text.strip_prefix("MemTotal:")?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// All settings of one push, for [`crate::Table::push_with_settings`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PushSettings {
    /// The step's number, the deadline and the path.
    pub options: PushOptions,
    /// The learning rate of this gradient, in place of the table's.
    pub lr: Option<f64>,
    /// The [last reset](crate::Table::last_reset) that the caller knows of. If the table has been
    /// reset or restored since, the nodes refuse the push with [`crate::Refusal::Fenced`]. Nodes of
    /// release 0.7.0 do not check it.
    pub fence: Option<u64>,
    /// For a restore: each row and its state are followed by the row's age and count.
    #[doc(hidden)]
    pub with_usage: bool,
    /// For the gradient of bags: each key gets a [sum](mneme_proto::sums) of the push's rows. The
    /// keys must be distinct, and the sums finite.
    #[doc(hidden)]
    pub terms: Option<std::sync::Arc<Vec<u32>>>,
}

impl PushSettings {
    /// Sets the learning rate of this push.
    #[must_use]
    pub const fn with_lr(mut self, lr: Option<f64>) -> Self {
        self.lr = lr;
        self
    }

    /// Sets the last reset that this push may follow.
    #[must_use]
    pub const fn with_fence(mut self, last_reset: Option<u64>) -> Self {
        self.fence = last_reset;
        self
    }
}

impl From<PushOptions> for PushSettings {
    fn from(options: PushOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }
}

impl From<&PushOptions> for PushSettings {
    fn from(options: &PushOptions) -> Self {
        (*options).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "catalogue = ['a:1']\nidentity = 'certs'\n";

    #[test]
    fn keys_beyond_client_config_are_read_and_written() {
        let text = format!(
            "{BASE}tcp = 'clear'\ncache_bytes = '2MiB'\nslow_after = '5ms'\nshed_load = false"
        );
        let written = ClientSettings::from_toml(&text).unwrap().to_toml().unwrap();
        let settings = ClientSettings::from_toml(&written).unwrap();
        assert_eq!(
            (settings.tcp, settings.cache_bytes),
            (TcpMode::Clear, 2 << 20)
        );

        assert_eq!(settings.slow_after, Duration::from_millis(5));
        assert!(!settings.shed_load);

        let plain = ClientSettings::from_toml(BASE).unwrap();
        assert_eq!((plain.tcp, plain.cache_bytes), (TcpMode::Tls, 0));
        assert_eq!(plain.to_toml().unwrap(), plain.config.to_toml().unwrap());
    }

    #[test]
    fn bad_values_are_named() {
        for (line, said) in [
            ("tcp = true", "tcp: true is none of"),
            ("cache_bytes = -1", "cache_bytes: -1 is not a size"),
            ("cache_bytes = '1000TiB'", "more than this host's"),
            ("shed_load = 1", "shed_load: 1 is neither true nor false"),
            ("slow_after = 5", "slow_after: 5 is not a duration"),
            ("cache = 1", "unknown field `cache`"),
            ("deadline = '0s'", "deadline"),
        ] {
            let error = ClientSettings::from_toml(&format!("{BASE}{line}")).unwrap_err();
            assert!(error.to_string().contains(said), "{error}");
        }
    }
}

//! Settings that can grow.
//!
//! Programs build [`ClientConfig`] and [`PushOptions`] as struct literals, so a new field would
//! break them. Each converts into a `#[non_exhaustive]` type here, which is where new settings go.

use crate::config::ClientConfig;
use crate::options::PushOptions;

/// All settings of a client, for [`crate::Client::connect_with_settings`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ClientSettings {
    /// The cluster, the identity, and how calls are made.
    pub config: ClientConfig,
}

impl From<ClientConfig> for ClientSettings {
    fn from(config: ClientConfig) -> Self {
        Self { config }
    }
}

/// All settings of one push, for [`crate::Table::push_with_settings`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PushSettings {
    /// The step's number, the deadline and the path.
    pub options: PushOptions,
}

impl From<PushOptions> for PushSettings {
    fn from(options: PushOptions) -> Self {
        Self { options }
    }
}

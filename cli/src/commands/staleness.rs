//! `--max-staleness`, for the commands that serve rows.

use clap::Args;
use mneme_client::{ClientSettings, Span};

use super::Session;

#[derive(Debug, Default, Args)]
pub struct StalenessArgs {
    /// Let any copy answer for mutable rows. Reads then go on through a fail-over, and may be this
    /// much out of date: 1s to 30s, or 0s to read only primaries [default: as configured, else 0s].
    #[arg(long, value_name = "TIME")]
    max_staleness: Option<Span>,
}

impl StalenessArgs {
    /// The session's settings of a client, with this bound.
    pub fn client_settings(&self, session: &Session) -> anyhow::Result<ClientSettings> {
        let mut settings = session.client_settings()?;
        let given = self.max_staleness.map(|span| span.0);
        settings.max_staleness = given.or(settings.max_staleness);
        Ok(settings)
    }
}

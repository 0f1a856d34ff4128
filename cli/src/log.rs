//! Logging to stderr, with a rate limit for each call site.
//!
//! Without the limit, a line that repeats while a peer is down would eventually fill the disk. A
//! line that cannot be written, for example to a full disk, is dropped and affects nothing else.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use mneme_client::log_queue::{CALLS_TARGET, LogLimit};
use mneme_proto::grant::AUDIT_TARGET;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, format};
use tracing_subscriber::registry::LookupSpan;

use crate::output::plain;

/// Logs what `filter` lets through to stderr from now on.
///
/// # Errors
/// The filter cannot be parsed.
pub(crate) fn start(filter: &str) -> Result<(), String> {
    let filter =
        EnvFilter::try_new(with_core_modules(filter)).map_err(|e| format!("'{filter}': {e}"))?;
    // In a Python process that has connected, the lines go on to Python's log.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        // Otherwise a failed write to stderr would be reported on stderr, which panics.
        .log_internal_errors(false)
        .event_format(RateLimitedFormat::default())
        .try_init();
    Ok(())
}

/// Repeats each directive about a module of `mneme_server` for the crate that defines most of them.
/// The plain `mneme_server` needs none, because a target also selects those that begin with it.
fn with_core_modules(filter: &str) -> String {
    let of_modules = filter
        .split(',')
        .filter_map(|directive| directive.strip_prefix("mneme_server::"));
    of_modules.fold(filter.to_owned(), |all, rest| {
        format!("{all},mneme_server_core::{rest}")
    })
}

/// The default log format with a rate limit for each call site. Audit, debug and trace lines are
/// not limited, nor those about calls, which have their own limit.
#[derive(Default)]
struct RateLimitedFormat {
    format: format::Format,
    kinds: Mutex<HashMap<Identifier, LogLimit>>,
}

impl<S, N> FormatEvent<S, N> for RateLimitedFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let level = event.metadata().level();
        let target = event.metadata().target();
        if *level <= Level::INFO && ![AUDIT_TARGET, CALLS_TARGET].contains(&target) {
            let now = Instant::now();
            let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
            let kind = kinds.entry(event.metadata().callsite());
            let admitted = kind.or_default().admit(now);
            drop(kinds);
            match admitted {
                None => return Ok(()),
                Some(0) => {}
                Some(count) => {
                    SystemTime.format_time(&mut writer)?;
                    writeln!(
                        writer,
                        " {level:>5} {target}: suppressed {count} such lines:"
                    )?;
                }
            }
        }
        // Lines contain names and refusals from other parties, so escape control characters.
        let mut line = String::new();
        self.format
            .format_event(context, Writer::new(&mut line), event)?;
        writeln!(writer, "{}", plain(line.trim_end()))
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn a_filter_for_the_server_covers_its_core() {
        let enabled = |filter| {
            let filter = EnvFilter::new(with_core_modules(filter));
            tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
                [
                    tracing::enabled!(target: "mneme_server::node", Level::DEBUG),
                    tracing::enabled!(target: "mneme_server_core::log::writer", Level::DEBUG),
                    tracing::enabled!(target: "mneme_server_core::service", Level::DEBUG),
                ]
            })
        };
        assert_eq!(enabled("mneme_server=debug"), [true; 3]);
        assert_eq!(
            enabled("warn,mneme_server::log=debug"),
            [false, true, false]
        );
    }
}

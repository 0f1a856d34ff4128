//! Logging to stderr, with a rate limit for each call site.
//!
//! Without the limit, a line that repeats while a peer is down would eventually fill the disk. A
//! line that cannot be written, for example to a full disk, is dropped and affects nothing else.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use mneme_proto::grant::AUDIT_TARGET;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, format};
use tracing_subscriber::registry::LookupSpan;

use crate::limits::{LOG_LINES_APART, LOG_LINES_AT_ONCE};
use crate::output::plain;

/// Logs what `filter` lets through to stderr from now on.
///
/// # Errors
/// The filter cannot be parsed.
pub(crate) fn start(filter: &str) -> Result<(), String> {
    let filter = EnvFilter::try_new(filter).map_err(|e| format!("'{filter}': {e}"))?;
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        // Otherwise a failed write to stderr would be reported on stderr, which panics.
        .log_internal_errors(false)
        .event_format(RateLimitedFormat::default())
        .init();
    Ok(())
}

/// The default log format with a rate limit for each call site. Audit, debug and trace lines are
/// not limited.
#[derive(Default)]
struct RateLimitedFormat {
    format: format::Format,
    kinds: Mutex<HashMap<Identifier, CallSiteLimit>>,
}

/// The rate limiter's state for one call site.
#[derive(Debug)]
struct CallSiteLimit {
    /// When the last line would have been written if all lines had been `LOG_LINES_APART` apart.
    even_at: Instant,
    left_out: u64,
}

impl CallSiteLimit {
    fn new(now: Instant) -> Self {
        Self {
            even_at: now,
            left_out: 0,
        }
    }

    /// Returns `None` to suppress a line. Otherwise returns how many lines were suppressed before
    /// it.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let even_at = self.even_at.max(now) + LOG_LINES_APART;
        if even_at > now + LOG_LINES_APART * LOG_LINES_AT_ONCE {
            self.left_out += 1;
            return None;
        }
        self.even_at = even_at;
        Some(std::mem::take(&mut self.left_out))
    }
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
        if *level <= Level::INFO && target != AUDIT_TARGET {
            let now = Instant::now();
            let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
            let kind = kinds.entry(event.metadata().callsite());
            let admitted = kind.or_insert_with(|| CallSiteLimit::new(now)).admit(now);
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
    use std::time::Duration;

    use super::*;

    /// One minute of two lines per second.
    #[test]
    fn lines_that_repeat_are_counted_instead() {
        let start = Instant::now();
        let mut kind = CallSiteLimit::new(start);
        let at = |half_seconds: u32| start + Duration::from_millis(500) * half_seconds;
        let written: Vec<u64> = (0..120).filter_map(|n| kind.admit(at(n))).collect();
        let at_once = LOG_LINES_AT_ONCE as usize;
        assert!(written[..at_once].iter().all(|left_out| *left_out == 0));
        assert!(
            (at_once + 4..at_once + 7).contains(&written.len()),
            "{written:?}"
        );
        let left_out = written.iter().sum::<u64>() + kind.left_out;
        assert_eq!(written.len() as u64 + left_out, 120);
        // After a long pause the full burst is allowed again.
        let later = start + Duration::from_secs(3600);
        assert!(kind.admit(later).is_some_and(|left_out| left_out > 0));
        assert!((1..LOG_LINES_AT_ONCE).all(|_| kind.admit(later) == Some(0)));
        assert_eq!(kind.admit(later), None);
    }
}

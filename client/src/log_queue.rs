//! The log of a binding: a bounded queue of events that the program's own threads empty. No thread
//! of the client ever runs the program's code.
//!
//! The queue belongs to the process. A forked child starts with an empty one, and never takes its
//! parent's lock, which another thread may have held at the fork.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mneme_host::clock;
use mneme_host::sync::lock;
use rustc_hash::FxHashMap;
pub use tracing::Level;
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::limits::{LOG_EVENTS_QUEUED, LOG_LINES_APART, LOG_LINES_AT_ONCE};

/// The target of the events about slow and failed calls, which limit their own rate.
pub const CALLS_TARGET: &str = "mneme::calls";

/// The events, with the id of their process.
static QUEUE: ArcSwapOption<(u32, Mutex<Events>)> = ArcSwapOption::const_empty();
static HAS_EVENTS: AtomicBool = AtomicBool::new(false);

/// Queues mneme's events from the level INFO up, unless the process already has a subscriber.
pub fn install() {
    if !tracing::dispatcher::has_been_set() {
        // Another thread may have been faster.
        let _ = tracing::subscriber::set_global_default(Queueing);
    }
}

/// Takes the oldest event. If there is none, that costs one atomic load.
#[inline]
#[must_use]
pub fn next() -> Option<(Level, String)> {
    let take = |events: &mut Events| {
        let event = events.pop();
        HAS_EVENTS.store(event.is_some(), Ordering::Relaxed);
        event
    };
    let has_events = HAS_EVENTS.load(Ordering::Relaxed);
    has_events.then(|| with_events(take))?
}

fn with_events<T>(work: impl FnOnce(&mut Events) -> T) -> T {
    loop {
        match &*QUEUE.load() {
            Some(own) if own.0 == std::process::id() => return work(&mut lock(&own.1)),
            inherited => {
                // Another thread may have been changing it at the fork.
                std::mem::forget(inherited.clone());
                let own = Arc::new((std::process::id(), Mutex::default()));
                QUEUE.compare_and_swap(inherited, Some(own));
            }
        }
    }
}

#[derive(Default)]
struct Events {
    queued: VecDeque<(Level, String)>,
    dropped: u64,
    limits: FxHashMap<Identifier, LogLimit>,
}

impl Events {
    fn push(&mut self, level: Level, line: String) {
        if self.queued.len() == LOG_EVENTS_QUEUED {
            self.queued.pop_front();
            self.dropped += 1;
        }
        self.queued.push_back((level, line));
    }

    fn pop(&mut self) -> Option<(Level, String)> {
        match std::mem::take(&mut self.dropped) {
            0 => self.queued.pop_front(),
            count => Some((
                Level::WARN,
                format!("{count} older log events were dropped, because the queue was full"),
            )),
        }
    }
}

struct Queueing;

impl Subscriber for Queueing {
    fn enabled(&self, of: &Metadata<'_>) -> bool {
        of.is_event() && *of.level() <= Level::INFO && of.target().starts_with("mneme")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let of = event.metadata();
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a string cannot fail. The message is an event's first field.
            let _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        // A line may have another party's text.
        let mut line = line.replace(char::is_control, " ");
        with_events(|events| {
            let left_out = match of.target() {
                CALLS_TARGET => 0,
                _ => (events.limits.entry(of.callsite()).or_default()).admit(clock::now())?,
            };
            if left_out > 0 {
                line += &format!(" left_out={left_out}");
            }
            events.push(*of.level(), line);
            HAS_EVENTS.store(true, Ordering::Relaxed);
            Some(())
        });
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Limits the rate of one kind of log line.
#[derive(Debug, Default)]
pub struct LogLimit {
    /// When the last line would have been written if all lines had been evenly spaced.
    even_at: Option<Instant>,
    left_out: u64,
}

impl LogLimit {
    /// Returns `None` to suppress a line. Otherwise returns how many lines were suppressed before
    /// it.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        self.admit_at_rate(now, LOG_LINES_APART, LOG_LINES_AT_ONCE)
    }

    pub(crate) fn admit_at_rate(
        &mut self,
        now: Instant,
        apart: Duration,
        at_once: u32,
    ) -> Option<u64> {
        let even_at = self.even_at.map_or(now, |at| at.max(now)) + apart;
        if even_at > now + apart * at_once {
            self.left_out += 1;
            return None;
        }
        self.even_at = Some(even_at);
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One minute of two lines per second.
    #[test]
    fn lines_that_repeat_are_counted_instead() {
        let start = Instant::now();
        let mut kind = LogLimit::default();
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
        let later = start + Duration::from_hours(1);
        assert!(kind.admit(later).is_some_and(|left_out| left_out > 0));
        assert!((1..LOG_LINES_AT_ONCE).all(|_| kind.admit(later) == Some(0)));
        assert_eq!(kind.admit(later), None);
    }

    #[test]
    fn a_full_queue_drops_its_oldest_events_and_says_so() {
        let mut events = Events::default();
        (0..LOG_EVENTS_QUEUED + 2).for_each(|at| events.push(Level::INFO, at.to_string()));
        let (level, first) = events.pop().unwrap();
        assert!(level == Level::WARN && first.starts_with("2 older log events"));
        assert_eq!(events.pop(), Some((Level::INFO, "2".into())));
    }
}

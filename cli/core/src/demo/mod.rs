//! The parts of `mneme demo` that move many rows. Each fails if a row differs from its source.

pub mod embeddings;
pub mod engram;
pub mod training;

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::figures::{Figures, record};

/// Takes a line that tells what the demo has done.
pub type Say<'a> = &'a dyn Fn(String);

/// A line of the final table of figures.
#[derive(Debug, Serialize)]
pub struct Line {
    /// What was timed.
    pub what: String,
    /// How fast it was.
    #[serde(flatten)]
    pub figures: Figures,
}

/// Times of calls of one size; what happens between them does not count.
struct Timed {
    times: Histogram<u64>,
    busy: Duration,
}

impl Timed {
    fn new() -> Self {
        Self {
            times: Histogram::new(3).expect("three digits are legal"),
            busy: Duration::ZERO,
        }
    }

    fn call<T, E>(&mut self, call: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let sent = Instant::now();
        let answer = call()?;
        let time = sent.elapsed();
        record(&mut self.times, time);
        self.busy += time;
        Ok(answer)
    }

    /// The report line for these calls, each of which moved `rows` rows of `row_bytes`.
    fn line(&self, what: impl Into<String>, rows: usize, row_bytes: usize) -> Line {
        let rows = rows as u64;
        let row_bytes = row_bytes as u64;
        Line {
            what: what.into(),
            figures: Figures::of(&self.times, 0, rows, row_bytes, self.busy, "quic"),
        }
    }
}

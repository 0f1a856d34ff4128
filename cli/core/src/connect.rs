//! Measures the setup costs before a pull, and how often each is paid.
//!
//! A client asks the catalogue for a table's map once, and connects to a node once for all tables.
//! The report compares the first, second and thousandth pull with a pull that fetches the map each
//! time.

use std::time::Instant;

use hdrhistogram::Histogram;
use mneme_admin::text::{columns, of};
use mneme_client::{ClientError, ClientSettings, PullOptions, blocking};
use serde::Serialize;

use crate::figures::record;
use crate::limits::{BENCH_CONNECT_ROWS, BENCH_LAST_PULL};

/// What is timed, in the order in which a client meets it.
const STEPS: [(&str, &str); 7] = [
    ("connect", "reach the catalogue"),
    ("map", "ask for a table's map"),
    ("first_pull", "first pull: connects to the nodes"),
    (
        "first_pull_of_next_table",
        "first pull of each further table",
    ),
    ("second_pull", "second pull"),
    ("thousandth_pull", "thousandth pull"),
    ("cold_pull", "a pull that asks for the map each time"),
];

/// How long one step took, over all clients.
#[derive(Debug, Serialize)]
struct Step {
    step: &'static str,
    #[serde(skip)]
    what: &'static str,
    calls: u64,
    p50_us: f64,
    p99_us: f64,
}

/// The time of each step.
#[derive(Debug, Serialize)]
pub struct Report {
    clients: u32,
    tables: u32,
    /// The path of the last pulls.
    path: &'static str,
    steps: Vec<Step>,
    /// The median time of a pull that fetches the map, divided by that of the thousandth pull.
    cold_to_warm: f64,
}

/// Times of each of [`STEPS`], ns.
struct Times([Histogram<u64>; STEPS.len()]);

impl Times {
    fn time<T>(
        &mut self,
        step: &str,
        call: impl FnOnce() -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let at = STEPS.iter().position(|(name, _)| *name == step);
        let begun = Instant::now();
        let result = call()?;
        record(
            &mut self.0[at.expect("a step of the list")],
            begun.elapsed(),
        );
        Ok(result)
    }
}

/// Measures one client after the other. All stay connected until the end.
///
/// # Errors
/// If connecting or a pull fails.
pub fn measure(
    settings: &ClientSettings,
    count: u32,
    names: &[String],
) -> Result<Report, ClientError> {
    let empty = || Histogram::new(3).expect("three digits are legal");
    let mut times = Times(std::array::from_fn(|_| empty()));
    let options = PullOptions::default();
    let mut clients = Vec::new();
    let mut path = "none";
    for number in 0..u64::from(count) {
        let key = [number % BENCH_CONNECT_ROWS];
        let mut row = [0.0; 64];
        let mut pull = |table: &blocking::Table| table.pull_f32(&key, &mut row, &options).map(drop);
        let client = times.time("connect", || {
            blocking::Client::connect_with_settings(settings.clone())
        })?;
        for (at, name) in names.iter().enumerate() {
            let table = times.time("map", || client.table(name))?;
            if at > 0 {
                times.time("first_pull_of_next_table", || pull(&table))?;
                continue;
            }
            times.time("first_pull", || pull(&table))?;
            times.time("second_pull", || pull(&table))?;
            (3..BENCH_LAST_PULL).try_for_each(|_| pull(&table))?;
            times.time("thousandth_pull", || pull(&table))?;
            let place = table.where_key(key[0])?;
            let chosen = place.paths.iter().find(|path| path.chosen);
            path = chosen.map_or(path, |chosen| chosen.transport.word());
            times.time("cold_pull", || pull(&client.table(name)?))?;
        }
        clients.push(client);
    }
    clients.into_iter().for_each(blocking::Client::close);
    Ok(Report::of(count, names.len() as u32, &times, path))
}

impl Report {
    fn of(clients: u32, tables: u32, times: &Times, path: &'static str) -> Self {
        let us =
            |times: &Histogram<u64>, quantile| times.value_at_quantile(quantile) as f64 / 1000.0;
        let steps: Vec<Step> = STEPS
            .iter()
            .zip(&times.0)
            .map(|(&(step, what), times)| Step {
                step,
                what,
                calls: times.len(),
                p50_us: us(times, 0.5),
                p99_us: us(times, 0.99),
            })
            .collect();
        let median = |name| steps.iter().find(|s| s.step == name).map(|s| s.p50_us);
        let cold = median("cold_pull");
        let warm = median("thousandth_pull");
        Self {
            clients,
            tables,
            path,
            cold_to_warm: cold.zip(warm).map_or(0.0, |(cold, warm)| cold / warm),
            steps,
        }
    }

    /// The report for people.
    #[must_use]
    pub fn text(&self) -> String {
        let line = |step: &Step| {
            let us = |value: f64| format!("{value:.1}");
            let calls = step.calls.to_string();
            [step.what.into(), us(step.p50_us), us(step.p99_us), calls]
        };
        let steps = self.steps.iter().filter(|step| step.calls > 0).map(line);
        format!(
            "{}, {} each, by {}\n\n{}\n\nasking for the map each time costs {:.0} x a warm pull",
            of(self.clients.into(), "client"),
            of(self.tables.into(), "table"),
            self.path,
            columns(&["step", "p50 us", "p99 us", "calls"], steps),
            self.cold_to_warm
        )
    }
}

//! Figures of one measurement and the table that compares them.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cpu_time::cpu_time;
use crate::limits::{CALLS_KEPT_MAX, WARM_UP};

/// The result of one peer in one workload.
#[derive(Debug, Clone)]
pub struct Figure {
    /// Rows per second over the counted time.
    pub rows_per_s: f64,
    /// Median time of a call, in microseconds.
    pub p50_us: f64,
    /// 99th percentile of a call, in microseconds.
    pub p99_us: f64,
    /// Calls counted.
    pub calls: usize,
    /// How many cores the server's process has kept busy, if that was measured.
    pub server_cores: Option<f64>,
}

/// The calls of one thread.
#[derive(Debug)]
pub struct Calls {
    took_ns: Vec<u64>,
    calls: usize,
    elapsed_s: f64,
    server_cores: Option<f64>,
}

/// Calls `call` for `seconds` after a warm-up. `server` is the process that answers it.
///
/// # Errors
/// The first error of a call ends the measurement.
pub fn time_calls<E>(
    server: Option<u32>,
    seconds: f64,
    mut call: impl FnMut() -> Result<(), E>,
) -> Result<Calls, E> {
    let warm = Instant::now();
    while warm.elapsed() < WARM_UP {
        call()?;
    }
    let mut took_ns: Vec<u64> = Vec::with_capacity(65_536);
    let limit = Duration::from_secs_f64(seconds);
    let server_time = || cpu_time(server?).ok();
    let (server_start, start) = (server_time(), Instant::now());
    let mut calls = 0;
    let mut before = start;
    while before.duration_since(start) < limit {
        call()?;
        let now = Instant::now();
        if took_ns.len() < CALLS_KEPT_MAX {
            took_ns.push(now.duration_since(before).as_nanos() as u64);
        }
        calls += 1;
        before = now;
    }
    let elapsed = before.duration_since(start);
    let server_took = || server_time()?.checked_sub(server_start?);
    Ok(Calls {
        took_ns,
        calls,
        elapsed_s: elapsed.as_secs_f64(),
        server_cores: server_took().map(|took| took.div_duration_f64(elapsed)),
    })
}

/// Calls `call` (which moves `rows` rows) for `seconds` after a warm-up and takes the figure.
///
/// # Errors
/// The first error of a call ends the measurement.
pub fn measure<E>(
    rows: usize,
    seconds: f64,
    call: impl FnMut() -> Result<(), E>,
) -> Result<Figure, E> {
    measure_at(None, rows, seconds, call)
}

/// Like [`measure`], with the processor time of the process `server`.
///
/// # Errors
/// As [`measure`].
pub fn measure_at<E>(
    server: Option<u32>,
    rows: usize,
    seconds: f64,
    call: impl FnMut() -> Result<(), E>,
) -> Result<Figure, E> {
    time_calls(server, seconds, call).map(|calls| Figure::of(rows, vec![calls]))
}

impl Figure {
    /// Combines the calls of concurrent threads. Each call moved `rows` rows.
    #[must_use]
    pub fn of(rows: usize, threads: Vec<Calls>) -> Self {
        let rate = |thread: &Calls| (thread.calls * rows) as f64 / thread.elapsed_s;
        let rows_per_s = threads.iter().map(rate).sum();
        let calls = threads.iter().map(|thread| thread.calls).sum();
        let server_cores = threads[0].server_cores;
        let took_ns = threads.into_iter().flat_map(|thread| thread.took_ns);
        Self {
            calls,
            server_cores,
            ..Self::of_latencies(rows_per_s, took_ns.collect())
        }
    }

    /// The figure of calls that took these times. There must be at least one.
    #[must_use]
    pub fn of_latencies(rows_per_s: f64, mut took_ns: Vec<u64>) -> Self {
        took_ns.sort_unstable();
        let at = |q: f64| took_ns[((took_ns.len() - 1) as f64 * q) as usize] as f64 / 1e3;
        Self {
            rows_per_s,
            p50_us: at(0.5),
            p99_us: at(0.99),
            calls: took_ns.len(),
            server_cores: None,
        }
    }

    /// Rows for each second of the server's processor time.
    #[must_use]
    pub fn rows_per_server_s(&self) -> Option<f64> {
        Some(self.rows_per_s / self.server_cores?)
    }
}

/// The total rows per second of concurrent clients.
pub fn together(clients: u64, run: impl Fn(u64) -> Result<Figure> + Sync) -> Result<f64> {
    std::thread::scope(|scope| {
        let run = &run;
        let threads: Vec<_> = (0..clients)
            .map(|at| scope.spawn(move || run(at)))
            .collect();
        let figures = threads.into_iter().map(|t| t.join().expect("no panic"));
        figures.map(|figure| Ok(figure?.rows_per_s)).sum()
    })
}

/// The median of at least one value. Of two middle values it returns the larger.
pub fn median_value(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The median round by `rate`. Of two middle rounds it returns the faster.
pub fn median<T>(rounds: &[T], rate: impl Fn(&T) -> f64) -> Option<&T> {
    let mut sorted: Vec<&T> = rounds.iter().collect();
    sorted.sort_by(|a, b| rate(a).total_cmp(&rate(b)));
    sorted.get(rounds.len() / 2).copied()
}

/// A table of figures: one line per (workload, peer) with the median of its rounds, and ratios
/// against named peers.
#[derive(Debug, Default)]
pub struct Table {
    lines: Vec<Line>,
}

#[derive(Debug, Clone)]
struct Line {
    workload: String,
    peer: String,
    rounds: Vec<Figure>,
}

impl Line {
    fn median(&self) -> &Figure {
        let median = median(&self.rounds, |figure| figure.rows_per_s);
        median.expect("a line is made with its first figure")
    }
}

impl Table {
    /// Adds a figure and prints it, so that a long run shows where it is.
    pub fn add(&mut self, workload: &str, peer: &str, figure: Figure) {
        eprintln!(
            "{workload:<34} {peer:<22} {:>12.0} rows/s  p50 {:>9.1} us  p99 {:>9.1} us",
            figure.rows_per_s, figure.p50_us, figure.p99_us
        );
        let mut lines = self.lines.iter_mut();
        match lines.find(|line| line.workload == workload && line.peer == peer) {
            Some(line) => line.rounds.push(figure),
            None => self.lines.push(Line {
                workload: workload.into(),
                peer: peer.into(),
                rounds: vec![figure],
            }),
        }
    }

    /// The median of the rounds' ratios of `peer` to `other`, in the measure `of`.
    #[must_use]
    pub fn ratio(
        &self,
        workload: &str,
        [peer, other]: [&str; 2],
        of: fn(&Figure) -> Option<f64>,
    ) -> Option<f64> {
        let (peer, other) = (self.line(workload, peer)?, self.line(workload, other)?);
        let rounds = peer.rounds.iter().zip(&other.rounds);
        let ratios = rounds.map(|(own, other)| Some(of(own)? / of(other)?));
        median(&ratios.collect::<Option<Vec<_>>>()?, |ratio| *ratio).copied()
    }

    fn line(&self, workload: &str, peer: &str) -> Option<&Line> {
        let mut lines = self.lines.iter();
        lines.find(|line| line.workload == workload && line.peer == peer)
    }

    /// The part of the table that is about one workload.
    #[must_use]
    pub fn only(&self, workload: &str) -> Self {
        let lines = self.lines.iter().filter(|line| line.workload == workload);
        Self {
            lines: lines.cloned().collect(),
        }
    }

    /// Renders the table as Markdown. Each line has the median and the range of the rounds' rows/s,
    /// the median round's latencies and rows per server CPU second, and the ratio to each peer in
    /// `against`.
    #[must_use]
    pub fn markdown(&self, against: &[&str]) -> String {
        let mut text =
            String::from("| workload | system | M rows/s | p50 us | p99 us | M rows/CPU-s |");
        text.extend(against.iter().map(|peer| format!(" x {peer} |")));
        text.push_str("\n|---|---|---:|---:|---:|---:|");
        text.push_str(&"---:|".repeat(against.len()));
        text.push('\n');
        for line in &self.lines {
            let median = line.median();
            let rates = line.rounds.iter().map(|figure| figure.rows_per_s / 1e6);
            let least = rates.clone().fold(f64::INFINITY, f64::min);
            let most = rates.fold(0.0, f64::max);
            let rate = |figure: &Figure| Some(figure.rows_per_s);
            let of_server = median.rows_per_server_s();
            let ratio = |other: &&str| match self.ratio(&line.workload, [&line.peer, other], rate) {
                Some(ratio) => format!(" {ratio:.2} |"),
                None => " |".into(),
            };
            let cells = [
                line.workload.clone(),
                line.peer.clone(),
                format!("{:.3} ({least:.3} to {most:.3})", median.rows_per_s / 1e6),
                format!("{:.1}", median.p50_us),
                format!("{:.1}", median.p99_us),
                of_server.map_or_else(String::new, |rows| format!("{:.3}", rows / 1e6)),
            ];
            text.push_str(&format!("| {} |", cells.join(" | ")));
            text.extend(against.iter().map(ratio));
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_round_counts() {
        let figure = |rows_per_s| Figure {
            rows_per_s,
            p50_us: 1.0,
            p99_us: 2.0,
            calls: 3,
            server_cores: Some(0.5),
        };
        let mut table = Table::default();
        for (peer, rows_per_s) in [("a", 1e6), ("b", 4e6), ("a", 2e6), ("a", 9e6)] {
            table.add("w", peer, figure(rows_per_s));
        }
        let text = table.markdown(&["a", "c"]);
        let lines: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            lines,
            [
                "| w | a | 2.000 (1.000 to 9.000) | 1.0 | 2.0 | 4.000 | 1.00 | |",
                "| w | b | 4.000 (4.000 to 4.000) | 1.0 | 2.0 | 8.000 | 4.00 | |"
            ]
        );
    }
}

//! A common interface to the systems that are compared, so that each gets the same keys, row bytes
//! and threads.

pub mod bare_gather;
pub mod bare_quinn;
pub mod bare_tcp;
pub mod bare_unix;
pub mod memcached;
pub mod mneme;
pub mod redis;
mod tls;

use std::net::TcpStream;
use std::process::Child;
use std::sync::Barrier;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::limits::PEER_START;
use crate::report::{Calls, Figure, time_calls};
use crate::workload::{Draw, Draws, is_row};

/// One client of a peer, for one thread.
pub trait Reader {
    /// Reads the rows of `keys` into `out`, in order.
    ///
    /// # Errors
    /// If the connection fails, or the peer's answer is not the expected rows.
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()>;
}

/// A peer that holds all rows of a run.
pub trait Peer: Sync {
    /// The peer's name in result tables.
    fn name(&self) -> &'static str;

    /// The id of its server's process, if it has one of its own.
    fn server(&self) -> Option<u32> {
        None
    }

    /// Creates a client. Called on the thread that will use it.
    ///
    /// # Errors
    /// If the peer cannot be reached.
    fn reader(&self) -> Result<Box<dyn Reader + '_>>;

    /// Whether the peer returns the requested rows. A bare transfer only moves as many bytes.
    fn holds_rows(&self) -> bool {
        true
    }
}

/// The parameters of a read workload.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Rows that the peers hold.
    pub rows: u64,
    /// Bytes per row.
    pub row_bytes: usize,
    /// Keys of a call.
    pub batch: usize,
    /// How keys are drawn.
    pub draw: Draw,
    /// Client threads, each with a client of its own.
    pub threads: usize,
}

impl Workload {
    /// Batches of uniform keys from one thread.
    pub(crate) const fn uniform(rows: u64, row_bytes: usize, batch: usize) -> Self {
        Self {
            rows,
            row_bytes,
            batch,
            draw: Draw::Uniform,
            threads: 1,
        }
    }

    /// The workload's name in result tables. Uniform keys and a single thread are not mentioned.
    #[must_use]
    pub fn name(&self) -> String {
        let mut name = format!("{} B x {}", self.row_bytes, self.batch);
        if self.draw != Draw::Uniform {
            name += &format!(", {}", self.draw);
        }
        if self.threads > 1 {
            name += &format!(", {} threads", self.threads);
        }
        name
    }

    /// Times a peer for `seconds`.
    ///
    /// # Errors
    /// A call that failed, or a row that is not the one asked for.
    pub fn run(&self, peer: &dyn Peer, seconds: f64) -> Result<Figure> {
        let ready = &Barrier::new(self.threads);
        let calls: Result<Vec<Calls>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.threads)
                .map(|thread| scope.spawn(move || self.run_thread(peer, thread, seconds, ready)))
                .collect();
            let ended = |thread: std::thread::ScopedJoinHandle<'_, Result<Calls>>| {
                thread
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client panicked"))?
            };
            threads.into_iter().map(ended).collect()
        });
        let calls = calls.with_context(|| format!("{}: {}", peer.name(), self.name()))?;
        Ok(Figure::of(self.batch, calls))
    }

    fn run_thread(
        &self,
        peer: &dyn Peer,
        thread: usize,
        seconds: f64,
        ready: &Barrier,
    ) -> Result<Calls> {
        let reader = peer.reader();
        let draws = Draws::new(self.rows, self.draw, thread as u64);
        ready.wait();
        let (mut reader, mut draws) = (reader?, draws?);
        let mut out = vec![0; self.batch * self.row_bytes];
        let calls = time_calls(peer.server(), seconds, || {
            reader.read(draws.next(self.batch), &mut out)
        })?;
        let keys = draws.next(self.batch);
        reader.read(keys, &mut out)?;
        let mut rows = keys.iter().zip(out.chunks_exact(self.row_bytes));
        let whole = !peer.holds_rows() || rows.all(|(key, row)| is_row(*key, row));
        ensure!(whole, "it answered another row");
        Ok(calls)
    }
}

/// A peer's server process. It is killed on drop.
#[derive(Debug)]
pub(crate) struct Server(pub(crate) Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The server holds no data that matters, so errors are ignored.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A port that was free a moment ago.
pub(crate) fn free_port() -> std::io::Result<u16> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    Ok(listener.local_addr()?.port())
}

/// Connects to a server that was just started.
pub(crate) fn connect(port: u16) -> std::io::Result<TcpStream> {
    let start = Instant::now();
    loop {
        match TcpStream::connect(("127.0.0.1", port)) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) if start.elapsed() > PEER_START => return Err(error),
            Err(_) => std::thread::yield_now(),
        }
    }
}

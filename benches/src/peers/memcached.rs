//! memcached as a peer: its own server process on loopback TCP, the text protocol spoken directly
//! with one buffer each way, as with redis.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::{Peer, Reader, Server, connect, free_port};
use crate::cores;
use crate::workload::fill_row;

/// Rows that are sent before waiting for the server to catch up.
const STORED_AT_ONCE: u64 = 4096;
/// Memory per item in addition to its row: header, key and the waste of size classes.
const ITEM_OVERHEAD_BYTES: u64 = 160;

/// A running memcached with all rows of a run.
#[derive(Debug)]
pub struct Memcached {
    port: u16,
    row_bytes: usize,
    server: Server,
}

impl Memcached {
    /// Starts a server and stores all rows.
    ///
    /// # Errors
    /// When `memcached` is not installed or does not answer.
    pub fn start(rows: u64, row_bytes: usize) -> Result<Self> {
        let port = free_port()?;
        let memory = rows * (row_bytes as u64 + ITEM_OVERHEAD_BYTES) / (1 << 20) + 256;
        let mut command = Command::new("memcached");
        command
            .args(["-t", &cores::of_servers().len().to_string()])
            .args(["-l", "127.0.0.1", "-p", &port.to_string(), "-U", "0"])
            // memcached refuses to run as root without `-u`, and ignores it otherwise.
            .args(["-u", "nobody", "-m", &memory.to_string()])
            .stdout(Stdio::null());
        let server = cores::start_server(|| command.spawn());
        let server = server.context("memcached: apt-get install memcached")?;
        let peer = Self {
            port,
            row_bytes,
            server: Server(server),
        };
        peer.connection()?.store_all(rows)?;
        Ok(peer)
    }

    fn connection(&self) -> Result<Connection> {
        let stream = connect(self.port)?;
        Ok(Connection {
            answers: BufReader::with_capacity(1 << 20, stream.try_clone()?),
            requests: stream,
            buffer: Vec::new(),
            line: Vec::new(),
            row_bytes: self.row_bytes,
        })
    }
}

impl Peer for Memcached {
    fn name(&self) -> &'static str {
        "memcached"
    }

    fn server(&self) -> Option<u32> {
        Some(self.server.0.id())
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(self.connection()?))
    }
}

struct Connection {
    answers: BufReader<TcpStream>,
    requests: TcpStream,
    buffer: Vec<u8>,
    line: Vec<u8>,
    row_bytes: usize,
}

impl Connection {
    fn store_all(&mut self, rows: u64) -> Result<()> {
        let mut row = vec![0; self.row_bytes];
        for first in (0..rows).step_by(STORED_AT_ONCE as usize) {
            self.buffer.clear();
            for key in first..rows.min(first + STORED_AT_ONCE) {
                fill_row(key, &mut row);
                write!(self.buffer, "set {key} 0 0 {} noreply\r\n", row.len())?;
                self.buffer.extend_from_slice(&row);
                self.buffer.extend_from_slice(b"\r\n");
            }
            // The answer to `version` proves that all earlier commands were read.
            self.buffer.extend_from_slice(b"version\r\n");
            self.requests.write_all(&self.buffer)?;
            self.next_line()?;
            ensure!(self.line.starts_with(b"VERSION"), "memcached refused rows");
        }
        Ok(())
    }

    fn next_line(&mut self) -> Result<()> {
        self.line.clear();
        self.answers.read_until(b'\n', &mut self.line)?;
        ensure!(self.line.ends_with(b"\r\n"), "memcached hung up");
        self.line.truncate(self.line.len() - 2);
        Ok(())
    }
}

impl Reader for Connection {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        self.buffer.clear();
        self.buffer.extend_from_slice(b"get");
        for key in keys {
            write!(self.buffer, " {key}")?;
        }
        self.buffer.extend_from_slice(b"\r\n");
        self.requests.write_all(&self.buffer)?;
        for row in out.chunks_exact_mut(self.row_bytes) {
            self.next_line()?;
            ensure!(
                self.line.starts_with(b"VALUE "),
                "memcached: a row is missing"
            );
            self.answers.read_exact(row)?;
            self.answers.read_exact(&mut [0; 2])?;
        }
        self.next_line()?;
        ensure!(self.line == b"END", "memcached answered more rows");
        Ok(())
    }
}

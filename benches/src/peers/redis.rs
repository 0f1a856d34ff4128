//! redis or valkey as a peer: its own server process on loopback TCP, RESP spoken directly with one
//! buffer each way, so that no client library's costs are counted against it.

use std::io::{self, BufReader, Read, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};

use super::tls::{Duplex, Tls};
use super::{Peer, Reader, Server, connect, free_port};
use crate::cores;
use crate::report::{Figure, measure, measure_at};
use crate::workload::{Keys, fill_row};

/// The program of valkey's server.
const VALKEY: &str = "valkey-server";

/// Rows of one MSET while rows are loaded.
const STORED_AT_ONCE: u64 = 4096;

/// The most I/O threads that valkey is given, as its configuration file advises.
const IO_THREADS_MAX: usize = 8;

/// One port of a running redis-server or valkey-server.
#[derive(Debug)]
pub struct Redis {
    name: &'static str,
    port: u16,
    tls: Option<Tls>,
    row_bytes: usize,
    server: Arc<Server>,
}

fn bad(why: impl Into<String>) -> io::Error {
    io::Error::other(why.into())
}

impl Redis {
    /// Starts a server on a free port, without persistence, and stores `rows` rows.
    ///
    /// # Errors
    /// When `redis-server` is not installed or does not answer.
    pub fn start(rows: u64, row_bytes: usize) -> Result<Self> {
        Self::start_with(&["--appendonly", "no"], rows, row_bytes)
    }

    /// Like [`Redis::start`], with `options` for the append-only file.
    ///
    /// # Errors
    /// As [`Redis::start`].
    pub fn start_with(options: &[&str], rows: u64, row_bytes: usize) -> Result<Self> {
        Self::start_program("redis-server", options, rows, row_bytes)
    }

    /// Like [`Redis::start_with`], with another server of the same protocol.
    ///
    /// # Errors
    /// As [`Redis::start`].
    pub fn start_program(
        program: &str,
        options: &[&str],
        rows: u64,
        row_bytes: usize,
    ) -> Result<Self> {
        Self::launch(program, "redis", options, rows, row_bytes)
    }

    /// Starts one valkey-server with `rows` rows. Returns it as a peer without TLS and one with it.
    ///
    /// # Errors
    /// When `valkey-server` is not installed, lacks TLS or does not answer.
    pub fn valkey(rows: u64, row_bytes: usize) -> Result<[Self; 2]> {
        let (tls, port, folder) = (Tls::new()?, free_port()?, tempfile::tempdir()?);
        let both = folder.path().join("server.pem");
        std::fs::write(&both, format!("{}{}", tls.cert_pem, tls.key_pem))?;
        let (number, both) = (port.to_string(), both.to_string_lossy());
        let options = [
            ["--tls-port", &number],
            ["--tls-cert-file", &both],
            ["--tls-key-file", &both],
            ["--tls-auth-clients", "no"],
        ];
        let plain = Self::launch(VALKEY, "valkey", options.as_flattened(), rows, row_bytes)?;
        let encrypted = Self {
            name: "valkey tls",
            port,
            tls: Some(tls),
            row_bytes,
            server: plain.server.clone(),
        };
        // The server has read its certificate once it answers on this port.
        encrypted.connection()?.mset(&[0], fill_row)?;
        Ok([plain, encrypted])
    }

    /// Starts a valkey-server with `rows` rows and an I/O thread for each of the servers' cores.
    ///
    /// # Errors
    /// When `valkey-server` is not installed or does not answer.
    pub fn valkey_with_io_threads(rows: u64, row_bytes: usize) -> Result<Self> {
        let threads = cores::of_servers().len().min(IO_THREADS_MAX);
        let options = ["--io-threads", &threads.to_string()];
        Self::launch(VALKEY, "valkey io-threads", &options, rows, row_bytes)
    }

    fn launch(
        program: &str,
        name: &'static str,
        options: &[&str],
        rows: u64,
        row_bytes: usize,
    ) -> Result<Self> {
        let port = free_port()?;
        let mut command = Command::new(program);
        command
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--daemonize", "no"])
            .args(options)
            .stdout(Stdio::null());
        let server = cores::start_server(|| command.spawn())
            .with_context(|| format!("{program} is not on the PATH: `make bench` installs it"))?;
        let peer = Self {
            name,
            port,
            tls: None,
            row_bytes,
            server: Arc::new(Server(server)),
        };
        let mut connection = peer.connection()?;
        for first in (0..rows).step_by(STORED_AT_ONCE as usize) {
            let keys: Vec<u64> = (first..rows.min(first + STORED_AT_ONCE)).collect();
            connection.mset(&keys, fill_row)?;
        }
        Ok(peer)
    }

    fn connection(&self) -> io::Result<Connection> {
        let socket = connect(self.port)?;
        let stream: Box<dyn Duplex> = match &self.tls {
            Some(tls) => tls.client(socket).map_err(io::Error::other)?,
            None => Box::new(socket),
        };
        Ok(Connection {
            stream: BufReader::with_capacity(1 << 20, stream),
            buffer: Vec::new(),
            row_bytes: self.row_bytes,
        })
    }

    /// The server's port on the loopback address.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Times MSET followed by `WAIT`, or with `is_synced` by `WAITAOF`, for `replicas` replicas.
    /// Both commands are sent at once, so a call is one round trip.
    ///
    /// # Errors
    /// I/O, a refusal, or replicas that do not confirm.
    pub fn run_replicated_mset(
        &self,
        replicas: u32,
        is_synced: bool,
        mut keys: Keys,
        batch: usize,
        seconds: f64,
    ) -> io::Result<Figure> {
        let (mut connection, mut batch_keys) = (self.connection()?, vec![0; batch]);
        measure(batch, seconds, || {
            keys.fill(&mut batch_keys);
            connection.mset_and_wait(&batch_keys, replicas, is_synced)
        })
    }

    /// Times MSET of `batch` rows with keys below `rows`. All rows have the same bytes, as the
    /// gradients of mneme's pushes do, so that making them is not measured.
    ///
    /// # Errors
    /// I/O, or a refusal.
    pub fn run_mset(&self, rows: u64, batch: usize, seconds: f64) -> io::Result<Figure> {
        let mut connection = self.connection()?;
        let mut keys = Keys::new(rows, 7);
        let mut batch_keys = vec![0; batch];
        measure_at(self.server(), batch, seconds, || {
            keys.fill(&mut batch_keys);
            connection.mset(&batch_keys, |_, _| {})
        })
    }
}

impl Peer for Redis {
    fn name(&self) -> &'static str {
        self.name
    }

    fn server(&self) -> Option<u32> {
        Some(self.server.0.id())
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(self.connection()?))
    }
}

struct Connection {
    stream: BufReader<Box<dyn Duplex>>,
    buffer: Vec<u8>,
    row_bytes: usize,
}

impl Connection {
    fn command(&mut self, arguments: usize) {
        self.buffer.clear();
        self.push_header(b'*', arguments);
    }

    fn push_header(&mut self, kind: u8, count: usize) {
        self.buffer.push(kind);
        write!(self.buffer, "{count}\r\n").expect("a Vec takes writes");
    }

    fn argument(&mut self, bytes: &[u8]) {
        self.push_header(b'$', bytes.len());
        self.buffer.extend_from_slice(bytes);
        self.buffer.extend_from_slice(b"\r\n");
    }

    fn send(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.buffer)
    }

    /// Reads one header line such as `*1024` or `$264` and returns its kind and number.
    fn header(&mut self) -> io::Result<(u8, i64)> {
        let mut line = [0u8; 32];
        let mut filled = 0;
        loop {
            self.stream.read_exact(&mut line[filled..=filled])?;
            if line[filled] == b'\n' {
                break;
            }
            filled += 1;
            if filled == line.len() {
                return Err(bad("redis: a header line without end"));
            }
        }
        let text = std::str::from_utf8(&line[1..filled.saturating_sub(1)])
            .map_err(|e| bad(e.to_string()))?;
        let number = text
            .parse()
            .map_err(|_| bad(format!("redis answered {text:?}")))?;
        Ok((line[0], number))
    }

    /// Stores rows with one MSET. `fill` writes the row of a key.
    fn mset(&mut self, keys: &[u64], fill: impl Fn(u64, &mut [u8])) -> io::Result<()> {
        self.encode_mset(keys, fill);
        self.send()?;
        self.ok()
    }

    /// Stores rows, and waits until `replicas` replicas have them. With `is_synced` these and the
    /// primary have them on disk.
    fn mset_and_wait(&mut self, keys: &[u64], replicas: u32, is_synced: bool) -> io::Result<()> {
        if replicas == 0 {
            // With `appendfsync always` the primary answers after its own fsync.
            return self.mset(keys, |_, _| {});
        }
        self.encode_mset(keys, |_, _| {});
        let (wanted, timeout_ms) = (replicas.to_string(), "30000");
        let wait: &[&str] = if is_synced {
            &["WAITAOF", "1", &wanted, timeout_ms]
        } else {
            &["WAIT", &wanted, timeout_ms]
        };
        self.push_header(b'*', wait.len());
        wait.iter().for_each(|word| self.argument(word.as_bytes()));
        self.send()?;
        self.ok()?;
        if is_synced && [self.header()?, self.header()?] != [(b'*', 2), (b':', 1)] {
            return Err(bad("redis did not sync its own file"));
        }
        if self.header()? == (b':', replicas.into()) {
            Ok(())
        } else {
            Err(bad("redis: too few replicas confirmed"))
        }
    }

    fn encode_mset(&mut self, keys: &[u64], fill: impl Fn(u64, &mut [u8])) {
        let mut row = vec![0; self.row_bytes];
        self.command(1 + 2 * keys.len());
        self.argument(b"MSET");
        for &key in keys {
            fill(key, &mut row);
            self.argument(&key.to_le_bytes());
            self.argument(&row);
        }
    }

    fn ok(&mut self) -> io::Result<()> {
        let mut ok = [0; 5];
        self.stream.read_exact(&mut ok)?;
        if &ok == b"+OK\r\n" {
            Ok(())
        } else {
            Err(bad("redis refused MSET"))
        }
    }

    /// Reads rows with one MGET into `out`.
    fn mget(&mut self, keys: &[u64], out: &mut [u8]) -> io::Result<()> {
        self.command(1 + keys.len());
        self.argument(b"MGET");
        for key in keys {
            self.argument(&key.to_le_bytes());
        }
        self.send()?;
        if self.header()? != (b'*', keys.len() as i64) {
            return Err(bad("redis: MGET answered another number of rows"));
        }
        let row_bytes = self.row_bytes;
        for row in out.chunks_exact_mut(row_bytes) {
            if self.header()? != (b'$', row_bytes as i64) {
                return Err(bad("redis: a row is missing"));
            }
            self.stream.read_exact(row)?;
            self.stream.read_exact(&mut [0; 2])?;
        }
        Ok(())
    }
}

impl Reader for Connection {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        Ok(self.mget(keys, out)?)
    }
}

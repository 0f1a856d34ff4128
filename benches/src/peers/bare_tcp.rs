//! The baseline for the `tcp` path: a blocking TCP connection, with or without TLS. The request is
//! the keys, and the answer is as many bytes as their rows would have, always from the same memory.
//! Each connection has a thread. There are no frames, real rows or checks.

use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use anyhow::Result;
use zerocopy::IntoBytes;

use super::tls::{Duplex, Tls};
use super::{Peer, Reader};
use crate::cores::start_server;

/// A peer that transfers the bytes of rows of one size over TCP.
#[derive(Debug)]
pub struct BareTcp {
    row_bytes: usize,
    tls: Option<Tls>,
}

impl BareTcp {
    /// Creates the peer, with TLS 1.3 if `encrypted`.
    ///
    /// # Errors
    /// If the certificate cannot be made.
    pub fn new(row_bytes: usize, encrypted: bool) -> Result<Self> {
        let tls = encrypted.then(Tls::new).transpose()?;
        Ok(Self { row_bytes, tls })
    }
}

impl Peer for BareTcp {
    fn name(&self) -> &'static str {
        match self.tls {
            Some(_) => "bare tls",
            None => "bare tcp",
        }
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let client = TcpStream::connect(listener.local_addr()?)?;
        let server = listener.accept()?.0;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (stream, server): (Box<dyn Duplex>, Box<dyn Duplex>) = match &self.tls {
            Some(tls) => (tls.client(client)?, tls.server(server)?),
            None => (Box::new(client), Box::new(server)),
        };
        let row_bytes = self.row_bytes;
        // The thread ends when the client disconnects.
        start_server(|| std::thread::spawn(move || serve(server, row_bytes)));
        let request = Vec::new();
        Ok(Box::new(Connected { stream, request }))
    }

    fn holds_rows(&self) -> bool {
        false
    }
}

fn serve(stream: Box<dyn Duplex>, row_bytes: usize) -> std::io::Result<()> {
    let mut stream = BufReader::with_capacity(64 << 10, stream);
    let (mut keys, mut answer) = (Vec::new(), Vec::new());
    loop {
        let mut count = [0; 8];
        stream.read_exact(&mut count)?;
        let count = u64::from_le_bytes(count) as usize;
        keys.resize(count * 8, 0);
        answer.resize(count * row_bytes, 7);
        stream.read_exact(&mut keys)?;
        stream.get_mut().write_all(&answer)?;
    }
}

struct Connected {
    stream: Box<dyn Duplex>,
    request: Vec<u64>,
}

impl Reader for Connected {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        self.request.clear();
        self.request.push((keys.len() as u64).to_le());
        self.request.extend_from_slice(keys);
        self.stream.write_all(self.request.as_bytes())?;
        Ok(self.stream.read_exact(out)?)
    }
}

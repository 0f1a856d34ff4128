//! The baseline for requests within one host: a plain Unix socket. The request is the keys, and the
//! answer is as many bytes from memory as their rows would have. Each connection has a thread.
//! There are no frames or checks.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use anyhow::Result;
use zerocopy::IntoBytes;

use super::{Peer, Reader};
use crate::cores::start_server;
use crate::limits::BATCH_MAX;

/// A peer that transfers the bytes of rows of one size over a Unix socket.
#[derive(Debug)]
pub struct BareUnix {
    answer: Arc<[u8]>,
    row_bytes: usize,
}

impl BareUnix {
    /// Creates the peer, for batches of up to [`BATCH_MAX`] keys.
    #[must_use]
    pub fn new(row_bytes: usize) -> Self {
        Self {
            answer: vec![7; BATCH_MAX * row_bytes].into(),
            row_bytes,
        }
    }
}

impl Peer for BareUnix {
    fn name(&self) -> &'static str {
        "bare unix socket"
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        let (client, server) = UnixStream::pair()?;
        let (answer, row_bytes) = (Arc::clone(&self.answer), self.row_bytes);
        // The thread ends when the client disconnects.
        start_server(|| std::thread::spawn(move || serve(server, &answer, row_bytes)));
        Ok(Box::new(client))
    }

    fn holds_rows(&self) -> bool {
        false
    }
}

fn serve(mut socket: UnixStream, answer: &[u8], row_bytes: usize) -> std::io::Result<()> {
    let mut keys = vec![0; BATCH_MAX * 8];
    loop {
        let mut count = [0; 8];
        socket.read_exact(&mut count)?;
        let count = u64::from_le_bytes(count) as usize;
        socket.read_exact(&mut keys[..count * 8])?;
        socket.write_all(&answer[..count * row_bytes])?;
    }
}

impl Reader for UnixStream {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        self.write_all(&(keys.len() as u64).to_le_bytes())?;
        self.write_all(keys.as_bytes())?;
        self.read_exact(out)?;
        Ok(())
    }
}

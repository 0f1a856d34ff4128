//! TCP in memory: what the kernels of two machines do with a connection. TLS and frames are real.
//!
//! Segments arrive in order. One that is lost or cut off is sent again with back-off, and holds up
//! those behind it. Buffers have no limit.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mneme_host::simulated::{Listener, Stream};

use crate::ledger::{Ledger, below, happens};
use crate::network::{Network, State};

/// The time until the first retransmission, as on Linux. It doubles with each further one.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);

/// The longest stall of a connection. Requests are repeated by QUIC after a third of it.
const STALL_MS: u64 = 1500;

/// How many of a thousand writes take only some of their bytes.
const SHORT_WRITES: u32 = 50;

#[derive(Debug)]
enum Segment {
    Syn,
    SynAck,
    Data(Vec<u8>),
    Fin,
    Reset,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Open,
    /// The other end has sent all its bytes.
    Finished,
    /// Closed by its process, or reset. It answers further bytes with a reset.
    Closed,
}

#[derive(Debug)]
struct End {
    address: SocketAddr,
    phase: Phase,
    /// Whether all that it sends is lost, so that the other end is half-open.
    is_silent: bool,
    received: VecDeque<u8>,
    reader: Option<Waker>,
}

/// The segments on their way from one end.
#[derive(Debug, Default)]
struct Flight {
    segments: VecDeque<Segment>,
    /// When the first of them arrives.
    arrival: Duration,
    retransmissions: u32,
}

#[derive(Debug, Default)]
struct Backlog {
    ends: VecDeque<usize>,
    reader: Option<Waker>,
}

/// The connections of all machines.
#[derive(Debug, Default)]
pub struct Connections {
    /// The ends `n` and `n ^ 1` belong to one connection.
    ends: Vec<End>,
    flights: BTreeMap<usize, Flight>,
    ports: BTreeMap<SocketAddr, Backlog>,
}

impl Network {
    pub fn listen(&self, address: SocketAddr) -> Box<dyn Listener> {
        self.state().tcp.ports.entry(address).or_default();
        let network = self.clone();
        Box::new(Port { network, address })
    }

    pub fn connect(&self, from: IpAddr, to: SocketAddr) -> Box<dyn Stream> {
        let mut state = self.state();
        let end = state.tcp.ends.len();
        let addresses = [SocketAddr::new(from, end as u16), to];
        state.tcp.ends.extend(addresses.map(|address| End {
            address,
            phase: Phase::Connecting,
            is_silent: false,
            received: VecDeque::new(),
            reader: None,
        }));
        state.send_segment(end, Segment::Syn);
        let network = self.clone();
        Box::new(Socket { network, end })
    }

    /// Leaves all peers of a machine with half-open connections, as a power cut does.
    pub fn silence(&self, ip: IpAddr) {
        for end in &mut self.state().tcp.ends {
            end.is_silent |= end.address.ip() == ip;
        }
    }
}

impl State {
    fn send_segment(&mut self, end: usize, segment: Segment) {
        if self.tcp.ends[end].is_silent {
            return;
        }
        let [from, to] = [end, end ^ 1].map(|end| self.tcp.ends[end].address);
        if let Segment::Data(bytes) = &segment {
            self.record(from, to, bytes.len());
        }
        let arrival = self.arrival_from(from.ip());
        let flight = self.tcp.flights.entry(end).or_default();
        flight.arrival = flight.arrival.max(arrival);
        flight.segments.push_back(segment);
    }

    /// Delivers at most one segment from each end, so that readers see parts of frames. Returns the
    /// tasks to wake.
    pub fn deliver_segments(&mut self, now: Duration, ledger: &Ledger) -> Vec<Waker> {
        let mut readers = Vec::new();
        let due = self
            .tcp
            .flights
            .iter()
            .filter(|(_, one)| one.arrival <= now);
        for end in Vec::from_iter(due.map(|(end, _)| *end)) {
            let [from, to] = [end, end ^ 1].map(|end| self.tcp.ends[end].address.ip());
            let is_lost = self.is_cut(from, to) || happens(self.odds.lost);
            let flight = self.tcp.flights.get_mut(&end).expect("it is due");
            if is_lost {
                flight.arrival = now + RETRANSMIT_AFTER * (1 << flight.retransmissions);
                flight.retransmissions += 1;
                continue;
            }
            if happens(self.odds.stalled) {
                flight.arrival = now + Duration::from_millis(below(STALL_MS));
                continue;
            }
            flight.retransmissions = 0;
            let mut segment = flight.segments.pop_front().expect("no flight is empty");
            if matches!(segment, Segment::Data(_)) && happens(self.odds.broken) {
                let is_silent = below(2) == 0;
                ledger.count(if is_silent {
                    "a TCP connection was left half-open"
                } else {
                    "a TCP connection was reset"
                });
                self.tcp.ends[end ^ 1].is_silent |= is_silent;
                self.send_segment(end ^ 1, Segment::Reset);
                segment = Segment::Reset;
            }
            readers.extend(self.receive_segment(end ^ 1, segment));
        }
        self.tcp.flights.retain(|_, one| !one.segments.is_empty());
        readers
    }

    fn receive_segment(&mut self, at: usize, segment: Segment) -> Option<Waker> {
        let end = &mut self.tcp.ends[at];
        let mut reader = end.reader.take();
        match (segment, end.phase) {
            (Segment::Data(_), Phase::Closed) => self.send_segment(at, Segment::Reset),
            (Segment::Reset, _) | (_, Phase::Closed) => end.phase = Phase::Closed,
            (Segment::Data(bytes), _) => end.received.extend(bytes),
            (Segment::Fin, _) => end.phase = Phase::Finished,
            (Segment::SynAck, _) => end.phase = Phase::Open,
            (Segment::Syn, _) => match self.tcp.ports.get_mut(&end.address) {
                Some(backlog) => {
                    end.phase = Phase::Open;
                    backlog.ends.push_back(at);
                    reader = backlog.reader.take();
                    self.send_segment(at, Segment::SynAck);
                }
                None => self.close_end(at, true),
            },
        }
        reader
    }

    fn close_end(&mut self, at: usize, discard: bool) {
        let end = &mut self.tcp.ends[at];
        let last = if discard || !end.received.is_empty() {
            Segment::Reset
        } else {
            Segment::Fin
        };
        // Earlier segments may have left the machine, so they still arrive.
        if std::mem::replace(&mut end.phase, Phase::Closed) != Phase::Closed {
            self.send_segment(at, last);
        }
    }
}

#[derive(Debug)]
struct Port {
    network: Network,
    address: SocketAddr,
}

impl Listener for Port {
    fn poll_accept(&self, task: &mut Context<'_>) -> Poll<(Box<dyn Stream>, SocketAddr)> {
        let tcp = &mut self.network.state().tcp;
        let backlog = tcp.ports.get_mut(&self.address).expect("the port is open");
        let Some(end) = backlog.ends.pop_front() else {
            backlog.reader = Some(task.waker().clone());
            return Poll::Pending;
        };
        let network = self.network.clone();
        Poll::Ready((Box::new(Socket { network, end }), tcp.ends[end ^ 1].address))
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let backlog = self.network.state().tcp.ports.remove(&self.address);
        for end in backlog.unwrap_or_default().ends {
            self.network.state().close_end(end, true);
        }
    }
}

#[derive(Debug)]
struct Socket {
    network: Network,
    end: usize,
}

impl Socket {
    /// Waits until `ready` returns a result for this end, or the connection is reset.
    fn poll<T>(
        &self,
        task: &Context<'_>,
        ready: impl FnOnce(&mut End) -> Option<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.network.state();
        let end = &mut state.tcp.ends[self.end];
        if end.phase == Phase::Closed {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        if let Some(result) = ready(end) {
            return Poll::Ready(result);
        }
        let _replaced = end.reader.replace(task.waker().clone());
        // Unlock first: dropping a waker may drop a task, whose destructor may send.
        drop(state);
        Poll::Pending
    }
}

impl Stream for Socket {
    fn poll_connected(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(task, |end| {
            (end.phase != Phase::Connecting).then_some(Ok(()))
        })
    }

    fn poll_peek(&self, task: &mut Context<'_>, out: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll(task, |end| {
            let is_ready = !end.received.is_empty() || end.phase == Phase::Finished;
            is_ready.then(|| (&*end.received.make_contiguous()).read(out))
        })
    }

    fn consume(&self, bytes: usize) {
        let mut state = self.network.state();
        state.tcp.ends[self.end].received.drain(..bytes);
    }

    fn send(&self, mut bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.network.state();
        if state.tcp.ends[self.end].phase == Phase::Closed {
            return Err(ErrorKind::BrokenPipe.into());
        }
        if !bytes.is_empty() && happens(SHORT_WRITES) {
            bytes = &bytes[..=below(bytes.len() as u64) as usize];
        }
        state.send_segment(self.end, Segment::Data(bytes.to_vec()));
        Ok(bytes.len())
    }

    fn shut_down(&self, discard: bool) {
        self.network.state().close_end(self.end, discard);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shut_down(false);
        let _reader = self.network.state().tcp.ends[self.end].reader.take();
    }
}

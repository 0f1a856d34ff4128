//! UDP in memory: packets are delayed, lost, duplicated and cut off. QUIC and TLS are real.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::ledger::{Ledger, below, happens};
use crate::machine;
use crate::tcp::Connections;

/// The packets that a socket holds for a process that does not read them.
const INBOX_PACKETS: usize = 256;

/// The longest delay of a late packet.
const LATE_MS: u64 = 200;

/// The delay of the packets from a distant machine.
const DISTANT_MS: u64 = 40;

/// The rate of each kind of packet fault, per thousand packets.
#[derive(Debug, Clone, Copy, Default)]
pub struct Odds {
    pub lost: u32,
    pub late: u32,
    pub twice: u32,
    /// A TCP segment holds up its connection, while other packets pass.
    pub stalled: u32,
    /// A TCP segment ends its connection: both ends are reset, or only the receiver.
    pub broken: u32,
}

#[derive(Debug, Clone)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct Inbox {
    /// The socket's unique number, since a dead process's socket may have the same address.
    socket: u16,
    packets: VecDeque<Packet>,
    reader: Option<Waker>,
}

/// The network between all machines. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Network(Arc<Mutex<State>>);

#[derive(Debug, Default)]
pub struct State {
    pub odds: Odds,
    /// Packets from the first address to the second are lost until the given time. Each fault adds
    /// its own entry.
    pub cuts: BTreeMap<(IpAddr, IpAddr, u64), Duration>,
    pub distant: BTreeSet<IpAddr>,
    pub sent: u64,
    pub tcp: Connections,
    now: Duration,
    sockets: u16,
    inboxes: BTreeMap<SocketAddr, Inbox>,
    /// The packets in flight, ordered by arrival time and then by order of sending.
    flying: BTreeMap<(Duration, u64), Packet>,
    trace: DefaultHasher,
}

impl Network {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a socket of the machine `ip`. Port 0 takes one that was never used.
    pub fn bind(&self, ip: IpAddr, port: u16) -> Arc<dyn AsyncUdpSocket> {
        let mut state = self.state();
        state.sockets += 1;
        let number = state.sockets;
        let address = SocketAddr::new(ip, if port == 0 { 32768 + number } else { port });
        let inbox = Inbox {
            socket: number,
            packets: VecDeque::new(),
            reader: None,
        };
        let _replaced = state.inboxes.insert(address, inbox);
        drop(state);
        Arc::new(Socket {
            network: self.clone(),
            address,
            number,
        })
    }

    /// Closes all UDP sockets of a machine, so that its process cannot close its QUIC links.
    pub fn close(&self, ip: IpAddr) {
        let mut state = self.state();
        let all = std::mem::take(&mut state.inboxes).into_iter();
        let (_closed, open): (BTreeMap<_, _>, _) = all.partition(|(at, _)| at.ip() == ip);
        state.inboxes = open;
        // Unlock first: dropping a waker may drop a task, whose destructor may send.
        drop(state);
    }

    /// Delivers the packets that have arrived by `now`.
    pub fn deliver(&self, now: Duration, ledger: &Ledger) {
        let mut state = self.state();
        state.now = now;
        let mut readers = state.deliver_segments(now, ledger);
        while let Some(next) = state
            .flying
            .first_entry()
            .filter(|next| next.key().0 <= now)
        {
            let packet = next.remove();
            let is_cut = state.is_cut(packet.from.ip(), packet.to.ip());
            if let Some(inbox) = state.inboxes.get_mut(&packet.to)
                && !is_cut
                && inbox.packets.len() < INBOX_PACKETS
            {
                inbox.packets.push_back(packet);
                readers.extend(inbox.reader.take());
            }
        }
        drop(state);
        readers.into_iter().for_each(Waker::wake);
    }

    /// A hash of the time, the addresses and the length of every packet so far.
    pub fn trace(&self) -> u64 {
        self.state().trace.finish()
    }
}

impl State {
    pub fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        let mut cuts = self.cuts.range((from, to, 0)..=(from, to, u64::MAX));
        cuts.any(|(_, until)| self.now < *until)
    }

    /// Adds a packet to the trace.
    pub fn record(&mut self, from: SocketAddr, to: SocketAddr, bytes: usize) {
        (self.now, from, to, bytes).hash(&mut self.trace);
        tracing::trace!(%from, %to, bytes, "packet");
    }

    /// Draws the time at which a packet arrives that is sent now.
    pub fn arrival_from(&self, from: IpAddr) -> Duration {
        let delay_ms = if happens(self.odds.late) {
            below(LATE_MS)
        } else if self.distant.contains(&from) {
            DISTANT_MS
        } else {
            0
        };
        self.now + Duration::from_millis(delay_ms)
    }

    fn send(&mut self, packet: &Packet) {
        self.record(packet.from, packet.to, packet.bytes.len());
        for _ in 0..=u32::from(happens(self.odds.twice)) {
            self.sent += 1;
            if !happens(self.odds.lost) {
                let arrival = self.arrival_from(packet.from.ip());
                self.flying.insert((arrival, self.sent), packet.clone());
            }
        }
    }

    fn inbox(&mut self, of: &Socket) -> Option<&mut Inbox> {
        let inbox = self.inboxes.get_mut(&of.address);
        inbox.filter(|inbox| inbox.socket == of.number)
    }
}

#[derive(Debug)]
struct Socket {
    network: Network,
    address: SocketAddr,
    number: u16,
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut state = self.network.state();
        if state.inbox(self).is_some() {
            state.send(&Packet {
                from: self.address,
                to: transmit.destination,
                bytes: transmit.contents.to_vec(),
            });
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        task: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        about: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.network.state();
        let Some(inbox) = state.inbox(self) else {
            return Poll::Pending;
        };
        let Some(packet) = inbox.packets.pop_front() else {
            inbox.reader = Some(task.waker().clone());
            return Poll::Pending;
        };
        machine::current().inspect(|reader| reader.spend(machine::PACKET_TIME));
        let bytes = packet.bytes.len();
        buffers[0][..bytes].copy_from_slice(&packet.bytes);
        about[0] = RecvMeta::default();
        (about[0].addr, about[0].len, about[0].stride) = (packet.from, bytes, bytes);
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

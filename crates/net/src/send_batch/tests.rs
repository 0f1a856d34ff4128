//! What reaches the kernel, on a socket that records its sends.

use std::io::IoSliceMut;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use quinn::UdpPoller;
use quinn::udp::RecvMeta;

use super::*;

const PACKET: usize = 1452;
const FULL: usize = QUINN_SEND_SEGMENTS * PACKET;

/// A packet: its destination port and its bytes.
type Packet = (u16, Vec<u8>);

#[derive(Debug, Default)]
struct Recorder {
    calls: Mutex<Vec<Vec<Packet>>>,
    is_full: AtomicBool,
}

fn packets(transmit: &Transmit<'_>) -> Vec<Packet> {
    let size = transmit.segment_size.unwrap_or(usize::MAX);
    let packet = |bytes: &[u8]| (transmit.destination.port(), bytes.to_vec());
    transmit.contents.chunks(size).map(packet).collect()
}

impl AsyncUdpSocket for Recorder {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Drain(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.calls.lock().unwrap().push(packets(transmit));
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(ErrorKind::Unsupported.into())
    }

    fn max_transmit_segments(&self) -> usize {
        64
    }
}

/// Makes room in the socket as soon as anybody waits for that.
#[derive(Debug)]
struct Drain(Arc<Recorder>);

impl UdpPoller for Drain {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.is_full.store(false, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

/// Makes `sends`, each a peer, a packet size and a length, and checks that the accepted packets
/// leave unchanged and in order. A peer's high byte is its connection, and its low byte its port.
/// Returns the packets of each system call: those that were made at once, and those after the
/// runtime has run.
async fn send(is_full: bool, sends: &[(u16, usize, usize)]) -> (Vec<usize>, Vec<usize>) {
    let socket = Arc::new(Recorder::default());
    socket.is_full.store(is_full, Ordering::Relaxed);
    let (sender, mut accepted) = (BatchSender::new(socket.clone(), Handle::current()), vec![]);
    for (number, &(peer, size, bytes)) in sends.iter().enumerate() {
        let [connection, port] = peer.to_be_bytes();
        let mut contents = vec![number as u8; bytes];
        contents[1..=CONNECTION_ID_BYTES].fill(connection);
        let transmit = Transmit {
            destination: ([127, 0, 0, 1], port.into()).into(),
            ecn: None,
            contents: &contents,
            segment_size: (bytes > size).then_some(size),
            src_ip: None,
        };
        match sender.try_send(&transmit) {
            Ok(()) => accepted.extend(packets(&transmit)),
            Err(error) => assert!(is_full && error.kind() == ErrorKind::WouldBlock),
        }
    }
    let at_once = socket.calls.lock().unwrap().len();
    while Arc::strong_count(&sender) > 1 {
        tokio::task::yield_now().await;
    }
    let calls = socket.calls.lock().unwrap();
    assert!(calls.concat() == accepted);
    let mut counts: Vec<usize> = calls.iter().map(Vec::len).collect();
    let later = counts.split_off(at_once);
    (counts, later)
}

#[tokio::test]
async fn full_sends_are_joined_up_to_the_limits_of_the_kernel() {
    let full = (1, PACKET, FULL);
    assert_eq!(send(false, &[full; 5]).await, (vec![40], vec![10]));
    let with_tail = [full, full, (1, PACKET, 30), full, (1, PACKET, 2 * PACKET)];
    assert_eq!(send(false, &with_tail).await, (vec![21, 12], vec![]));
    assert_eq!(send(false, &[(1, 100, 1000); 6]).await, (vec![60], vec![]));
}

#[tokio::test]
async fn small_sends_and_those_of_large_packets_are_never_held() {
    let sends = [(1, PACKET, 50), (1, PACKET, FULL - 1), (1, 6500, 65_000)];
    assert_eq!(send(false, &sends).await, (vec![1, 10, 10], vec![]));
}

#[tokio::test]
async fn another_destination_connection_or_packet_size_ends_a_batch() {
    let full = (1, PACKET, FULL);
    for (other, packets) in [
        ((2, PACKET, 30), 1),
        ((0x101, PACKET, 30), 1),
        ((1, 1200, 2400), 2),
        ((1, 4000, 4000), 1),
    ] {
        assert_eq!(send(false, &[full, other]).await.0, [10, packets]);
    }
}

#[tokio::test]
async fn a_batch_waits_for_room_and_holds_back_later_sends() {
    let full = (1, PACKET, FULL);
    assert_eq!(send(true, &[full; 6]).await, (vec![], vec![40]));
    let sends = [full, (1, PACKET, 30), full];
    assert_eq!(send(true, &sends).await, (vec![], vec![11]));
}

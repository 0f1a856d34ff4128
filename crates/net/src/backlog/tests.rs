//! Which packets are dropped and when, with the first packets of real dialers.

use std::future::poll_fn;
use std::time::Duration;

use mneme_host::clock;
use proptest::prelude::*;
use quinn::Runtime;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;

use super::*;
use crate::socket::SocketRuntime;
use crate::{Endpoint, Identity, LinkOptions, Role, init_authority, issue};

const PATIENCE: Duration = Duration::from_secs(10);
const BATCH: usize = 6;

async fn first_packet(role: Role) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let (authority, own) = (folder.path().join("ca"), folder.path().join("own"));
    init_authority(&authority).unwrap();
    issue(&authority, role, "dialer", &own).unwrap();
    let dialer = Endpoint::dialer(Identity::load(&own).unwrap(), LinkOptions::default()).unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (addr, mut packet) = (silent.local_addr().unwrap(), vec![0; 2048]);
    let length = tokio::select! {
        dialled = dialer.connect(addr, Role::Catalogue, clock::now() + PATIENCE) => {
            panic!("nothing was sent: {dialled:?}")
        }
        length = silent.recv(&mut packet) => length.unwrap(),
    };
    packet[..length].to_vec()
}

/// The packets of a client, a node, a client that has had an answer, a link, and two more clients.
async fn batch() -> [Vec<u8>; BATCH] {
    let (client, node) = tokio::join!(first_packet(Role::Client), first_packet(Role::Node));
    let (mut answered, mut linked) = (client.clone(), client.clone());
    answered[5] = u8::try_from(CONNECTION_ID_BYTES).unwrap();
    linked[0] &= 0x7f;
    [
        client.clone(),
        node,
        answered,
        linked,
        client.clone(),
        client,
    ]
}

/// Which of `packets` are kept, if one read returns them. The last buffer is of another host.
fn kept(backlog: &mut Backlog, packets: &[Vec<u8>], now: Instant) -> Vec<bool> {
    let describe = |(index, packet): (usize, &Vec<u8>)| RecvMeta {
        addr: ([127, 0, 0, 1 + u8::from(index == BATCH - 1)], 1).into(),
        len: packet.len(),
        ..RecvMeta::default()
    };
    let mut received = Vec::from_iter(packets.iter().enumerate().map(describe));
    let mut bufs = packets.to_vec();
    bufs.resize(BATCH, Vec::new());
    let bufs = Vec::from_iter(bufs.iter_mut().map(|buf| IoSliceMut::new(buf)));
    let dropped = backlog.shed(&bufs, &mut received, || now);
    let kept = Vec::from_iter(received.iter().map(|meta| meta.len > 0));
    assert_eq!(dropped, kept.iter().filter(|is_kept| !**is_kept).count());
    kept
}

/// I-13
#[tokio::test]
async fn a_client_of_another_host_overtakes_a_burst() {
    let (batch, start) = (batch().await, clock::now());
    let mut backlog = Backlog::default();
    kept(&mut backlog, &batch, start);
    let mut read = || kept(&mut backlog, &batch, start + BACKLOG_TOLERATED);
    assert_eq!(read(), [true, true, true, true, false, false]);
    assert_eq!(read(), [false, true, true, true, false, true]);
}

#[tokio::test]
async fn clients_are_dropped_only_while_the_queue_does_not_drain() {
    let (batch, start) = (batch().await, clock::now());
    let mut backlog = Backlog::default();
    let mut read = |packets: usize, halves: u32| {
        let now = start + BACKLOG_TOLERATED / 2 * halves;
        let kept = kept(&mut backlog, &batch[..packets], now);
        kept.into_iter().filter(|is_kept| *is_kept).count()
    };
    assert_eq!(
        [read(6, 0), read(6, 1), read(6, 2), read(6, 9)],
        [6, 6, 4, 4]
    );
    // The rest of the queue has waited as long, but what comes after it has not.
    assert_eq!([read(5, 9), read(5, 20), read(6, 30)], [4, 5, 6]);
    assert_eq!([read(0, 31), read(6, 40), read(6, 41)], [0, 6, 6]);
}

#[tokio::test]
async fn a_socket_that_stays_behind_drops_new_clients_and_nothing_else() {
    let (batch, deadline) = (batch().await, clock::now() + PATIENCE);
    let bind = || std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let socket = SocketRuntime(Handle::current()).wrap_udp_socket(bind());
    let (socket, sender) = (socket.unwrap(), bind());
    sender.connect(socket.local_addr().unwrap()).unwrap();
    let mut bufs = [[0; 2048]; BATCH];
    let mut bufs = bufs.each_mut().map(|buf| IoSliceMut::new(buf));
    let mut kept = [true; BATCH];
    while kept[4..] != [false; 2] {
        assert!(clock::now() < deadline, "every client was kept");
        for packet in &batch {
            sender.send(packet).unwrap();
        }
        let (mut meta, mut count) = ([RecvMeta::default(); BATCH], 0);
        while count < BATCH {
            let read = poll_fn(|cx| socket.poll_recv(cx, &mut bufs[count..], &mut meta[count..]));
            // Tokio's budget for a task would make the socket seem empty.
            count += tokio::task::unconstrained(read).await.unwrap();
        }
        kept = meta.map(|meta| meta.len > 0);
        assert_eq!(kept[..4], [true; 4]);
    }
}

proptest! {
    #[test]
    fn a_packet_that_ends_within_its_id_is_left_to_quinn(mut packet: Vec<u8>) {
        packet.truncate(packet.get(5).map_or(5, |id_bytes| 5 + usize::from(*id_bytes)));
        prop_assert!(!is_first_of_client(&packet));
    }
}

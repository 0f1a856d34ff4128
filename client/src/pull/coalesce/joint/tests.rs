//! Each caller of a joint frame gets its own rows, faults, deadline and wake-up.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Wake;
use std::time::Duration;

use super::*;

const LONG: Duration = Duration::from_secs(3600);

/// Counts how often it was woken.
#[derive(Default)]
struct Count(AtomicU32);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn poll(joined: &mut JoinedPull, count: &Arc<Count>) -> Poll<Result<Served, NodeFault>> {
    let waker = Waker::from(count.clone());
    Pin::new(joined).poll(&mut Context::from_waker(&waker))
}

fn join(frame: &Arc<JointFrame>, keys: &[u64], count: &Arc<Count>) -> JoinedPull {
    let now = Instant::now();
    let waker = Waker::from(count.clone());
    let mut joined = frame.join(keys.iter().copied(), now + LONG, now, &waker);
    assert!(poll(&mut joined, count).is_pending());
    joined
}

/// An answer with one byte a row, the row's position in the frame.
fn answer(rows: u8, failed: Vec<Failed>) -> JointRows {
    JointRows {
        rows: (0..rows).collect(),
        statuses: vec![Status::Found; rows.into()],
        failed,
    }
}

#[test]
fn each_gets_its_own_rows_and_faults() {
    let (frame, count) = (Arc::<JointFrame>::default(), Arc::<Count>::default());
    let mut first = join(&frame, &[7], &count);
    let mut second = join(&frame, &[8, 7, 9], &count);
    let load = frame.close().expect("two wait");
    assert_eq!((load.keys, load.wanted), (vec![7, 8, 7, 9], None));

    let why = NodeFault::Lost("cut".into());
    let failed = Failed {
        node: 0,
        positions: vec![0, 3],
        why,
    };
    frame.deliver(Ok(answer(4, vec![failed])));
    assert_eq!(count.0.load(Ordering::Relaxed), 2);
    let served = |joined, positions: Vec<u32>| {
        let Poll::Ready(Ok(served)) = poll(joined, &count) else {
            panic!("it was delivered");
        };
        let (mut rows, mut statuses) = ([99; 4], [Status::Missing; 4]);
        let mut out = Out {
            rows: &mut rows,
            statuses: &mut statuses,
            row_bytes: 1,
        };
        let failed = served.take(positions.into_iter(), &mut out);
        let failed: Vec<u32> = failed.into_iter().flat_map(|f| f.positions).collect();
        (rows, failed)
    };
    assert_eq!(served(&mut first, vec![2]), ([99, 99, 0, 99], vec![2]));
    assert_eq!(served(&mut second, vec![3, 1, 0]), ([3, 2, 99, 1], vec![0]));
}

#[test]
fn who_gave_up_is_not_asked_for() {
    let (frame, count) = (Arc::<JointFrame>::default(), Arc::<Count>::default());
    let first = join(&frame, &[1, 2], &count);
    let second = join(&frame, &[3], &count);
    drop(first);
    let load = frame.close().expect("one waits");
    assert_eq!(load.wanted, Some(vec![2]));
    drop(second);
    frame.deliver(Ok(answer(3, Vec::new())));
    assert_eq!(count.0.load(Ordering::Relaxed), 0);

    let frame = Arc::<JointFrame>::default();
    drop(join(&frame, &[1], &count));
    assert_eq!(frame.close(), None);
}

/// A pull may be polled by another task later, as in a `select`.
#[test]
fn the_last_waker_is_woken() {
    let frame = Arc::<JointFrame>::default();
    let (before, after) = (Arc::<Count>::default(), Arc::<Count>::default());
    let mut joined = join(&frame, &[1], &before);
    assert!(poll(&mut joined, &after).is_pending());
    frame.deliver(Err(NodeFault::Lost("the client is shutting down".into())));
    let woken = [&before, &after].map(|count| count.0.load(Ordering::Relaxed));
    assert_eq!(woken, [0, 1]);
    assert!(matches!(
        poll(&mut joined, &after),
        Poll::Ready(Err(NodeFault::Lost(_)))
    ));
}

#[tokio::test]
async fn deadlines_hold_in_slow_frames() {
    let frame = Arc::<JointFrame>::default();
    let enter = |now| {
        let (frame, until) = (frame.clone(), Instant::now());
        poll_fn(move |cx| Poll::Ready(frame.join([1].into_iter(), until, now, cx.waker())))
    };
    let is_late = |ended: Result<Served, NodeFault>| ended.is_err_and(|why| why.is_deadline());
    // A near deadline is watched from the start.
    assert!(is_late(enter(Instant::now()).await.await));
    // A far deadline is watched only once the frame is slow. This caller entered an hour ago.
    let mut joined = enter(Instant::now() - LONG).await;
    assert!(poll_fn(|cx| Poll::Ready(Pin::new(&mut joined).poll(cx).is_pending())).await);
    frame.mark_slow();
    assert!(is_late(joined.await));
    // A caller that joins a slow frame watches its deadline at once.
    assert!(is_late(enter(Instant::now() - LONG).await.await));
}

//! Lets a program's event loop drive async pulls on its own thread, without the runtime.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::tcp::Watcher;

use super::{Call, DrivenBy};
use crate::limits::COALESCED_FRAME;
use crate::options::PathChoice;
use crate::paths::frames::coalescer::Coalescer;
use crate::paths::frames::flight::Target;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::requests::Requests;

/// The sockets and shared frames of the pulls that one event loop drives. Its descriptor is
/// readable when [`EventLoop::ready`] has a token. It is for bindings.
#[derive(Clone)]
pub struct EventLoop(Arc<Shared>);

struct Shared {
    watcher: Watcher,
    /// The loop may stall, so the pulls of other threads must not depend on its frames.
    coalescers: Mutex<Vec<NodeCoalescer>>,
}

type NodeCoalescer = (Weak<NodeLink>, PathChoice, Arc<Coalescer<Requests>>);

/// What a pull needs next. At any time its future may be moved to the runtime instead.
#[derive(Debug, Clone, Copy)]
pub enum Polled<T> {
    /// It has ended.
    Ready(T),
    /// Poll it when its token is ready or its waker is woken, and at this time.
    Until(Instant),
    /// Like `Until`, but the time is microseconds away, and other pulls of the loop depend on it.
    Soon(Instant),
    /// Move it to the runtime.
    NeedsRuntime,
}

/// One poll of a pull.
struct Turn {
    of: EventLoop,
    token: u64,
    /// Until when the pull waits, and whether that is soon. `None` if it needs the runtime.
    wait: Cell<Option<(Instant, bool)>>,
}

tokio::task_local!(static TURN: Turn);

impl EventLoop {
    /// # Errors
    /// The process may open no more files.
    pub fn new() -> io::Result<Self> {
        let (watcher, coalescers) = (Watcher::new()?, Mutex::default());
        Ok(Self(Arc::new(Shared {
            watcher,
            coalescers,
        })))
    }

    /// Appends the tokens of pulls whose sockets can be read. Some of them may have ended.
    pub fn ready(&self, tokens: &mut Vec<u64>) {
        self.0.watcher.ready(tokens);
    }

    /// Polls a future that awaits nothing but a pull by integer keys.
    pub fn poll<F: Future + ?Sized>(
        &self,
        token: u64,
        pull: Pin<&mut F>,
        cx: &mut Context<'_>,
    ) -> Polled<F::Output> {
        let (of, wait) = (self.clone(), Cell::new(None));
        TURN.sync_scope(Turn { of, token, wait }, || match pull.poll(cx) {
            Poll::Ready(output) => Polled::Ready(output),
            Poll::Pending => match TURN.with(|turn| turn.wait.get()) {
                Some((until, true)) => Polled::Soon(until),
                Some((until, false)) => Polled::Until(until),
                None => Polled::NeedsRuntime,
            },
        })
    }
}

impl AsFd for EventLoop {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.watcher.as_fd()
    }
}

impl std::fmt::Debug for EventLoop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventLoop").finish_non_exhaustive()
    }
}

/// The coalescer for a node that belongs to the event loop which is polling.
pub(super) fn coalescer(Target { to, path }: &Target) -> Arc<Coalescer<Requests>> {
    TURN.with(|turn| {
        let all = &mut *lock(&turn.of.0.coalescers);
        let is_own = |own: &&NodeCoalescer| own.0.as_ptr() == Arc::as_ptr(to) && own.1 == *path;
        if let Some((.., known)) = all.iter().find(is_own) {
            return Arc::clone(known);
        }
        all.retain(|(to, ..)| to.strong_count() > 0);
        let made = Coalescer::new(COALESCED_FRAME);
        all.push((Arc::downgrade(to), *path, Arc::clone(&made)));
        made
    })
}

impl Call<'_, '_> {
    /// Returns true once the call has ended, and false if no event loop is polling it.
    pub(super) fn poll_in_event_loop(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let polled = TURN.try_with(|turn| {
            self.driven_by = DrivenBy::EventLoop;
            self.mark_readable(u64::MAX);
            if self.poll(cx).is_ready() {
                return Poll::Ready(true);
            }
            let watch = |socket| turn.of.0.watcher.watch(socket, turn.token).is_ok();
            let wait = (self.direct_wait(clock::now())).filter(|_| self.sockets().all(watch));
            (turn.wait).set(wait.map(|wait| (wait.until, wait.has_open_frame)));
            Poll::Pending
        });
        polled.unwrap_or(Poll::Ready(false))
    }
}

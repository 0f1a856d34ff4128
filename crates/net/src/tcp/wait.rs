//! Waiting for sockets without the runtime: on a caller's thread, or in a program's event loop.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use smallvec::SmallVec;

use crate::limits::SOCKETS_PER_WAIT;

/// Sleeps until one of the sockets has bytes or has ended, `timeout` passes, or a signal arrives.
/// If socket `n` can be read, bit `n % 64` of the result is set.
#[inline]
pub fn readable<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, timeout: Duration) -> u64 {
    let mut polled = SmallVec::<_, SOCKETS_PER_WAIT>::new();
    sockets.for_each(|fd| polled.push(PollFd::from_borrowed_fd(fd, PollFlags::IN)));
    let timeout = Timespec::try_from(timeout).unwrap_or_default();
    // The next read reports what is wrong with a socket.
    let _ = poll(&mut polled, Some(&timeout));
    let bit = |(at, own): (usize, &PollFd<'_>)| u64::from(!own.revents().is_empty()) << (at % 64);
    polled.iter().enumerate().fold(0, |all, own| all | bit(own))
}

/// Many sockets behind one descriptor, which is readable when one of them is.
#[derive(Debug)]
pub struct Watcher(OwnedFd);

impl Watcher {
    /// # Errors
    /// The process may open no more files.
    pub fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Makes [`Watcher::ready`] report `token` once, when the socket can be read.
    ///
    /// # Errors
    /// The kernel watches no more sockets for this user.
    pub fn watch(&self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        let data = EventData::new_u64(token);
        let once = EventFlags::IN | EventFlags::ONESHOT;
        let known = epoll::modify(&self.0, socket, data, once);
        Ok(known.or_else(|_| epoll::add(&self.0, socket, data, once))?)
    }

    /// Appends the tokens of some sockets that can be read. It never blocks.
    pub fn ready(&self, tokens: &mut Vec<u64>) {
        let mut events = [MaybeUninit::<Event>::uninit(); SOCKETS_PER_WAIT];
        if let Ok((found, _)) = epoll::wait(&self.0, &mut events, Some(&Timespec::default())) {
            tokens.extend(found.iter().map(|event| { event.data }.u64()));
        }
    }
}

impl AsFd for Watcher {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

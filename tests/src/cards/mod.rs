//! Simulated RDMA cards behind a stand-in for libibverbs, which the real binary loads.
//!
//! The library (`tests/verbs`) passes each verb to a [`Fabric`] in the test's process. The fabric
//! keeps the cards' objects, and moves bytes between processes through `/proc/PID/mem`. It uses the
//! freedom that verbs allow: it serves queue pairs in any order, completes the READs of a chain in
//! any order, and reuses a key or number as soon as it is free. [`Faults`] injects failures.
//! Whatever the manual of libibverbs or a [`Provider`] forbids fails the test when the fabric is
//! dropped.

#[allow(missing_docs, reason = "the fields are those of the verbs")]
mod calls;
mod host;
mod providers;
mod verbs;
mod wire;

use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tempfile::TempDir;

pub use calls::Limits;
use calls::{Call, SOCKET, encode, receive, send};
pub use host::{Card, Host, Record};
pub use providers::{BNXT_RE, IONIC, IRDMA, MLX5, Provider};
use wire::Wire;
pub use wire::{Faults, ROUND_TRIP, Usage};

/// The state of all cards.
#[derive(Debug, Clone, Default)]
struct Hardware(Arc<Mutex<Wire>>);

impl Hardware {
    fn wire(&self) -> MutexGuard<'_, Wire> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a change, and does all the work that is ready then.
    fn change<T>(&self, change: impl FnOnce(&mut Wire) -> T) -> T {
        let mut wire = self.wire();
        let result = change(&mut wire);
        while wire.step() {}
        result
    }

    /// Answers the verbs of one process. Like the kernel, it destroys its objects when it ends.
    fn serve(&self, stream: UnixStream) -> std::io::Result<()> {
        let process = match receive(&stream)? {
            Call::Hello { host, process } => self.wire().add_process(host, process, &stream)?,
            Call::CreateChannel { context } => {
                let made = self.wire().create_channel(context, stream.try_clone()?);
                return send(&stream, &encode(&made));
            }
            other => panic!("a connection begins with {other:?}"),
        };
        let mut sent = send(&stream, &encode(&Ok::<(), i32>(())));
        while let Ok(call) = sent.and_then(|()| receive::<Call>(&stream)) {
            let is_answered = call.is_answered();
            let answer = self.change(|wire| wire.answer(process, call));
            sent = if is_answered {
                send(&stream, &answer)
            } else {
                Ok(())
            };
        }
        self.change(|wire| wire.end_process(process));
        Ok(())
    }
}

/// Cards and the network between them.
#[derive(Debug)]
pub struct Fabric {
    seed: u64,
    hardware: Hardware,
    folder: TempDir,
}

impl Fabric {
    /// Creates a fabric. `seed` drives its random faults, and is printed if the test fails.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let folder = TempDir::new().expect("a temporary directory");
        let listener = UnixListener::bind(folder.path().join(SOCKET)).expect("a socket");
        let hardware = Hardware::default();
        hardware.wire().random = seed;
        let shared = hardware.clone();
        std::thread::spawn(move || {
            let streams = listener.incoming().flatten();
            for stream in streams.take_while(|_| !shared.wire().is_over) {
                let hardware = shared.clone();
                std::thread::spawn(move || hardware.serve(stream));
            }
        });
        Self {
            seed,
            hardware,
            folder,
        }
    }

    /// A new host with these cards, which are named `card0`, `card1` and so on.
    #[must_use]
    pub fn host(&self, cards: &[Card]) -> Host {
        Host::new(&self.hardware, self.folder.path(), cards)
    }

    /// The fabric's virtual time. A READ ends one [`ROUND_TRIP`] after it was posted, or after its
    /// queue pair fell below its limit of READs in flight, if that is later. Only READs take time.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.hardware.wire().now
    }

    /// The number of inline SENDs so far, and the number of free slots in receive queues.
    #[must_use]
    pub fn inline_sends_and_free_slots(&self) -> (u64, usize) {
        let wire = self.hardware.wire();
        let slots = wire.receives.values().map(|queue| queue.slots.len());
        (wire.inline_sends, slots.sum())
    }

    /// Sets the faults to inject from here on.
    pub fn set(&self, faults: Faults) {
        self.hardware.change(|wire| wire.set(faults));
    }

    /// The resources that all cards hold at this moment.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.hardware.wire().usage()
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        let mut wire = self.hardware.wire();
        wire.is_over = true;
        for process in &wire.processes {
            // It fails if the process has ended.
            let _ = process.stream.shutdown(Shutdown::Both);
        }
        let misuse = wire.misuse.clone();
        drop(wire);
        drop(UnixStream::connect(self.folder.path().join(SOCKET)));
        let seed = self.seed;
        if std::thread::panicking() {
            eprintln!("the fabric's seed is {seed}; misuse: {misuse:?}");
        } else {
            let has_panicked = self.hardware.0.is_poisoned();
            assert!(
                !has_panicked && misuse.is_empty(),
                "seed {seed}: {misuse:?}"
            );
        }
    }
}

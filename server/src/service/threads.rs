//! The threads that answer clients.
//!
//! * *Serving threads* carry links and local connections. Each has a runtime of its own: a thread
//!   that never hands a task over is faster than several that do.
//! * *Handshake threads* check certificates and look after idle links.
//! * The *listening thread* starts and ends them all, and deals local connections out.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mneme_net::{Endpoint, Identity, LinkOptions, LocalListener, NetError};
use mneme_proto::revocation::Revocations;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::{Background, Doors, Resources, Room, local};
use crate::limits::{CLOSE_WAIT, LOCAL_ARRIVALS_MAX, SERVING_THREADS_PER_HANDSHAKE_THREAD};

/// Where a node is to listen.
pub(crate) struct Listen {
    pub(crate) addr: SocketAddr,
    pub(crate) identity: Identity,
    pub(crate) links: LinkOptions,
    /// Whether clients on its host get a socket of their own.
    pub(crate) local: bool,
    /// Serving threads, at least one.
    pub(crate) threads: usize,
    /// How long each looks for the next request before it sleeps.
    pub(crate) busy_poll: Duration,
    /// Certificates that are refused from the first link on.
    pub(crate) revoked: Revocations,
}

/// Where a node listens.
#[derive(Clone)]
pub(crate) struct Bound {
    pub(crate) endpoint: Endpoint,
    /// Name of its local socket, if it has one.
    pub(crate) socket: Option<String>,
}

/// The threads, before they serve.
pub(crate) struct Threads<B> {
    addr: SocketAddr,
    bound: mpsc::Receiver<Result<Bound, NetError>>,
    resources: oneshot::Sender<(Resources<B>, oneshot::Receiver<()>)>,
    thread: JoinHandle<()>,
}

impl<B: Background> Threads<B> {
    /// Starts them.
    ///
    /// # Errors
    /// The system's, for a thread or runtime that could not be made.
    pub(crate) fn spawn(listen: Listen) -> io::Result<Self> {
        let addr = listen.addr;
        let (sender, bound) = mpsc::channel();
        let (resources, wanted) = oneshot::channel();
        let serving = (0..listen.threads).map(ServingThread::spawn);
        let serving = serving.collect::<io::Result<Vec<_>>>()?;
        let handshakes = Builder::new_multi_thread()
            .worker_threads(
                listen
                    .threads
                    .div_ceil(SERVING_THREADS_PER_HANDSHAKE_THREAD),
            )
            .thread_name("mneme-handshake")
            .enable_all()
            .build()?;
        let thread = std::thread::Builder::new()
            .name("mneme-listen".into())
            .spawn(move || {
                handshakes.block_on(run(listen, &serving, &sender, wanted));
                // First: handshakes under way use sockets and timers of the serving threads.
                handshakes.shutdown_timeout(CLOSE_WAIT);
                serving.into_iter().for_each(ServingThread::end);
            })?;
        Ok(Self {
            addr,
            bound,
            resources,
            thread,
        })
    }

    /// Waits until the node listens.
    ///
    /// # Errors
    /// [`NetError`]: it cannot.
    pub(crate) fn bound(&self) -> Result<Bound, NetError> {
        self.bound.recv().unwrap_or_else(|_| {
            let source = io::Error::other("the listening thread ended");
            Err(NetError::Socket {
                addr: self.addr,
                source,
            })
        })
    }

    /// Lets them serve, until the answer's sender is dropped or sent to.
    pub(crate) fn serve(self, resources: Resources<B>) -> (oneshot::Sender<()>, JoinHandle<()>) {
        let (stop, stopped) = oneshot::channel();
        // A thread that has ended serves nobody; the node's handle then joins it.
        let _ = self.resources.send((resources, stopped));
        (stop, self.thread)
    }
}

/// One serving thread. Its runtime carries a socket from the start, and answers once it is told
/// with what.
struct ServingThread<B> {
    runtime: Handle,
    /// Dropped, it ends the thread.
    work: tokio::sync::mpsc::Sender<(Doors, Resources<B>)>,
    thread: JoinHandle<()>,
}

impl<B: Background> ServingThread<B> {
    fn spawn(number: usize) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (work, mut told) = tokio::sync::mpsc::channel(1);
        let serve = async move {
            while let Some((doors, resources)) = told.recv().await {
                tokio::task::spawn_local(super::serve(doors, resources));
            }
        };
        Ok(Self {
            runtime: runtime.handle().clone(),
            work,
            thread: std::thread::Builder::new()
                .name(format!("mneme-serve-{number}"))
                .spawn(move || LocalSet::new().block_on(&runtime, serve))?,
        })
    }

    fn end(self) {
        drop(self.work);
        // A panic there has been printed already.
        let _ = self.thread.join();
    }
}

async fn run<B: Background>(
    listen: Listen,
    serving: &[ServingThread<B>],
    bound: &mpsc::Sender<Result<Bound, NetError>>,
    wanted: oneshot::Receiver<(Resources<B>, oneshot::Receiver<()>)>,
) {
    let room = Room::new(serving.len());
    let runtimes: Vec<Handle> = serving.iter().map(|s| s.runtime.clone()).collect();
    let links = Some(room.links.clone());
    let made = Endpoint::bind_threads(listen.addr, listen.identity, listen.links, &runtimes, links);
    let endpoint = match made {
        Ok(endpoint) => endpoint,
        Err(error) => {
            // The receiver is gone only if the node's start was given up.
            let _ = bound.send(Err(error));
            return;
        }
    };
    endpoint.guard().revoke(&listen.revoked.list);
    let socket = local_listener(listen.local);
    let _ = bound.send(Ok(Bound {
        endpoint: endpoint.clone(),
        socket: socket.as_ref().map(|socket| socket.name().to_owned()),
    }));
    let Ok((resources, stop)) = wanted.await else {
        return;
    };
    let mut queues = Vec::new();
    for (thread, serving) in serving.iter().enumerate() {
        let (queue, arrivals) = tokio::sync::mpsc::channel(LOCAL_ARRIVALS_MAX);
        queues.push(queue);
        let doors = Doors {
            thread,
            endpoint: endpoint.clone(),
            arrivals,
            room: room.clone(),
            busy_poll: listen.busy_poll,
        };
        // The thread runs for as long as this sender is there.
        let _ = serving.work.send((doors, resources.clone())).await;
    }
    tokio::select! {
        // Sent to or dropped: both mean stop.
        _ = stop => {}
        () = resources.background.stopped() => {}
        () = local::deal(socket, &queues) => {}
    }
    endpoint
        .close("the node stops", Instant::now() + CLOSE_WAIT)
        .await;
}

/// The socket for clients on this host. A node without one serves all the same.
fn local_listener(wanted: bool) -> Option<LocalListener> {
    let listener = wanted.then(LocalListener::bind)?;
    listener
        .inspect_err(|error| tracing::warn!(%error, "no local socket: clients here use quic"))
        .ok()
}

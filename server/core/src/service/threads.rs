//! The threads that answer clients.
//!
//! * *Serving threads* drive links, and TCP and local connections. Each has its own single-threaded
//!   runtime, which is faster than moving tasks between threads.
//! * *Handshake threads* verify certificates and maintain idle links.
//! * The *listening thread* starts and stops the others, and accepts TCP and local connections.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use mneme_host::blocking::Thread;
use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_net::tcp::{TcpListener, TcpMode};
use mneme_net::{Endpoint, FairSemaphore, Identity, LinkOptions, LocalListener, NetError};
use mneme_proto::revocation::Revocations;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::{ConnectionLimits, Listeners, Resources, local};
use crate::limits::{
    CLOSE_WAIT, FREE_PORT_TRIES, LOCAL_ARRIVALS_MAX, SERVING_THREADS_PER_HANDSHAKE_THREAD,
};

/// The configuration of a node's listeners and serving threads.
pub struct Listen {
    /// The address to listen on.
    pub addr: SocketAddr,
    /// The node's certificate.
    pub identity: Identity,
    /// The options of its links.
    pub links: LinkOptions,
    /// What to allow over TCP, at the port number of `addr`.
    pub tcp: TcpMode,
    /// Whether to offer a Unix socket to clients on this host.
    pub local: bool,
    /// The directory for that socket, if it is not to be abstract.
    pub socket_dir: Option<PathBuf>,
    /// Serving threads, at least one.
    pub threads: usize,
    /// How long each thread polls for the next request before it sleeps.
    pub busy_poll: Duration,
    /// Whether active tenants share each thread, and the log, by their weights.
    pub fair_service: bool,
    /// The revoked certificates, which must be refused from the first link on.
    pub revoked: Revocations,
}

/// A node's bound endpoint and local socket.
#[derive(Clone)]
pub struct Bound {
    /// The endpoint that all threads share.
    pub endpoint: Endpoint,
    /// The name of the local socket, if the node has one.
    pub socket: Option<String>,
    /// The TCP mode in effect. It is `Off` if the TCP port could not be bound.
    pub tcp: TcpMode,
}

/// The started threads, before they are told to serve.
pub struct Threads {
    addr: SocketAddr,
    bound: mpsc::Receiver<Result<Bound, NetError>>,
    resources: oneshot::Sender<(Resources, oneshot::Receiver<()>)>,
    thread: Thread,
}

impl Threads {
    /// Starts the threads.
    ///
    /// # Errors
    /// The operating system's error if a thread or runtime cannot be created.
    pub fn spawn(listen: Listen) -> io::Result<Self> {
        let addr = listen.addr;
        let (sender, bound) = mpsc::channel();
        let (resources, wanted) = oneshot::channel();
        let serving = (0..listen.threads).map(ServingThread::spawn);
        let serving = serving.collect::<io::Result<Vec<_>>>()?;
        let workers = serving.len().div_ceil(SERVING_THREADS_PER_HANDSHAKE_THREAD);
        let handshakes = Builder::new_multi_thread()
            .worker_threads(workers)
            .thread_name("mneme-handshake")
            .enable_all()
            .build()?;
        let thread = Thread::spawn("mneme-listen", move || {
            handshakes.block_on(run(listen, &serving, &sender, wanted));
            // Stop handshakes first: they use sockets and timers of the serving threads.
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
    /// [`NetError`] if the endpoint cannot be bound or the listening thread has ended.
    pub fn bound(&self) -> Result<Bound, NetError> {
        self.bound.recv().map_err(|_| NetError::Socket {
            addr: self.addr,
            source: io::Error::other("the listening thread ended"),
        })?
    }

    /// Starts serving. The threads stop when the returned sender is used or dropped.
    pub fn serve(self, resources: Resources) -> (oneshot::Sender<()>, Thread) {
        let (stop, stopped) = oneshot::channel();
        // This fails only if the thread has ended, and the node's handle then joins it.
        let _ = self.resources.send((resources, stopped));
        (stop, self.thread)
    }
}

/// One serving thread. Its runtime drives a socket from the start, but answers requests only after
/// it has received its `Resources`.
struct ServingThread {
    runtime: Handle,
    /// Sends the thread its work. Dropping this sender ends the thread.
    work: tokio::sync::mpsc::Sender<(Listeners, Resources)>,
    thread: Thread,
}

impl ServingThread {
    fn spawn(number: usize) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (work, mut told) = tokio::sync::mpsc::channel(1);
        let serve = async move {
            while let Some((listeners, resources)) = told.recv().await {
                tokio::task::spawn_local(super::serve(listeners, resources));
            }
        };
        Ok(Self {
            runtime: runtime.handle().clone(),
            work,
            thread: Thread::spawn(&format!("mneme-serve-{number}"), move || {
                LocalSet::new().block_on(&runtime, serve)
            })?,
        })
    }

    fn end(self) {
        drop(self.work);
        self.thread.join();
    }
}

async fn run(
    listen: Listen,
    serving: &[ServingThread],
    bound: &mpsc::Sender<Result<Bound, NetError>>,
    wanted: oneshot::Receiver<(Resources, oneshot::Receiver<()>)>,
) {
    let limits = ConnectionLimits::new(serving.len());
    let runtimes: Vec<Handle> = serving.iter().map(|s| s.runtime.clone()).collect();
    let (endpoint, tcp) = match bind(&listen, &runtimes, &limits.links) {
        Ok(ports) => ports,
        Err(error) => {
            // The receiver is gone only if the node's start was given up.
            let _ = bound.send(Err(error));
            return;
        }
    };
    endpoint.guard().revoke(&listen.revoked.list);
    let socket = local_listener(listen.local, listen.socket_dir.as_deref());
    let _ = bound.send(Ok(Bound {
        endpoint: endpoint.clone(),
        socket: socket.as_ref().map(|socket| socket.name().to_owned()),
        tcp: tcp.as_ref().map_or(TcpMode::Off, |_| listen.tcp),
    }));
    let tcp_tickets = tcp.as_ref().and_then(TcpListener::tickets);
    let tcp_queues = serving
        .iter()
        .map(|_| tokio::sync::mpsc::channel(LOCAL_ARRIVALS_MAX));
    let (tcp_queues, tcp_arrivals): (Vec<_>, Vec<_>) = tcp_queues.unzip();
    if let Some(tcp) = tcp {
        // Handshakes begin at once, as on QUIC. The task ends with this runtime.
        tokio::spawn(boxed(tcp.run(endpoint.clone(), tcp_queues.clone())));
    }
    let Ok((resources, stop)) = wanted.await else {
        return;
    };
    let mut queues = Vec::new();
    for (thread, (serving, tcp_arrivals)) in serving.iter().zip(tcp_arrivals).enumerate() {
        let (queue, arrivals) = tokio::sync::mpsc::channel(LOCAL_ARRIVALS_MAX);
        queues.push(queue);
        let listeners = Listeners {
            thread,
            endpoint: endpoint.clone(),
            arrivals,
            tcp_arrivals,
            tcp_tickets: tcp_tickets.clone(),
            limits: limits.clone(),
            busy_poll: listen.busy_poll,
            fair_service: listen.fair_service,
        };
        // The thread runs until `serving.work` is dropped.
        let _ = serving.work.send((listeners, resources.clone())).await;
    }
    tokio::select! {
        // Stop on a message, and also if the sender is dropped.
        _ = stop => {}
        () = resources.background.stopped() => {}
        () = local::distribute(socket, &queues) => {}
    }
    endpoint
        .close("the node stops", clock::now() + CLOSE_WAIT)
        .await;
}

/// Binds the UDP port and the TCP port of the same number. If only the TCP port is taken, the node
/// serves without TCP. With port 0, it first retries with other free ports.
fn bind(
    listen: &Listen,
    runtimes: &[Handle],
    links: &FairSemaphore,
) -> Result<(Endpoint, Option<TcpListener>), NetError> {
    let mut tries = match listen.addr.port() {
        0 => FREE_PORT_TRIES,
        _ => 1,
    };
    loop {
        let identity = listen.identity.clone();
        let options = listen.links.clone();
        let links = Some(links.clone());
        let endpoint = Endpoint::bind_threads(listen.addr, identity, options, runtimes, links)?;
        if listen.tcp == TcpMode::Off {
            return Ok((endpoint, None));
        }
        let addr = endpoint.local_addr();
        tries -= 1;
        match TcpListener::bind(addr, listen.tcp == TcpMode::Clear) {
            Ok(tcp) => return Ok((endpoint, Some(tcp))),
            Err(_) if tries > 0 => {}
            Err(error) => {
                tracing::warn!(
                    "cannot use TCP at {addr}: {error}; clients use quic, which is slower: free \
                     the port and restart, or give --tcp off"
                );
                return Ok((endpoint, None));
            }
        }
    }
}

/// Binds the socket for clients on this host. If that fails, the node serves without it.
fn local_listener(wanted: bool, directory: Option<&Path>) -> Option<LocalListener> {
    let bind = || directory.map_or_else(LocalListener::bind, LocalListener::bind_in);
    let warn = |error: &io::Error| {
        let directory = directory.map(|path| tracing::field::display(path.display()));
        tracing::warn!(%error, directory, "no local socket: clients here use quic");
    };
    wanted.then(bind)?.inspect_err(warn).ok()
}

/// Binds a node's endpoint on the current runtime, and returns it with the function that serves it
/// there. A simulated process has one thread, and no local socket.
#[cfg(mneme_simulation)]
pub fn on_this_thread(
    listen: &Listen,
) -> Result<(Bound, impl AsyncFnOnce(Resources) + use<>), NetError> {
    let limits = ConnectionLimits::new(1);
    let (endpoint, listener) = bind(listen, &[Handle::current()], &limits.links)?;
    endpoint.guard().revoke(&listen.revoked.list);
    let (local, arrivals) = tokio::sync::mpsc::channel(1);
    let (tcp, tcp_arrivals) = tokio::sync::mpsc::channel(1);
    let listeners = Listeners {
        thread: 0,
        endpoint: endpoint.clone(),
        arrivals,
        tcp_arrivals,
        tcp_tickets: listener.as_ref().and_then(TcpListener::tickets),
        limits,
        busy_poll: listen.busy_poll,
        fair_service: listen.fair_service,
    };
    if let Some(listener) = listener {
        tokio::spawn(boxed(listener.run(endpoint.clone(), vec![tcp.clone()])));
    }
    let serve = async move |resources| {
        let _open = (local, tcp);
        super::serve(listeners, resources).await;
    };
    let bound = Bound {
        endpoint,
        socket: None,
        tcp: listen.tcp,
    };
    Ok((bound, serve))
}

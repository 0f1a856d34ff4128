//! Accepts connections and spreads them over threads.
//!
//! Each thread has a runtime and a client of its own, so a read from mapped memory is answered
//! without waking another thread or sharing a cache line with one.

use std::io::Write;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use mneme_client::{Client, ClientSettings};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::connection::serve;
use crate::keys::Keys;
use crate::limits::{ACCEPT_PAUSE, LOGIN_WITHIN};
use crate::options::{GatewayError, GatewayOptions, Password};
use crate::session::Session;
use crate::tables::{Tables, Target};

/// A running gateway. Dropping it ends all connections.
#[derive(Debug)]
pub struct Gateway {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: JoinHandle<()>,
    threads: Vec<thread::JoinHandle<()>>,
}

/// What all threads read.
struct Shared {
    keys: Arc<Keys>,
    settings: ClientSettings,
    password: Option<Password>,
    tls: Option<TlsAcceptor>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared")
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}

/// The way to a thread, and the number of its connections, which also bounds its queue.
type Worker = (UnboundedSender<Accepted>, Arc<AtomicUsize>);

struct Accepted {
    id: u64,
    stream: std::net::TcpStream,
    _counted: Counted,
}

/// Counts a connection until it is dropped.
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Gateway {
    /// Starts a gateway that acts as a client with these `settings`. Each table is opened when a
    /// command first names it. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`GatewayError::Options`], [`GatewayError::Listen`], [`GatewayError::Thread`].
    pub async fn start(
        options: GatewayOptions,
        settings: ClientSettings,
    ) -> Result<Self, GatewayError> {
        options.validate()?;
        let shared = Arc::new(Shared {
            password: options.password()?,
            tls: options.acceptor()?,
            keys: Keys::new(options.mappings, options.padded)?.into(),
            settings,
        });
        let address = options.listen;
        let (listener, address) =
            listen(address).map_err(|cause| GatewayError::Listen { address, cause })?;
        let spawn = |number| spawn_worker(number, Arc::clone(&shared));
        let spawned: std::io::Result<_> = (0..options.threads).map(spawn).collect();
        let (workers, threads) = spawned.map_err(GatewayError::Thread)?;
        let accepting = tokio::spawn(accept(listener, workers, options.connections_max));
        Ok(Self {
            address,
            shared,
            accepting,
            threads,
        })
    }

    /// Checks that the cluster answers, and has the tables that the options name.
    ///
    /// # Errors
    /// [`GatewayError::Client`]; [`GatewayError::Options`] if a padded table has other rows.
    pub async fn check_tables(&self) -> Result<(), GatewayError> {
        let client = Client::connect_with_settings(self.shared.settings.clone()).await?;
        for name in self.shared.keys.tables() {
            Target::open(&client, name, &self.shared.keys).await?;
        }
        client.close().await;
        Ok(())
    }

    /// The address that it listens on.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Ends all connections, and waits until the threads have left the cluster. A write that has
    /// not been answered is applied once or not at all.
    pub async fn shutdown(mut self) {
        self.accepting.abort();
        let threads = std::mem::take(&mut self.threads);
        // A thread that has panicked has said so.
        let _ = spawn_blocking(|| threads.into_iter().for_each(|thread| drop(thread.join()))).await;
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

fn listen(address: SocketAddr) -> std::io::Result<(TcpListener, SocketAddr)> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    // The kernel cuts the backlog to its own limit.
    let listener = socket.listen(u16::MAX.into())?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Gives each connection to the thread that has the fewest.
async fn accept(listener: TcpListener, workers: Vec<Worker>, connections_max: usize) {
    let (count, mut has_warned) = (|worker: &Worker| worker.1.load(Ordering::Relaxed), false);
    for id in 1.. {
        let mut stream = match listener
            .accept()
            .await
            .and_then(|(stream, _)| stream.into_std())
        {
            Ok(stream) => stream,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "connections cannot be accepted");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        has_warned = false;
        let is_full = workers.iter().map(count).sum::<usize>() >= connections_max;
        match workers
            .iter()
            .min_by_key(|worker| count(worker))
            .filter(|_| !is_full)
        {
            Some((sender, connections)) => {
                connections.fetch_add(1, Ordering::Relaxed);
                let _counted = Counted(Arc::clone(connections));
                drop(sender.send(Accepted {
                    id,
                    stream,
                    _counted,
                }));
            }
            None => drop(stream.write(b"-ERR max number of clients reached\r\n")),
        }
    }
}

fn spawn_worker(
    number: usize,
    shared: Arc<Shared>,
) -> std::io::Result<(Worker, thread::JoinHandle<()>)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (sender, receiver) = unbounded_channel();
    let thread = thread::Builder::new()
        .name(format!("mneme-resp-{number}"))
        .spawn(move || {
            let tables = Rc::new(Tables::new(
                Arc::clone(&shared.keys),
                shared.settings.clone(),
            ));
            let connections = LocalSet::new();
            connections.block_on(&runtime, work(receiver, &shared, &tables));
            runtime.block_on(async {
                drop(connections);
                tables.close().await;
            });
        })?;
    Ok(((sender, Arc::default()), thread))
}

async fn work(
    mut receiver: UnboundedReceiver<Accepted>,
    shared: &Arc<Shared>,
    tables: &Rc<Tables>,
) {
    while let Some(accepted) = receiver.recv().await {
        let (shared, tables) = (Arc::clone(shared), Rc::clone(tables));
        spawn_local(async move {
            let Accepted {
                id,
                stream,
                _counted,
            } = accepted;
            let session = Session::new(id, tables, shared.password.as_ref());
            if let Err(error) = connect(stream, shared.tls.as_ref(), session).await {
                tracing::debug!(id, %error, "a connection has failed");
            }
        });
    }
}

async fn connect(
    stream: std::net::TcpStream,
    tls: Option<&TlsAcceptor>,
    session: Session<'_>,
) -> std::io::Result<()> {
    let (stream, login_by) = (TcpStream::from_std(stream)?, Instant::now() + LOGIN_WITHIN);
    stream.set_nodelay(true)?;
    // Otherwise a client whose host has vanished would count against the limit for ever.
    socket2::SockRef::from(&stream).set_keepalive(true)?;
    match tls {
        Some(tls) => {
            let stream = timeout_at(login_by, tls.accept(stream)).await??;
            Box::pin(serve(stream, session, login_by)).await
        }
        None => Box::pin(serve(stream, session, login_by)).await,
    }
}

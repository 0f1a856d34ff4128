//! Accepts connections and spreads them over threads.
//!
//! Each thread has a runtime and a client of its own, so a read from mapped memory is answered
//! without waking another thread or sharing a cache line with one.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mneme_client::{Client, ClientError, ClientSettings, Refusal};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::budget::{Budget, Share};
use crate::connection::{Draining, drained, serve};
use crate::credentials::Credentials;
use crate::failure::is_missing;
use crate::info::{Count, Counters};
use crate::keys::Keys;
use crate::limits::{ACCEPT_PAUSE, DRAIN_MAX, KEEPALIVE_AFTER, LOGIN_WITHIN};
use crate::options::{GatewayError, GatewayOptions};
use crate::session::Session;
use crate::shared::Shared;
use crate::tables::{Tables, Target};

/// A running gateway. Dropping it ends all connections.
#[derive(Debug)]
pub struct Gateway {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: JoinHandle<!>,
    threads: Vec<thread::JoinHandle<()>>,
}

/// The queue by which a serving thread gets its connections. The limit of connections bounds it.
type Worker = UnboundedSender<Accepted>;

struct Accepted {
    id: u64,
    stream: std::net::TcpStream,
}

/// Counts the end of a connection when it is dropped.
struct Counted<'a>(&'a Counters);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.add(Count::Closed, 1);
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
        mut settings: ClientSettings,
    ) -> Result<Self, GatewayError> {
        options.validate()?;
        let credentials = Arc::new(Credentials::load(&options)?);
        let keys = Keys::new(options.mappings, options.padded)?.into();
        let address = options.listen;
        let (listener, address) =
            listen(address).map_err(|cause| GatewayError::Listen { address, cause })?;
        // Name tables as `TENANT/TABLE` in errors: Redis clients do not know the gateway's tenant.
        settings.full_names = true;
        let shared = Arc::new(Shared {
            address,
            started: std::time::Instant::now(),
            connections_max: options.connections_max,
            keys,
            settings,
            credentials,
            budget: Budget::new(options.buffer_bytes_max),
            counters: (0..options.threads).map(|_| Arc::default()).collect(),
            drains: AtomicBool::new(false),
        });
        let spawn = |number| spawn_worker(number, Arc::clone(&shared));
        let spawned: std::io::Result<_> = (0..options.threads).map(spawn).collect();
        let (workers, threads) = spawned.map_err(GatewayError::Thread)?;
        let accepting = spawn_acceptor(listener, workers, Arc::clone(&shared));
        Ok(Self {
            address,
            shared,
            accepting,
            threads,
        })
    }

    /// Opens the tables that the options name. One that does not exist yet, or has no grant for the
    /// gateway yet, is not an error. Returns why each such table cannot be opened.
    ///
    /// # Errors
    /// [`GatewayError::Client`]; [`GatewayError::Options`] if a table's rows cannot be padded.
    pub async fn missing_tables(&self) -> Result<Vec<ClientError>, GatewayError> {
        let client = Client::connect_with_settings(self.shared.settings.clone()).await?;
        let mut missing = Vec::new();
        for name in BTreeSet::from_iter(self.shared.keys.tables()) {
            match Target::open(&client, name, &self.shared.keys).await {
                Err(error) if is_missing(&error) => missing.push(error),
                Err(ClientError::Refused(Refusal::Schema { field, why })) if field == "padded" => {
                    return Err(GatewayError::Options(format!("--padded {name}: {why}")));
                }
                opened => drop(opened?),
            }
        }
        client.close().await;
        Ok(missing)
    }

    /// The address that it listens on.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the port, answers the commands that have arrived, and waits until the threads have
    /// left the cluster. Each connection is closed between two commands, or else after
    /// 15 s. A write that has not been answered then is applied once or not at all.
    pub async fn shutdown(mut self) {
        self.shared.drains.store(true, Ordering::Relaxed);
        self.accepting.abort();
        let threads = std::mem::take(&mut self.threads);
        // The panic hook has already printed a thread's panic.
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

/// Not async, so that the task is compiled in this crate and not in the one that starts a gateway.
fn spawn_acceptor(
    listener: TcpListener,
    workers: Vec<Worker>,
    shared: Arc<Shared>,
) -> tokio::task::JoinHandle<!> {
    let credentials = Arc::clone(&shared.credentials);
    tokio::spawn(async move {
        tokio::select! {
            never = accept(listener, workers, shared) => never,
            never = credentials.follow() => never,
        }
    })
}

/// Gives each connection to the thread that has the fewest.
async fn accept(listener: TcpListener, workers: Vec<Worker>, shared: Arc<Shared>) -> ! {
    let mut id = 0;
    let mut has_warned = false;
    loop {
        let accepted = listener.accept().await;
        let mut stream = match accepted.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => stream,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "connections cannot be accepted");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        id += 1;
        has_warned = false;
        let threads = workers.iter().zip(&shared.counters);
        let least = threads.min_by_key(|(_, counters)| counters.connections());
        let (worker, counters) = least.expect("a gateway has a thread");
        if shared.connections() < shared.connections_max as u64 {
            counters.add(Count::Accepted, 1);
            drop(worker.send(Accepted { id, stream }));
        } else {
            counters.add(Count::Rejected, 1);
            drop(stream.write(b"-ERR max number of clients reached\r\n"));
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
            let tables = Rc::new(Tables::new(&shared, number));
            let connections = LocalSet::new();
            connections.block_on(&runtime, work(receiver, &shared, &tables));
            runtime.block_on(async {
                drop(connections);
                tables.close().await;
            });
        })?;
    Ok((sender, thread))
}

async fn work(
    mut receiver: UnboundedReceiver<Accepted>,
    shared: &Arc<Shared>,
    tables: &Rc<Tables>,
) {
    let draining = watch::Sender::new(None);
    while let Some(Accepted { id, stream }) = receiver.recv().await {
        let shared = Arc::clone(shared);
        let tables = Rc::clone(tables);
        let draining = draining.subscribe();
        spawn_local(async move {
            let _counted = Counted(&tables.counters);
            let share = Share::new(&shared.budget);
            let session = Session::new(id, &shared, &tables, &share);
            if let Err(error) = connect(stream, &shared.credentials, session, draining).await {
                tracing::debug!(id, %error, "a connection has failed");
            }
        });
    }
    if shared.drains.load(Ordering::Relaxed) {
        draining.send_replace(Some(Instant::now()));
        // Each connection holds a receiver, so the channel closes when all have ended.
        if timeout(DRAIN_MAX, draining.closed()).await.is_err() {
            let connections = draining.receiver_count();
            tracing::warn!(
                connections,
                "shutdown timed out and closed busy connections"
            );
        }
    }
}

async fn connect(
    stream: std::net::TcpStream,
    credentials: &Credentials,
    session: Session<'_>,
    mut draining: Draining,
) -> std::io::Result<()> {
    let stream = TcpStream::from_std(stream)?;
    let login_by = Instant::now() + LOGIN_WITHIN;
    stream.set_nodelay(true)?;
    // Otherwise a client whose host has vanished would count against the limit for ever.
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
    let Some(tls) = credentials.acceptor() else {
        return Box::pin(serve(stream, session, login_by, draining)).await;
    };
    let stream = tokio::select! {
        stream = timeout_at(login_by, tls.accept(stream)) => stream??,
        () = drained(&mut draining) => return Ok(()),
    };
    Box::pin(serve(stream, session, login_by, draining)).await
}

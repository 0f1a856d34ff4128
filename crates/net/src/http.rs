//! `/livez`, `/readyz` and `/metrics` over plain HTTP, for probes and scrapers. Nothing here
//! changes anything, and no rows pass through it.
//!
//! The port has no authentication. Therefore a client that does not finish its request is
//! disconnected, and the number of connections is bounded (I-12). A listener on a loopback address
//! answers only requests whose `Host` header names this host, which defeats DNS rebinding.
//!
//! The console has other routes, and uses [`serve`] for its connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mneme_host::clock;
use mneme_host::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::background::boxed;
use crate::limits::{HTTP_ACCEPT_PAUSE, HTTP_CONNECTIONS_MAX, HTTP_HEADER_TIMEOUT};

/// Supplies the content of the HTTP routes.
pub trait Probe: Send + Sync + 'static {
    /// The liveness check, for `/livez`.
    ///
    /// # Errors
    /// A one-line reason why the process must be restarted.
    fn life(&self) -> Result<(), String>;

    /// The readiness check, for `/readyz` and `/healthz`.
    ///
    /// # Errors
    /// A one-line reason why the process is not serving.
    fn health(&self) -> Result<(), String>;

    /// The check for rolling restarts, for `/readyz/copies`: the process is ready, and no replica
    /// set waits for it.
    ///
    /// # Errors
    /// A one-line reason why no other process should be stopped yet.
    fn copies(&self) -> Result<(), String> {
        self.health()
    }

    /// The OpenMetrics text.
    fn metrics(&self) -> String;
}

/// A running HTTP listener. Dropping it stops the listener and closes its connections.
#[derive(Debug)]
pub struct HttpServer {
    addr: SocketAddr,
    _task: JoinSet<!>,
}

impl HttpServer {
    /// Listens on `listen` (port 0 picks a free port). Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The operating system's error if the address cannot be bound.
    pub async fn bind(listen: SocketAddr, probe: Arc<dyn Probe>) -> io::Result<Self> {
        Self::with_timeout(listen, probe, HTTP_HEADER_TIMEOUT).await
    }

    /// Like [`HttpServer::bind`], with a timeout for receiving a request's headers.
    async fn with_timeout(
        listen: SocketAddr,
        probe: Arc<dyn Probe>,
        header_timeout: Duration,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(listen).await?;
        let addr = listener.local_addr()?;
        let mut router = Router::new()
            .route("/livez", check(|probe| probe.life()))
            .route("/readyz", check(|probe| probe.health()))
            .route("/readyz/copies", check(|probe| probe.copies()))
            .route("/healthz", check(|probe| probe.health()))
            .route("/metrics", get(metrics))
            .with_state(probe);
        if addr.ip().is_loopback() {
            router = router.layer(from_fn(for_this_host));
        }
        let plain = |stream| -> Handshake { Box::pin(async { Ok(Box::new(stream) as _) }) };
        let mut task = JoinSet::new();
        task.spawn(boxed(serve(listener, router, header_timeout, plain)));
        Ok(Self { addr, _task: task })
    }

    /// The address that the listener is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }
}

/// A connection with or without TLS. Both are boxed as this trait, so hyper is compiled only once.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection that is ready for HTTP once its TLS handshake, if it has one, has ended.
pub type Handshake = BoxFuture<'static, io::Result<Box<dyn Stream>>>;

/// Whether a connection's request is being handled, and when that last changed. A client that is
/// slow to send a request, or to read an answer, counts as idle.
type Activity = Arc<Mutex<(bool, Instant)>>;

/// Accepts and serves connections until the future is dropped, which closes them. A client has
/// `header_timeout` for its handshake, and for the headers of each request.
///
/// At the limit of connections, the one that has been idle longest is closed to admit a new one.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    header_timeout: Duration,
    handshake: impl Fn(TcpStream) -> Handshake,
) -> ! {
    let mut tasks = JoinSet::new();
    let mut open = Vec::<(AbortHandle, Activity)>::new();
    loop {
        let accepted = listener.accept().await;
        while tasks.try_join_next().is_some() {}
        open.retain(|(task, _)| !task.is_finished());
        // Usually `accept` fails for a lack of file descriptors.
        if (open.len() >= HTTP_CONNECTIONS_MAX || accepted.is_err())
            && let Some(oldest) = (0..open.len()).min_by_key(|at| *lock(&open[*at].1))
        {
            open.swap_remove(oldest).0.abort();
        }
        match accepted {
            Ok((stream, _)) => {
                let activity = Arc::new(Mutex::new((false, clock::now())));
                let served = serve_one(
                    handshake(stream),
                    router.clone(),
                    header_timeout,
                    activity.clone(),
                );
                let task = tasks.spawn(boxed(async move {
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "an HTTP connection ended early");
                    }
                }));
                open.push((task, activity));
                // Yield, so that this connection's request is read before later ones can evict it.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(HTTP_ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_one(
    handshake: Handshake,
    router: Router,
    header_timeout: Duration,
    activity: Activity,
) -> io::Result<()> {
    let stream = tokio::time::timeout(header_timeout, handshake).await??;
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |request: Request<Incoming>| {
        *lock(&activity) = (true, clock::now());
        let activity = activity.clone();
        let answer = router.call(request);
        answer.inspect(move |_| *lock(&activity) = (false, clock::now()))
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .serve_connection(TokioIo::new(stream), service);
    served.await.map_err(io::Error::other)
}

/// A route that answers with the result of `ask`.
fn check(ask: fn(&dyn Probe) -> Result<(), String>) -> MethodRouter<Arc<dyn Probe>> {
    get(move |State(probe): State<Arc<dyn Probe>>| async move {
        match ask(&*probe) {
            Ok(()) => (StatusCode::OK, "ok\n".to_string()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
        }
    })
}

async fn metrics(State(probe): State<Arc<dyn Probe>>) -> impl IntoResponse {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], probe.metrics())
}

/// Refuses requests whose `Host` header names another host. A missing header is allowed: HTTP/1.0
/// clients may omit it, but browsers always send it.
async fn for_this_host(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST);
    let host = host.map(|host| host.to_str().unwrap_or_default());
    if host.is_none_or(names_this_host) {
        return next.run(request).await;
    }
    let why = "this listener is on a loopback address: ask for localhost or 127.0.0.1\n";
    (StatusCode::MISDIRECTED_REQUEST, why).into_response()
}

/// Whether a `Host` header names this host by a loopback address or as `localhost`.
fn names_this_host(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default();
    let ip = name.parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    struct Fine;

    impl Probe for Fine {
        fn life(&self) -> Result<(), String> {
            Ok(())
        }

        fn health(&self) -> Result<(), String> {
            Ok(())
        }

        fn metrics(&self) -> String {
            "# EOF\n".into()
        }
    }

    async fn answer_to(addr: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(addr).await.expect("it listens");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer).await;
        read.expect("the server closes the connection");
        answer
    }

    /// I-13: a web page cannot read a loopback listener through DNS rebinding.
    #[tokio::test]
    async fn a_loopback_listener_answers_for_this_host_only() {
        let listen = "127.0.0.1:0".parse().expect("an address");
        let server = HttpServer::bind(listen, Arc::new(Fine)).await;
        let server = server.expect("a free port");
        for (host, status) in [
            ("Host: localhost:7400\r\n", 200),
            ("Host: 127.0.0.1\r\n", 200),
            ("Host: [::1]:80\r\n", 200),
            ("Host: rebound.example:80\r\n", 421),
            ("Host: 127.0.0.1.example\r\n", 421),
        ] {
            let request = format!("GET /metrics HTTP/1.1\r\n{host}Connection: close\r\n\r\n");
            let answer = answer_to(server.local_addr(), &request).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{host}: {answer}"
            );
            assert_eq!(answer.contains("# EOF"), status == 200, "{host}");
        }
    }

    /// I-12: a request that never ends is given up, and its connection closed.
    #[tokio::test]
    async fn a_half_sent_request_is_cut_off() {
        let listen = "127.0.0.1:0".parse().expect("an address");
        let soon = Duration::from_millis(50);
        let server = HttpServer::with_timeout(listen, Arc::new(Fine), soon).await;
        let addr = server.as_ref().expect("a free port").local_addr();
        let answer = answer_to(addr, "GET /healthz HTTP/1.1\r\nHost: local").await;
        assert!(!answer.contains("200 OK"), "{answer}");
    }
}

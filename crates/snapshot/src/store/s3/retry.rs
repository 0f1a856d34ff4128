//! Retries HTTP requests after transient failures.
//!
//! `object_store` retries only requests that it knows to be idempotent. mneme retries all: a
//! conditional write that finds its own bytes has succeeded, and so has an upload whose object
//! exists. One risk is accepted, not prevented: if a deletion's answer is lost and a new snapshot
//! takes the same name before the retry, the retry deletes the new snapshot's manifest.

use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use tokio::sync::Mutex;

use crate::limits::{
    S3_FIRST_RETRIED_FOR, S3_PART_BYTES, S3_PARTS_AT_ONCE, S3_PAUSES, S3_RETRIED_FOR,
    S3_TURN_BYTES_MIN, S3_WARNED_AFTER,
};

/// Makes HTTP clients that repeat their requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retries {
    pub(super) attempts_max: Option<NonZeroU32>,
    pub(super) allows_http: bool,
    /// Whether the server is known to exist.
    pub(super) is_server_known: bool,
}

#[derive(Debug)]
struct Retrying {
    client: HttpClient,
    attempts_max: u32,
    /// Until the server has answered, a failure more likely means a wrong address than an outage.
    is_server_known: AtomicBool,
    has_warned: AtomicBool,
    /// While this is set, a part holds the lock for its upload, and so has the link for itself.
    slow_link: Mutex<Option<SlowLink>>,
}

/// What is known of a link on which the upload of a part has timed out.
#[derive(Debug)]
struct SlowLink {
    /// How long that attempt took.
    timeout: Duration,
    /// When it ended, or when a part has last arrived since.
    progressed: Instant,
}

/// The answer to one attempt, and a reason to repeat the request.
type Attempt = (Result<HttpResponse, HttpError>, Option<String>);

impl Retries {
    fn over(self, client: HttpClient) -> Retrying {
        Retrying {
            client,
            attempts_max: self.attempts_max.map_or(u32::MAX, NonZeroU32::get),
            is_server_known: self.is_server_known.into(),
            has_warned: false.into(),
            slow_link: Mutex::default(),
        }
    }
}

impl HttpConnector for Retries {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut options = options.clone();
        if self.allows_http {
            options = options.with_allow_http(true);
        }
        // The read timeout bounds a request until its answer begins, and then each pause in the
        // answer. A download thus goes on for as long as bytes arrive.
        let keys = [ClientConfigKey::ReadTimeout, ClientConfigKey::Timeout];
        if let Some(timeout) = keys.iter().find_map(|key| options.get_config_value(key)) {
            options = options.with_config(ClientConfigKey::ReadTimeout, timeout);
        }
        let options = options.with_timeout_disabled();
        let client = ReqwestConnector::default().connect(&options)?;
        Ok(HttpClient::new(self.over(client)))
    }
}

/// Whether an answer means that the same request may succeed later.
fn is_transient(status: u16, is_post: bool, body: &[u8]) -> bool {
    let has = |code: &str| String::from_utf8_lossy(body).contains(&format!("<Code>{code}<"));
    match status {
        // The end of an upload may fail after its status was sent.
        200 => is_post && (has("InternalError") || has("SlowDown")),
        400 => has("RequestTimeout") || has("IncompleteBody"),
        // 409 means that another conditional write was under way. A taken name gets 412.
        408 | 409 | 429 | 500 | 502..=504 => true,
        _ => false,
    }
}

impl Retrying {
    /// Makes an attempt. Parts that share a slow link may all time out, so after a timeout they go
    /// one at a time, until one is so quick that all could share the link again.
    ///
    /// `failing_since` moves up to the last arrival of a part, because waiting for a turn is not a
    /// failure.
    async fn attempt_in_turn(&self, request: &HttpRequest, failing_since: &mut Instant) -> Attempt {
        let bytes = request.body().content_length() as u64;
        if bytes < S3_TURN_BYTES_MIN {
            return self.attempt(request).await;
        }
        let turn = Some(self.slow_link.lock().await).filter(|link| link.is_some());
        let began = Instant::now();
        let attempt = self.attempt(request).await;
        let now = SlowLink {
            timeout: began.elapsed(),
            progressed: Instant::now(),
        };
        let link = match (turn, &attempt) {
            (Some(mut link), (_, None)) => {
                let shared = now.timeout * 2 * S3_PARTS_AT_ONCE as u32;
                link.take_if(|link| bytes >= S3_PART_BYTES && shared < link.timeout);
                link.iter_mut()
                    .for_each(|link| link.progressed = now.progressed);
                link
            }
            (Some(link), _) => link,
            (None, (Err(error), _)) if error.kind() == HttpErrorKind::Timeout => {
                let mut link = self.slow_link.lock().await;
                link.get_or_insert(now);
                link
            }
            (None, _) => return attempt,
        };
        if let Some(link) = &*link {
            *failing_since = link.progressed.max(*failing_since);
        }
        attempt
    }

    /// Sends a request and reads the whole answer.
    async fn attempt(&self, request: &HttpRequest) -> Attempt {
        let answer = async {
            let (head, body) = self.client.execute(request.clone()).await?.into_parts();
            Ok::<_, HttpError>((head, body.bytes().await?))
        };
        match answer.await {
            Ok((head, body)) => {
                let retries = is_transient(head.status.as_u16(), request.method() == "POST", &body);
                let why = retries.then(|| head.status.to_string());
                (Ok(HttpResponse::from_parts(head, body.into())), why)
            }
            Err(error) => {
                let why = match error.kind() {
                    HttpErrorKind::Timeout => format!("{error}; AWS_TIMEOUT allows more time"),
                    _ => error.to_string(),
                };
                (Err(error), Some(why))
            }
        }
    }
}

/// The back-off after `attempts` failures that took `spent` in total. `None` means no more retries.
fn pause_after(attempts: u32, spent: Duration, is_server_known: bool) -> Option<Duration> {
    let limit = if is_server_known {
        S3_RETRIED_FOR
    } else {
        S3_FIRST_RETRIED_FOR
    };
    let [first, longest] = S3_PAUSES;
    let pause = first
        .saturating_mul(2_u32.saturating_pow(attempts - 1))
        .min(longest);
    (spent < limit).then(|| rand::random_range(pause / 2..=pause))
}

#[async_trait]
impl HttpService for Retrying {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut failing_since = Instant::now();
        let mut attempts = 0;
        loop {
            let (answer, failure) = self.attempt_in_turn(&request, &mut failing_since).await;
            attempts += 1;
            let is_server_known =
                self.is_server_known.fetch_or(answer.is_ok(), Relaxed) || answer.is_ok();
            let Some(why) = failure else {
                self.has_warned.store(false, Relaxed);
                return answer;
            };
            let spent = failing_since.elapsed();
            let pause = pause_after(attempts, spent, is_server_known);
            let Some(pause) = pause.filter(|_| attempts < self.attempts_max) else {
                return answer;
            };
            if is_server_known && spent >= S3_WARNED_AFTER && !self.has_warned.swap(true, Relaxed) {
                let host = request.uri().host();
                let time = S3_RETRIED_FOR;
                tracing::warn!(
                    host,
                    why,
                    "requests to S3 are failing: each is retried for {time:?}"
                );
            }
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    const RETRIES: Retries = Retries {
        attempts_max: NonZeroU32::new(3),
        allows_http: false,
        is_server_known: true,
    };

    /// A link on which a request times out if another one begins meanwhile, or was under way.
    #[derive(Debug, Default)]
    struct SharedLink {
        begun: AtomicU32,
        ended: AtomicU32,
    }

    #[async_trait]
    impl HttpService for SharedLink {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            let earlier = self.begun.fetch_add(1, Relaxed);
            let was_idle = self.ended.load(Relaxed) == earlier;
            let sent = tokio::time::timeout(2 * S3_PAUSES[0], std::future::pending::<()>());
            let elapsed = sent.await.expect_err("it never ends");
            self.ended.fetch_add(1, Relaxed);
            if was_idle && self.begun.load(Relaxed) == earlier + 1 {
                Ok(HttpResponse::new(bytes::Bytes::new().into()))
            } else {
                Err(HttpError::new(HttpErrorKind::Timeout, elapsed))
            }
        }
    }

    #[tokio::test]
    async fn parts_that_time_out_together_are_sent_one_at_a_time() {
        let client = RETRIES.over(HttpClient::new(SharedLink::default()));
        // The last part of each file is smaller than the others.
        let part = bytes::Bytes::from(vec![0; S3_PART_BYTES as usize]);
        let parts = (0..8).map(|at| part.slice(at % 2 * (1 << 20)..));
        let parts = parts.map(|part| client.call(HttpRequest::new(part.into())));
        let sent = futures::future::try_join_all(parts).await;
        assert_eq!(sent.expect("all arrive").len(), 8);
    }

    #[tokio::test]
    async fn the_retries_of_a_part_begin_at_its_first_timeout() {
        let client = RETRIES.over(HttpClient::new(SharedLink::default()));
        let part = || HttpRequest::new(vec![0; S3_TURN_BYTES_MIN as usize].into());
        let (first, second) = (part(), part());
        let began = Instant::now();
        let [mut one, mut other] = [began; 2];
        let attempts = tokio::join!(
            client.attempt_in_turn(&first, &mut one),
            client.attempt_in_turn(&second, &mut other)
        );
        assert!(attempts.0.0.is_err() && attempts.1.0.is_err());
        assert!(one >= began + 2 * S3_PAUSES[0] && one == other);
    }

    #[test]
    fn a_request_is_repeated_until_its_time_is_over() {
        for (is_server_known, limit) in [(true, S3_RETRIED_FOR), (false, S3_FIRST_RETRIED_FOR)] {
            let mut attempts = 1;
            let mut spent = Duration::ZERO;
            while let Some(pause) = pause_after(attempts, spent, is_server_known) {
                attempts += 1;
                spent += pause;
            }
            assert!((limit..limit + S3_PAUSES[1]).contains(&spent), "{spent:?}");
        }
    }

    #[test]
    fn only_transient_failures_are_repeated() {
        let retries = |(status, is_post, code): (u16, bool, &str)| {
            is_transient(status, is_post, format!("<Code>{code}</Code>").as_bytes())
        };
        assert!(
            [(200, true, "InternalError"), (400, false, "RequestTimeout")].map(retries)
                == [true; 2]
        );
        assert!(
            [(200, false, "InternalError"), (400, false, "BadDigest")].map(retries) == [false; 2]
        );
        assert!(
            [409, 500, 503]
                .iter()
                .all(|status| retries((*status, false, "")))
        );
        assert!(
            ![403, 404, 412, 501]
                .iter()
                .any(|status| retries((*status, false, "")))
        );
    }
}

//! Authenticates requests, and restricts what a browser may do with the responses.
//!
//! The token is sent in the query or in an `Authorization: Bearer` header. A browser sends neither
//! for scripts and styles, so the page sets a cookie. Browsers send cookies to every port of a
//! host, so that cookie is a separate secret that gives access to those files only.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::assets;

/// The Content Security Policy: the page loads only its own files, connects only to its own server,
/// and cannot turn a string into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";

const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The secrets of one console.
pub(super) struct Secrets {
    token: String,
    /// `NAME=VALUE`.
    cookie: String,
    is_encrypted: bool,
}

pub(super) fn random() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Compares in a time that does not depend on where the texts differ.
fn is_same(shown: &str, secret: &str) -> bool {
    let pairs = shown.bytes().zip(secret.bytes());
    let differences = pairs.fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    shown.len() == secret.len() && differences == 0
}

impl Secrets {
    pub(super) fn new(token: Option<String>, port: u16, is_encrypted: bool) -> Self {
        Self {
            token: token.unwrap_or_else(random),
            cookie: format!("mneme-console-{port}={}", random()),
            is_encrypted,
        }
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    fn admit(&self, request: &Request) -> bool {
        let values = |name| {
            let values = request.headers().get_all(name).into_iter();
            values.filter_map(|value| value.to_str().ok())
        };
        let query = request.uri().query().unwrap_or_default().split('&');
        let in_query = query.filter_map(|pair| pair.strip_prefix("token="));
        let bearers = values(header::AUTHORIZATION).filter_map(|v| v.strip_prefix("Bearer "));
        let mut cookies = values(header::COOKIE).flat_map(|value| value.split(';'));
        in_query.chain(bearers).any(|t| is_same(t, &self.token))
            || assets::is_part_of_page(request.uri().path())
                && cookies.any(|cookie| is_same(cookie.trim(), &self.cookie))
    }

    fn set_cookie(&self) -> HeaderValue {
        let secure = if self.is_encrypted { "; Secure" } else { "" };
        let cookie = format!("{}; HttpOnly; SameSite=Strict{secure}", self.cookie);
        HeaderValue::try_from(cookie).expect("it has only letters, digits and punctuation")
    }
}

/// Refuses requests without the token and requests that are not reads.
pub(super) async fn check(
    State(secrets): State<Arc<Secrets>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = if !secrets.admit(&request) {
        let why = "the token is missing or wrong: open the address that the console has printed, \
                   with its ?token=\n";
        (StatusCode::FORBIDDEN, why).into_response()
    } else if ![Method::GET, Method::HEAD].contains(request.method()) {
        let allowed = [(header::ALLOW, "GET, HEAD")];
        let why = "the console only reads\n";
        (StatusCode::METHOD_NOT_ALLOWED, allowed, why).into_response()
    } else {
        let cookie = (request.uri().path() == "/").then(|| secrets.set_cookie());
        let mut response = next.run(request).await;
        (response.headers_mut()).extend(cookie.map(|cookie| (header::SET_COOKIE, cookie)));
        response
    };
    let headers = HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

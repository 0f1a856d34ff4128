//! Encodes replies, in the version of the protocol that the client has asked for.

use std::fmt::Display;
use std::sync::Arc;

use crate::failure::Failure;
use crate::info::{Count, Counters};
use crate::limits::QUOTED_BYTES_MAX;

/// The replies that have not been sent yet.
#[derive(Debug)]
pub(crate) struct Replies {
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_resp3: bool,
    pub(crate) counters: Arc<Counters>,
}

impl Replies {
    #[inline]
    fn line(&mut self, kind: u8, mut number: u64) {
        let mut line = *b"t18446744073709551615\r\n";
        let mut at = line.len() - 2;
        loop {
            at -= 1;
            line[at] = b'0' + (number % 10) as u8;
            number /= 10;
            if number == 0 {
                break;
            }
        }
        line[at - 1] = kind;
        self.bytes.extend_from_slice(&line[at - 1..]);
    }

    pub(crate) fn status(&mut self, word: &'static str) {
        self.bytes.push(b'+');
        self.bytes.extend_from_slice(word.as_bytes());
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends an error with its code, such as `ERR`. Line breaks in `text` cannot end it early.
    pub(crate) fn error(&mut self, code: &'static str, text: impl Display) {
        self.counters.add(Count::Errors, 1);
        let line = format!("-{code} {text}").replace(char::is_control, " ");
        self.bytes.extend_from_slice(line.as_bytes());
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends an error. A transient one gets the code `TRYAGAIN`, on which go-redis and others
    /// retry.
    pub(crate) fn failure(&mut self, failure: &Failure) {
        self.counters
            .add(Count::TryAgain, failure.is_transient.into());
        let code = if failure.is_transient {
            "TRYAGAIN"
        } else {
            "ERR"
        };
        self.error(code, &failure.line);
    }

    pub(crate) fn integer(&mut self, number: u64) {
        self.line(b':', number);
    }

    /// A string, or nil.
    #[inline]
    pub(crate) fn bulk(&mut self, value: Option<&[u8]>) {
        let Some(value) = value else {
            let nil: &[u8] = if self.is_resp3 { b"_\r\n" } else { b"$-1\r\n" };
            return self.bytes.extend_from_slice(nil);
        };
        self.line(b'$', value.len() as u64);
        self.bytes.extend_from_slice(value);
        self.bytes.extend_from_slice(b"\r\n");
    }

    pub(crate) fn text(&mut self, text: &str) {
        self.bulk(Some(text.as_bytes()));
    }

    /// Begins an array of the next `items` replies.
    pub(crate) fn array(&mut self, items: usize) {
        self.line(b'*', items as u64);
    }

    /// Begins a map of the next `pairs` pairs of replies.
    pub(crate) fn map(&mut self, pairs: usize) {
        if self.is_resp3 {
            self.line(b'%', pairs as u64)
        } else {
            self.array(2 * pairs)
        }
    }
}

/// The start of a client's bytes in quotes, for an error.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(QUOTED_BYTES_MAX)];
    let more = if shown.len() < bytes.len() { "..." } else { "" };
    match str::from_utf8(shown) {
        Ok(text) => format!("'{text}{more}'"),
        Err(_) => format!("'{}{more}'", shown.escape_ascii()),
    }
}

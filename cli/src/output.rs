//! What commands print: human text, or with `--json` one JSON document.

use std::io::{self, BufWriter, ErrorKind, Write};

pub use mneme_admin::text::{bytes, columns, count, fields, of, plain};
use serde::Serialize;

/// How to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Output {
    /// JSON instead of text.
    pub json: bool,
}

impl Output {
    /// Prints a result: `value` as JSON, or what `text` makes of it.
    ///
    /// # Errors
    /// Stdout cannot be written. A closed pipe (`| head`) is not an error.
    pub fn print<T: Serialize>(self, value: &T, text: impl FnOnce() -> String) -> io::Result<()> {
        let mut out = BufWriter::new(io::stdout().lock());
        let written = if self.json {
            serde_json::to_writer(&mut out, value)
                .map_err(io::Error::from)
                .and_then(|()| writeln!(out))
        } else {
            let text = text();
            let lines = text.trim_end().split('\n');
            lines
                .into_iter()
                .try_for_each(|line| writeln!(out, "{}", plain(line)))
        };
        match written.and_then(|()| out.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            other => other,
        }
    }
}

/// Prints a line on stderr. Unlike `eprintln!` it does not panic if stderr is closed or full.
pub fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

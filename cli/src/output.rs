//! What commands use to format text and to print warnings. `Session::print` prints their results.

use std::io::{self, Write};

pub use mneme_admin::text::{bytes, columns, count, fields, joined, listed, of, plain};

/// Prints a line on stderr. Unlike `eprintln!` it does not panic if stderr is closed or full.
pub fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Prints each warning on stderr, with control characters escaped.
pub fn warn(warnings: impl IntoIterator<Item = impl AsRef<str>>) {
    for warning in warnings {
        print_stderr(&format!("warning: {}", plain(warning.as_ref())));
    }
}

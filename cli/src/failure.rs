//! How a command ends without success: one line on stderr and an exit code.

use mneme_proto::refusal::OPEN_AGAIN;

use crate::output::plain;

/// Exit code of a command that failed.
pub const FAILED: u8 = 1;

/// Exit code of wrong usage.
pub const USAGE: u8 = 2;

/// A usage error that can be detected only once the table is known.
#[derive(Debug, thiserror::Error)]
#[error("{0}; see --help")]
pub struct Usage(pub String);

/// Formats an error and its causes as one line, `outer: inner`. A cause whose text is already part
/// of the line is omitted.
#[must_use]
pub fn line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        // A command opens its tables anew each time.
        let text = one_line(&cause.to_string()).replace(OPEN_AGAIN, "");
        if line.is_empty() {
            line = text;
        } else if !line.contains(&text) {
            line = format!("{line}: {text}");
        }
    }
    line
}

/// The line of a parse error of clap, without its usage text.
#[must_use]
pub fn usage_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let (what, _) = text.split_once("\nUsage:").unwrap_or((text, ""));
    let (what, _) = what
        .split_once("\nFor more information")
        .unwrap_or((what, ""));
    // A blank line comes before a tip.
    let mut parts: Vec<String> = what.trim_end().split("\n\n").map(one_line).collect();
    // An unknown long option is a slip, not a name.
    parts.retain(|part| !part.starts_with("tip: to pass '--"));
    let zero = "number would be zero for non-zero type";
    format!("{}; see --help", parts.join("; ")).replace(zero, "it must be at least 1")
}

fn one_line(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    plain(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use clap::{Arg, Command};

    use super::*;

    #[test]
    fn causes_join_in_one_line() {
        let error = std::fs::read("/nonexistent").context("reading\n  it");
        let line = line(&error.expect_err("not there"));
        assert_eq!(line, "reading it: No such file or directory (os error 2)");
        let inner = std::io::Error::other("no room");
        let outer = anyhow::Error::new(inner).context("writing: no room");
        assert_eq!(super::line(&outer), "writing: no room");
    }

    /// Terminal escape sequences that a file or a peer put into an error are printed harmlessly.
    #[test]
    fn escapes_in_errors_are_shown() {
        let error = anyhow::anyhow!("no tensor 'a\x1b]0;title\x07b'");
        assert_eq!(line(&error), "no tensor 'a\\u{1b}]0;title\\u{7}b'");
    }

    #[test]
    fn usage_errors_are_one_line() {
        let command = Command::new("mneme")
            .arg(Arg::new("dim").long("dim").required(true))
            .arg(Arg::new("name"))
            .arg(
                Arg::new("n")
                    .long("nodes")
                    .value_parser(clap::value_parser!(std::num::NonZeroU32)),
            );
        for (words, says) in [
            (
                &["mneme"][..],
                "the following required arguments were not provided: --dim <dim>; see --help",
            ),
            (
                &["mneme", "--nodes", "x", "--dim", "1"],
                "invalid value 'x' for '--nodes <n>': invalid digit found in string; see --help",
            ),
            (
                &["mneme", "--nodes", "0"],
                "invalid value '0' for '--nodes <n>': it must be at least 1; see --help",
            ),
            (
                &["mneme", "--yes"],
                "unexpected argument '--yes' found; see --help",
            ),
            (
                &["mneme", "--dimm", "1"],
                "unexpected argument '--dimm' found",
            ),
        ] {
            let error = command
                .clone()
                .try_get_matches_from(words)
                .expect_err("wrong");
            let line = usage_line(&error);
            assert!(line.starts_with(says), "{line}");
            assert!(
                line.ends_with("; see --help") && !line.contains('\n'),
                "{line}"
            );
        }
    }
}

//! The one binary, `mneme`: see the library beside it.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use mneme_allocator as _;

fn main() -> ExitCode {
    mneme_cli::run(std::env::args_os().collect()).into()
}

//! The one binary, `mneme`: see the library beside it.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// mimalloc replaces the system allocator, which returns packet buffers to the kernel after each
/// response, so that they have to be zeroed again for the next one.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    mneme_cli::run(std::env::args_os().collect()).into()
}

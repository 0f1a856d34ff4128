//! The command line as a library: the binary `mneme` runs it, and so does the Python package.
//!
//! * [`run`]: runs one command line.
//! * [`client_settings`]: how clients find their cluster.
//! * [`limits`]: every bound of the command line.
//!
//! Internal modules: `cli` parses and dispatches; `settings` adds options from the environment and
//! a file; `commands` has one module per command; `cluster` runs a whole cluster in one process for
//! `dev` and `demo`, and `members` runs its catalogue; `serving` has the options of a node;
//! `interrupt` handles signals during an import; `output`, `failure` and `log` format what is
//! printed. Loops over rows are in `mneme_cli_core`, because releases do not optimize this crate.
//!
//! It promises: exit code 0 only for success, 1 for failure, 2 for wrong usage; errors are one
//! line on stderr; stdout holds results only, with `--json` one JSON document; a file that is
//! refused has changed nothing.

#![forbid(unsafe_code)]
// These macros panic when the reader of a pipe has gone. Use `Session::print` or `print_stderr`.
#![deny(clippy::print_stdout, clippy::print_stderr)]
// Comments of arguments are help texts that a terminal shows as they are: `dram:SIZE[,numa=N]`.
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags)]

mod cgroup;
mod cli;
mod cluster;
mod commands;
mod failure;
mod interrupt;
pub mod limits;
mod log;
mod members;
mod output;
mod serving;
mod settings;

pub use cli::run;
pub use settings::default_client_settings as client_settings;

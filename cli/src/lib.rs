//! The command line as a library: the binary `mneme` runs it, and so does the Python package.
//!
//! * [`run`]: runs one command line.
//! * [`client_config`]: how clients find their cluster. [`reports`]: what commands print as JSON.
//! * [`imports`]: imports files into tables, like `mneme import`. [`exports`]: the reverse.
//! * [`files`]: the crate `mneme_files`. [`limits`]: every bound of the command line.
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
pub mod exports;
mod failure;
pub mod imports;
mod interrupt;
pub mod limits;
mod log;
mod members;
mod output;
pub mod reports;
mod serving;
mod settings;

pub use cli::run;
pub use mneme_files as files;
pub use settings::default_client_config as client_config;
pub use settings::default_client_settings as client_settings;

//! Views of a running cluster: a web page ([`Console`]) and a screen in a terminal ([`top`]).
//!
//! ```no_run
//! use mneme_client::ClientSettings;
//! use mneme_console::{Console, ConsoleSettings};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = ClientSettings::from_env()?;
//! let console = Console::start(ConsoleSettings::new(client, "127.0.0.1:0".parse()?))?;
//! println!("{}", console.url());
//! # Ok(())
//! # }
//! ```
//!
//! * `state` turns the cluster's answers into what is shown: problems, lists, events and history.
//!   It does no I/O.
//! * `monitor` asks the cluster once a second, however many users are watching.
//! * `web` serves that as JSON, with the page in `assets`. `top` draws it with ratatui.
//!
//! The command line calls this crate. It promises: it changes nothing in a cluster; it is an
//! ordinary client, so it shows only what its certificate may see (I-13); no request is answered
//! without the token; and text from users is never interpreted by a browser or a terminal.

#![forbid(unsafe_code)]

pub mod limits;
mod monitor;
mod state;
mod top;
mod web;

pub use top::top;
pub use web::{Console, ConsoleError, ConsoleSettings, TlsFiles, keep_token};

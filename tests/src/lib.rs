//! The harness of process tests: it runs the real `mneme` binary, kills it, stops it, feeds it
//! bytes, and reads what it prints. The tests themselves are in `suites/`.
//!
//! * [`process`]: one child process, its output kept for failures, and signals to it.
//! * [`fleet`]: [`Fleet`], a running cluster. [`Trio`] and [`Group`] are presets that start one.
//! * [`dev`]: the preset [`Dev`], which starts a fleet as one `mneme dev`.
//! * [`folder`]: the certificates, configuration and clients of a fleet.
//! * [`hosts`]: hosts that can be partitioned from each other, and disks that fill up.
//! * [`guest`]: emulated machines with RDMA and CXL devices, for the tests in `vm/`.
//! * [`cards`]: simulated RDMA cards, behind a stand-in for libibverbs.
//! * [`command`]: `mneme` commands that end: exit code, stdout (JSON), stderr.
//! * [`rows`]: small test tables on the blocking client.
//! * [`cxl`]: what must hold of a `dax:` pool, over a file and over a device.
//! * [`files`]: safetensors and npy, written and read without the product's own code.
//! * [`raw`]: QUIC connections that misbehave.
//! * [`ports`]: ports that stay a server's while it is down.
//! * [`http`]: one GET.
//! * [`wait`]: conditions with a deadline. No test sleeps to wait.
//!
//! What it must never do: use a fixed port, a directory outside its own, or the user's home.
//! Only the guests' image is kept in the user's cache directory.

#![forbid(unsafe_code)]

mod assertions;
pub mod cards;
pub mod command;
pub mod cxl;
pub mod dev;
pub mod files;
pub mod fleet;
pub mod folder;
pub mod guest;
pub mod hosts;
pub mod http;
pub mod limits;
pub mod ports;
pub mod process;
pub mod raw;
pub mod rows;
mod tls_client;
pub mod wait;

pub use command::{Mneme, Output};
pub use dev::Dev;
pub use fleet::{Fleet, Group, Trio};
pub use folder::{connect, connect_with};
pub use process::{Process, Signal};
pub use wait::wait_until;

/// The doc tests compile the Rust blocks of the last release's manual.
#[cfg(doctest)]
#[doc = include_str!("../released/0.7.0/rust.md")]
struct ReleasedManual;

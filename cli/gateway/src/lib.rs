//! A gateway that serves rows to Redis clients, by RESP2 and RESP3.
//!
//! ```no_run
//! use mneme_client::ClientSettings;
//! use mneme_gateway::{Gateway, GatewayOptions};
//!
//! # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
//! let mut options = GatewayOptions::new("127.0.0.1:6379".parse()?);
//! options.mappings.push("item:=items".parse()?);
//! let gateway = Gateway::start(options, ClientSettings::discover()?).await?;
//! assert!(gateway.missing_tables().await?.is_empty());
//! println!("redis://{}", gateway.address());
//! gateway.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! The command line calls this crate. The gateway is an ordinary client of the cluster and keeps no
//! rows. What it promises:
//!
//! * The commands of a connection on one key take effect in their order. Commands that arrive
//!   together share their pulls and pushes as far as that allows.
//! * A reply is nil only if the table has no such row. Any failure is an error, with the code
//!   `TRYAGAIN` if it is transient.
//! * Memory is taken for bytes that have arrived, never for a length that is claimed, and within
//!   [`limits`] and one budget for all connections (I-12).
//!
//! Without I/O: `request` parses, `reply` encodes, `command` names the commands, and `keys` maps
//! keys to tables. `session` answers the commands of a connection. Those on rows join a `batch`,
//! which makes each `call` to the `tables`; `keyspace` and `info` answer those about all tables.
//! `connection` moves the bytes within the `budget`, and `server` has the threads.

#![forbid(unsafe_code)]

mod batch;
mod budget;
mod call;
mod command;
mod connection;
mod credentials;
mod failure;
mod glob;
mod info;
mod keys;
mod keyspace;
pub mod limits;
mod options;
mod reply;
mod request;
mod server;
mod session;
mod shared;
mod tables;

pub use keys::Mapping;
pub use options::{GatewayError, GatewayOptions};
pub use request::fuzz;
pub use server::Gateway;

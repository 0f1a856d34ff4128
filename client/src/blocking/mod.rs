//! The blocking client, for callers without an async runtime.
//! A call runs on its caller's thread. Pulls in place and over TCP need nothing else. Other calls
//! drive the client's runtime while they wait. When none does, a thread of the client keeps its
//! links and maps alive.
//!
//! Create one [`Client`] for all threads of a process, because every client costs each node a link.
//! If one call moves more rows than a core can decrypt, set [`ClientConfig::io_threads`]. Do
//! not use or drop it within an async runtime.
//!
//! The methods are those of the async types. A call that waits also fails with
//! [`ClientError::Interrupted`] if [`ClientConfig::interrupt`] asks for that. Only
//! [`Client::close`] and the calls that end a [`Loader`] cannot be interrupted. A load cannot be
//! finished after one of its calls was interrupted.

// `#[mneme_macros::blocking]` generates most methods from the async `impl` blocks. This module has
// only those whose signature or behaviour differs.

mod convert;
mod driver;
pub(crate) mod follow;
mod internal;
mod jobs;
mod many;
mod pull;
mod spread;

use std::sync::Arc;

use tokio::runtime::Builder;

use crate::config::{ClientConfig, ConfigError};
use crate::engram::Tokens;
use crate::error::ClientError;
use crate::interrupt::Interrupts;
use crate::settings::ClientSettings;
use crate::table::scan::ScanRows;
use crate::{PullOptions, Status};

#[doc(hidden)]
pub use crate::pull::call::event_loop::{EventLoop, Polled};
#[doc(hidden)] // for `mneme_admin`
pub use crate::snapshots::Node;
pub(crate) use convert::IntoBlocking;
use driver::Driver;

/// A client of one cluster: [`crate::Client`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) inner: crate::Client,
    pub(crate) driver: Arc<Driver>,
}

/// A handle to one table: [`crate::Table`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Table {
    pub(crate) inner: crate::Table,
    pub(crate) driver: Arc<Driver>,
}

/// A pinned or followed bundle: [`crate::Bundle`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Bundle {
    pub(crate) inner: crate::Bundle,
    pub(crate) driver: Arc<Driver>,
}

/// The tables of one version of a bundle: [`crate::BundleVersion`] for blocking callers.
#[derive(Debug, Clone)]
pub struct BundleVersion {
    pub(crate) inner: crate::BundleVersion,
    pub(crate) driver: Arc<Driver>,
}

/// A table version being loaded: [`crate::Loader`] for blocking callers.
#[derive(Debug)]
pub struct Loader {
    pub(crate) inner: crate::Loader,
    pub(crate) driver: Arc<Driver>,
}

/// A scan in progress: [`crate::Scan`] for blocking callers. As an [`Iterator`] it returns the
/// largest batches that nodes send, and ends after its first error.
#[derive(Debug)]
pub struct Scan {
    pub(crate) inner: crate::Scan,
    pub(crate) failed: bool,
    pub(crate) driver: Arc<Driver>,
}

/// A handle to a cache of named values: [`crate::Cache`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Cache {
    pub(crate) inner: crate::Cache,
    table: Table,
    pub(crate) driver: Arc<Driver>,
}

/// Looks up rows by the tokens of a text: [`crate::Engram`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Engram {
    pub(crate) inner: crate::Engram,
    table: Table,
    pub(crate) driver: Arc<Driver>,
}

/// A prefetch in progress: [`crate::Ticket`] for blocking callers.
#[derive(Debug)]
pub struct Ticket {
    pub(crate) inner: crate::Ticket,
    pub(crate) driver: Arc<Driver>,
}

impl Client {
    /// Creates the client's runtime, loads the identity and connects to the catalogue.
    ///
    /// # Errors
    /// As [`crate::Client::connect`]; [`ClientError::Config`] if the runtime cannot be created.
    pub fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        Self::connect_with_settings(config.into())
    }

    /// Like [`Client::connect`], but takes `ClientSettings`, which has further options.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn connect_with_settings(settings: ClientSettings) -> Result<Self, ClientError> {
        let interrupts = Interrupts::of(&settings.config);
        Self::start(interrupts, crate::Client::connect_with_settings(settings))
    }

    /// A client for bindings that must not wait. Its first calls wait for the catalogue instead.
    #[doc(hidden)]
    pub fn unconnected(settings: ClientSettings) -> Result<Self, ClientError> {
        let interrupts = Interrupts::of(&settings.config);
        Self::start(interrupts, async { crate::Client::unconnected(settings) })
    }

    fn start(
        interrupts: Interrupts,
        connecting: impl Future<Output = Result<crate::Client, ClientError>>,
    ) -> Result<Self, ClientError> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| ConfigError::value("runtime", e))?;
        let inner = interrupts.block_on(&runtime, &|| (), connecting)?;
        let driver = Arc::new(Driver::new(runtime, inner.cluster()));
        Ok(Self { inner, driver })
    }
}

impl Scan {
    /// Goes back to the first row of the current shard, so that the scan and its iterator can go on
    /// after [`crate::Refusal::Conflict`]. That shard's rows are returned again.
    pub const fn restart_shard(&mut self) {
        self.inner.restart_shard();
        self.failed = false;
    }
}

impl Iterator for Scan {
    type Item = Result<ScanRows, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = self.next(u32::MAX);
        self.failed = next.is_err();
        next.transpose()
    }
}

impl Cache {
    /// The dense table that stores the cache's values, in fixed-size pieces.
    #[must_use]
    pub const fn table(&self) -> &Table {
        &self.table
    }
}

impl Engram {
    /// The table whose rows are looked up.
    #[must_use]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    pub(crate) fn pull_ids(
        &self,
        ids: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        self.table.pull_into(ids, out, statuses, options)
    }

    /// Starts fetching the rows of these tokens and returns at once. The client's background thread
    /// receives them while this thread computes. Dropping the ticket cancels the fetch.
    ///
    /// # Errors
    /// As [`Engram::row_ids`]. Errors of the fetch itself are returned by the ticket.
    pub fn prefetch(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
    ) -> Result<Ticket, ClientError> {
        let mut inner = {
            let _within = self.driver.runtime.enter();
            self.inner.prefetch(texts, layer)?
        };
        if let Some(ended) = inner.take_ended() {
            self.driver.drive_until_closed(ended);
        }
        let driver = self.driver.clone();
        Ok(Ticket { inner, driver })
    }
}

//! What all threads of a gateway share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use mneme_client::ClientSettings;

use crate::budget::Budget;
use crate::credentials::Credentials;
use crate::info::Counters;
use crate::keys::Keys;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) address: SocketAddr,
    pub(crate) started: Instant,
    pub(crate) connections_max: usize,
    pub(crate) keys: Arc<Keys>,
    pub(crate) settings: ClientSettings,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) budget: Budget,
    /// The counters of each thread.
    pub(crate) counters: Vec<Arc<Counters>>,
    /// Set for a graceful shutdown: the threads answer pending commands before they exit.
    pub(crate) drains: AtomicBool,
}

impl Shared {
    pub(crate) fn connections(&self) -> u64 {
        self.counters.iter().map(|own| own.connections()).sum()
    }
}

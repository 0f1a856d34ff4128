//! Clients.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_char, c_int};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use ::mneme_client::{ClientError, ClientSettings, PathChoice, Refusal, blocking};

use crate::background::{Callbacks, InFlight, RUNS_CALLBACKS, no_thread};
use crate::error::{Error, MNEME_ERROR_NO_TABLE, Result};
use crate::foreign;
use crate::handle::{self, Handle};
use crate::push_queue::PushQueue;

/// The connection to a cluster. Use one for all threads of a process.
pub type mneme_client = Handle<Arc<Connection>>;

/// The `path` of the configuration.
pub const MNEME_PATH_DEFAULT: u32 = 0;
/// The cheapest path to each node.
pub const MNEME_PATH_AUTO: u32 = 1;
/// Only nodes on this host, whose rows are read in place.
pub const MNEME_PATH_LOCAL: u32 = 2;
/// TCP, whatever it costs.
pub const MNEME_PATH_TCP: u32 = 3;
/// QUIC, whatever it costs.
pub const MNEME_PATH_QUIC: u32 = 4;
/// RDMA, whatever it costs.
pub const MNEME_PATH_RDMA: u32 = 5;

/// Without a file or a text, the configuration is that of `MNEME_CONFIG`, or of `mneme dev`.
#[repr(C)]
#[derive(Default)]
pub struct mneme_connect_options {
    size: u32,
    /// One of `MNEME_PATH_*`.
    path: u32,
    /// The name of a client.toml.
    config_file: *const c_char,
    /// The text of one, in place of a file.
    config_text: *const c_char,
}

/// Connects to a cluster.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_connect(
    options: *const mneme_connect_options,
    client: *mut *mut mneme_client,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("client", client, || {
            let options = foreign::options("options", options)?;
            let file = foreign::optional_text("config_file", options.config_file)?;
            let text = foreign::optional_text("config_text", options.config_text)?;
            Connection::open(settings(file, text, options.path)?)
        })
    }
}

/// Closes the handle. The connection ends with the last handle that was opened through it, whose
/// close waits for background calls. Call `mneme_flush` first to learn of failed pushes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_client_close(client: *mut mneme_client) {
    // SAFETY: the conventions.
    unsafe { handle::close(client) }
}

fn settings(file: Option<&str>, text: Option<&str>, path: u32) -> Result<ClientSettings> {
    let read = match (file, text) {
        (None, None) => ClientSettings::discover(),
        (Some(file), None) => ClientSettings::load(Path::new(file)),
        (None, Some(text)) => ClientSettings::from_toml(text),
        _ => {
            return Err(Error::invalid(
                "give `config_file` or `config_text`, not both",
            ));
        }
    };
    let mut settings = read.map_err(ClientError::from)?;
    settings.config.path = match path {
        MNEME_PATH_DEFAULT => settings.config.path,
        MNEME_PATH_AUTO => PathChoice::Auto,
        MNEME_PATH_LOCAL => PathChoice::Local,
        MNEME_PATH_TCP => PathChoice::Tcp,
        MNEME_PATH_QUIC => PathChoice::Quic,
        MNEME_PATH_RDMA => PathChoice::Rdma,
        other => return Err(Error::unknown("path", other, "MNEME_PATH_")),
    };
    // The certificate may be read again later, and a daemon changes its directory.
    if let Ok(identity) = std::path::absolute(&settings.config.identity) {
        settings.config.identity = identity;
    }
    settings.full_names = true;
    Ok(settings)
}

/// What all handles of one client share.
pub struct Connection {
    pub client: blocking::Client,
    pub pushes: PushQueue,
    /// The background pulls.
    pub jobs: Arc<InFlight>,
    callbacks: OnceLock<Callbacks>,
}

impl Connection {
    fn open(settings: ClientSettings) -> Result<Arc<Self>> {
        handle::watch_forks()?;
        ::mneme_client::log_queue::install();
        Ok(Arc::new(Self {
            client: blocking::Client::connect_with_settings(settings)?,
            pushes: PushQueue::default(),
            jobs: Arc::default(),
            callbacks: OnceLock::new(),
        }))
    }

    /// Gives up a handle's reference. Returns what is left to drop: `last`, and then the
    /// connection.
    pub fn release<T>(last: Option<T>, own: Arc<Self>) -> Option<(Option<T>, Arc<Self>)> {
        let own = match last {
            Some(_) => own,
            None => Arc::new(Arc::into_inner(own)?),
        };
        Some((last, own))
    }

    /// Starts the thread for callbacks at the first call.
    pub fn callbacks(&self) -> Result<&Callbacks> {
        if let Some(callbacks) = self.callbacks.get() {
            return Ok(callbacks);
        }
        let started = Callbacks::start().map_err(no_thread)?;
        Ok(self.callbacks.get_or_init(|| started))
    }

    /// Converts an error of opening a table or cache (`kind`). "Not found" also names the tenant.
    pub fn lookup_error(&self, kind: &str, error: ClientError) -> Error {
        let Some(Refusal::UnknownTable { table }) = error.refusal() else {
            return error.into();
        };
        let own = (&*self.client.config().tenant, &**table);
        let (tenant, name) = table.split_once('/').unwrap_or(own);
        let message = format!("no {kind} '{name}' in tenant '{tenant}': see `mneme {kind} list`");
        Error::new(MNEME_ERROR_NO_TABLE, message)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        while self.pushes.flush().is_some() {}
        self.jobs.wait_for_earlier();
        let callback_thread = self.callbacks.take().map(|callbacks| callbacks.thread);
        self.client.clone().close();
        if let Some(thread) = callback_thread.filter(|_| !RUNS_CALLBACKS.get()) {
            let _ = thread.join();
        }
    }
}

//! The tables that one thread has open, and what keys and values each of them takes. In a *padded*
//! table, a row holds a value's length, the value, and padding.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use mneme_client::{
    Client, ClientError, ClientSettings, KeyType, Refusal, Table, TableId, TableKind, TableOptions,
    TableSpec, TableState, string_key,
};
use mneme_proto::limits::ID_BYTES_MAX;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::failure::Failure;
use crate::info::Counters;
use crate::keys::{Keys, integer};
use crate::limits::{INFO_KEYS_KEPT, INFO_KEYS_WITHIN, REOPEN_EVERY};
use crate::reply::quoted;
use crate::shared::Shared;

/// The bytes of a padded row's length.
const LENGTH_BYTES: usize = size_of::<u32>();

/// An open table.
#[derive(Debug)]
pub(crate) struct Target {
    /// The name by which it was opened.
    pub(crate) name: String,
    /// `TENANT/TABLE`, for errors.
    pub(crate) full_name: String,
    pub(crate) table: Table,
    pub(crate) row_bytes: usize,
    pub(crate) is_cache: bool,
    pub(crate) has_signed_keys: bool,
    spec: Arc<TableSpec>,
    is_padded: bool,
    /// Whether the table's own options, as opposed to the gateway's, mark it as padded.
    is_recorded: bool,
    opened: Instant,
}

impl Target {
    /// Opens a table. If the gateway's options list it as padded, it marks the table as padded too.
    pub(crate) async fn open(
        client: &Client,
        name: &str,
        keys: &Keys,
    ) -> Result<Self, ClientError> {
        let table = client.table(name).await.map_err(|error| match error {
            ClientError::Refused(Refusal::UnknownTable { table }) if !table.contains('/') => {
                let table = format!("{}/{table}", client.config().tenant);
                Refusal::UnknownTable { table }.into()
            }
            other => other,
        })?;
        let spec = table.spec();
        let options = table.map().options;
        let full_name = spec.full_name();
        let is_named = keys.is_padded(name) || keys.is_padded(&full_name);
        if is_named && !options.padded {
            TableOptions::check_paddable(&spec).map_err(Refusal::from)?;
            let padded = [(TableOptions::PADDED.into(), true.to_string())];
            if keys.should_record(table.id())
                && let Err(error) = client.set_table(name, &padded).await
            {
                tracing::warn!(
                    "every gateway needs --padded {name} until `mneme table set {full_name} \
                     --padded` has succeeded: {error}"
                );
            }
        }
        Ok(Self {
            name: name.to_owned(),
            full_name,
            table,
            row_bytes: spec.row_bytes() as usize,
            is_cache: options.cache_layout.is_some(),
            has_signed_keys: options.signed_keys,
            spec,
            is_padded: is_named || options.padded,
            is_recorded: options.padded,
            opened: Instant::now(),
        })
    }

    pub(crate) fn has_strings(&self) -> bool {
        self.spec.key_type == KeyType::String
    }

    /// Whether both tables have the same key and row format.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let form = |own: &Self| {
            (
                own.row_bytes,
                own.spec.key_type,
                own.spec.kind,
                own.spec.padding_key,
                own.is_padded,
                own.has_signed_keys,
            )
        };
        form(self) == form(other)
    }

    /// Parses `rest`, a Redis key without its prefix, into the key of a row.
    #[inline]
    pub(crate) fn key(&self, rest: &[u8]) -> Result<u64, String> {
        let (key, wanted) = if self.has_strings() {
            let id = str::from_utf8(rest)
                .ok()
                .filter(|id| id.len() <= ID_BYTES_MAX);
            (
                id.map(string_key),
                "an id is UTF-8 text of at most 1024 bytes",
            )
        } else {
            (
                integer(rest),
                "its keys are decimal numbers from -2^63 to 2^64 - 1",
            )
        };
        key.ok_or_else(|| {
            format!(
                "{} is not a key of table '{}': {wanted}",
                quoted(rest),
                self.full_name
            )
        })
    }

    /// Whether the key is beyond the rows of a dense table.
    #[inline]
    pub(crate) fn is_beyond(&self, key: u64) -> bool {
        // A new version may have another number of rows.
        self.spec.kind != TableKind::Hashed
            && matches!(self.table.spec().kind, TableKind::Dense { rows } if key >= rows)
    }

    /// Refuses a write that would not do what it does in Redis. `value` is `None` for a delete.
    pub(crate) fn check_write(&self, key: u64, value: Option<&[u8]>) -> Result<(), String> {
        let name = &self.full_name;
        let bytes = self.row_bytes;
        Err(match value.map(<[u8]>::len) {
            _ if self.spec.padding_key == Some(key) => {
                format!("{key} is the padding key of table '{name}', which always reads as zeros")
            }
            None if self.spec.kind != TableKind::Hashed => {
                format!("table '{name}' is dense, so its rows cannot be deleted")
            }
            Some(found) if self.is_padded && found > bytes - LENGTH_BYTES => {
                let most = bytes - LENGTH_BYTES;
                format!("the value has {found} B, and table '{name}' takes at most {most} B")
            }
            Some(found) if !self.is_padded && found != bytes => format!(
                "the value has {found} B, and a row of table '{name}' has {bytes} B: values of \
                 other sizes need a table of u8 that is created with --padded"
            ),
            _ => return Ok(()),
        })
    }

    /// Appends the row of a value that [`Target::check_write`] has accepted.
    pub(crate) fn append_row(&self, value: &[u8], rows: &mut Vec<u8>) {
        let end = rows.len() + self.row_bytes;
        if self.is_padded {
            rows.extend_from_slice(&(value.len() as u32).to_le_bytes());
        }
        rows.extend_from_slice(value);
        rows.resize(end, 0);
    }

    /// The value in a row. It fails if the row of a padded table has no valid length.
    #[inline]
    pub(crate) fn value<'a>(&self, row: &'a [u8]) -> Result<&'a [u8], String> {
        if !self.is_padded {
            return Ok(row);
        }
        let parts = row.split_first_chunk();
        let value =
            parts.and_then(|(length, rest)| rest.get(..u32::from_le_bytes(*length) as usize));
        value.ok_or_else(|| {
            let name = &self.full_name;
            format!(
                "a row of table '{name}' has no valid length: if its rows are not padded, leave \
                 out --padded and run `mneme table set {name} --padded false`"
            )
        })
    }
}

/// A table whose rows the gateway serves.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) id: TableId,
    /// `TENANT/TABLE`.
    pub(crate) name: String,
    pub(crate) shards: u32,
    /// The table's key prefixes. Each row has one Redis key for each prefix.
    pub(crate) prefixes: Vec<String>,
    /// The number of rows that the nodes last reported to the catalogue.
    rows: u64,
}

/// One thread's client. It connects when the thread gets its first key.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) keys: Arc<Keys>,
    pub(crate) counters: Arc<Counters>,
    settings: ClientSettings,
    client: OnceCell<Client>,
    open: RefCell<HashMap<Box<[u8]>, Rc<Target>>>,
    /// When and how the catalogue last failed to answer. The failure is cached briefly, so that the
    /// commands of a pipeline do not each wait for their own deadline.
    outage: RefCell<Option<(Instant, Failure)>>,
    list: RefCell<Option<Rc<[Listed]>>>,
    /// The tables of the catalogue's last list that have been opened.
    scanned: RefCell<HashMap<TableId, Rc<Target>>>,
    /// The last result of [`Tables::reported_keys`].
    reported: Cell<Option<(Instant, Option<u64>)>>,
}

impl Tables {
    pub(crate) fn new(shared: &Shared, thread: usize) -> Self {
        Self {
            keys: Arc::clone(&shared.keys),
            counters: Arc::clone(&shared.counters[thread]),
            settings: shared.settings.clone(),
            client: OnceCell::new(),
            open: RefCell::default(),
            outage: RefCell::default(),
            list: RefCell::default(),
            scanned: RefCell::default(),
            reported: Cell::default(),
        }
    }

    async fn client(&self) -> Result<&Client, ClientError> {
        let connect = || Client::connect_with_settings(self.settings.clone());
        self.client.get_or_try_init(connect).await
    }

    /// The table of a name from [`Keys::split`].
    pub(crate) async fn get(&self, name: &[u8]) -> Result<Rc<Target>, Failure> {
        let known = self.open.borrow().get(name).cloned();
        match known.filter(|target| target.is_recorded == target.table.is_padded()) {
            Some(target) => Ok(target),
            None => Box::pin(self.open(self.keys.name(name)?)).await,
        }
    }

    /// Opens the table of this name, which may have been dropped and recreated meanwhile.
    pub(crate) async fn open(&self, name: &str) -> Result<Rc<Target>, Failure> {
        if let Some((at, failure)) = &*self.outage.borrow()
            && at.elapsed() < REOPEN_EVERY
        {
            return Err(failure.clone());
        }
        let opened = self.target(name).await.map_err(Failure::from);
        let outage = opened.as_ref().err().filter(|failure| failure.is_transient);
        self.outage
            .replace(outage.map(|failure| (Instant::now(), failure.clone())));
        let target = opened?;
        let mut open = self.open.borrow_mut();
        open.insert(name.as_bytes().into(), Rc::clone(&target));
        Ok(target)
    }

    async fn target(&self, name: &str) -> Result<Rc<Target>, ClientError> {
        let target = Target::open(self.client().await?, name, &self.keys).await;
        target.map(Rc::new)
    }

    /// Whether `target`, which refused a key or value, was replaced by another table of its name.
    pub(crate) async fn was_replaced(&self, target: &Target) -> bool {
        let current = match self.get(target.name.as_bytes()).await {
            Ok(known) if known.opened.elapsed() >= REOPEN_EVERY => self.open(&target.name).await,
            known => known,
        };
        current.is_ok_and(|current| !current.is_like(target))
    }

    /// Fetches the list of tables that Redis keys map to from the catalogue, sorted by id.
    pub(crate) async fn list(&self) -> Result<Rc<[Listed]>, ClientError> {
        let mut all = self.client().await?.list_tables().await?;
        all.retain(|table| !matches!(table.state, TableState::Creating | TableState::Loading));
        all.sort_by_key(|table| table.table);
        let tenant = &self.settings.config.tenant;
        let listed = all.into_iter().map(|table| Listed {
            id: table.table,
            name: table.spec.full_name(),
            shards: table.spec.shards,
            prefixes: self.keys.prefixes(&table.spec, tenant),
            rows: table.rows,
        });
        let listed: Rc<[_]> = listed.filter(|table| !table.prefixes.is_empty()).collect();
        let is_listed = |id: &TableId| listed.binary_search_by_key(id, |table| table.id).is_ok();
        self.scanned.borrow_mut().retain(|id, _| is_listed(id));
        self.list.replace(Some(Rc::clone(&listed)));
        Ok(listed)
    }

    pub(crate) fn last_list(&self) -> Option<Rc<[Listed]>> {
        self.list.borrow().clone()
    }

    /// Opens a table that `list` has returned, or takes it from the cache.
    pub(crate) async fn listed(&self, table: &Listed) -> Result<Rc<Target>, ClientError> {
        if let Some(target) = self.scanned.borrow().get(&table.id) {
            return Ok(Rc::clone(target));
        }
        let target = self.target(&table.name).await?;
        self.scanned
            .borrow_mut()
            .insert(table.id, Rc::clone(&target));
        Ok(target)
    }

    /// Counts the keys from the nodes' last reports to the catalogue. `None` if that takes too
    /// long.
    pub(crate) async fn reported_keys(&self) -> Option<u64> {
        if let Some((at, keys)) = self.reported.get()
            && at.elapsed() < INFO_KEYS_KEPT
        {
            return keys;
        }
        let listed = timeout(INFO_KEYS_WITHIN, self.list()).await.ok();
        let keys_of = |table: &Listed| table.rows * table.prefixes.len() as u64;
        let keys = listed.and_then(|all| Some(all.ok()?.iter().map(keys_of).sum()));
        self.reported.set(Some((Instant::now(), keys)));
        keys
    }

    pub(crate) async fn close(&self) {
        if let Some(client) = self.client.get() {
            client.clone().close().await;
        }
    }
}

//! The tables that one thread has open, and what keys and values each of them takes.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use mneme_client::{
    Client, ClientSettings, Dtype, KeyType, Table, TableKind, TableSpec, string_key,
};
use mneme_proto::limits::ID_BYTES_MAX;
use tokio::sync::OnceCell;

use crate::keys::{Keys, decimal};
use crate::limits::REOPEN_EVERY;
use crate::options::GatewayError;
use crate::reply::quoted;

/// The bytes of a padded row's length.
const LENGTH_BYTES: usize = size_of::<u32>();

/// An open table.
#[derive(Debug)]
pub(crate) struct Target {
    /// The name by which it was opened.
    pub(crate) name: String,
    pub(crate) table: Table,
    pub(crate) row_bytes: usize,
    spec: Arc<TableSpec>,
    is_padded: bool,
    opened: Instant,
}

impl Target {
    pub(crate) async fn open(
        client: &Client,
        name: &str,
        keys: &Keys,
    ) -> Result<Self, GatewayError> {
        let (table, is_padded) = (client.table(name).await?, keys.is_padded(name));
        let (spec, name) = (table.spec(), name.to_owned());
        let row_bytes = spec.row_bytes() as usize;
        if is_padded && (spec.schema.dtype() != Some(Dtype::U8) || row_bytes <= LENGTH_BYTES) {
            let rows = spec.schema.words();
            let line = format!(
                "--padded {name}: it needs rows of more than 4 u8, and the table has {rows}"
            );
            return Err(GatewayError::Options(line));
        }
        Ok(Self {
            name,
            table,
            row_bytes,
            spec,
            is_padded,
            opened: Instant::now(),
        })
    }

    pub(crate) fn has_strings(&self) -> bool {
        self.spec.key_type == KeyType::String
    }

    /// Whether both take the same keys and values.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let form = |own: &Self| {
            (
                own.row_bytes,
                own.spec.key_type,
                own.spec.kind,
                own.spec.padding_key,
            )
        };
        form(self) == form(other)
    }

    /// The key of a row, from what follows the prefix.
    #[inline]
    pub(crate) fn key(&self, rest: &[u8]) -> Result<u64, String> {
        let (key, wanted) = match self.has_strings() {
            true => {
                let id = str::from_utf8(rest)
                    .ok()
                    .filter(|id| id.len() <= ID_BYTES_MAX);
                (
                    id.map(string_key),
                    "an id is UTF-8 text of at most 1024 bytes",
                )
            }
            false => (decimal(rest), "its keys are decimal numbers below 2^64"),
        };
        key.ok_or_else(|| {
            format!(
                "{} is no key of table '{}': {wanted}",
                quoted(rest),
                self.name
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
        let (name, bytes) = (&self.name, self.row_bytes);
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
                 other sizes need a table of u8 and --padded"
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

    /// The value in a row. `None` if the row of a padded table has no valid length.
    #[inline]
    pub(crate) fn value<'a>(&self, row: &'a [u8]) -> Option<&'a [u8]> {
        if !self.is_padded {
            return Some(row);
        }
        let (length, value) = row.split_first_chunk()?;
        value.get(..u32::from_le_bytes(*length) as usize)
    }
}

/// One thread's client. It connects when the thread gets its first key.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) keys: Arc<Keys>,
    settings: ClientSettings,
    client: OnceCell<Client>,
    open: RefCell<HashMap<Box<[u8]>, Rc<Target>>>,
}

impl Tables {
    pub(crate) fn new(keys: Arc<Keys>, settings: ClientSettings) -> Self {
        Self {
            keys,
            settings,
            client: OnceCell::new(),
            open: RefCell::default(),
        }
    }

    /// The table of a name from [`Keys::split`], or the text of the error.
    pub(crate) async fn get(&self, name: &[u8]) -> Result<Rc<Target>, String> {
        let known = self.open.borrow().get(name).cloned();
        match known {
            Some(target) => Ok(target),
            None => Box::pin(self.open(self.keys.name(name)?)).await,
        }
    }

    /// Opens the table of this name, which may be another one than before.
    pub(crate) async fn open(&self, name: &str) -> Result<Rc<Target>, String> {
        let connect = || Client::connect_with_settings(self.settings.clone());
        let client = self
            .client
            .get_or_try_init(connect)
            .await
            .map_err(|e| e.to_string())?;
        let target = Target::open(client, name, &self.keys).await;
        let target = Rc::new(target.map_err(|error| error.to_string())?);
        self.open
            .borrow_mut()
            .insert(name.as_bytes().into(), Rc::clone(&target));
        Ok(target)
    }

    /// Whether the name of a table that has refused a key or value stands for another table by now.
    pub(crate) async fn was_replaced(&self, target: &Target) -> bool {
        if target.opened.elapsed() < REOPEN_EVERY {
            return false;
        }
        let current = Box::pin(self.open(&target.name)).await;
        current.is_ok_and(|current| !current.is_like(target))
    }

    pub(crate) async fn close(&self) {
        if let Some(client) = self.client.get() {
            client.clone().close().await;
        }
    }
}

//! Imports from Redis. The values of the matching keys are copied into a temporary file, which is
//! then checked and imported like any other. Redis is only read.

use std::path::Path;
use std::time::Duration;

use mneme_files::{Entry, FileError, Order, RowWriter, Sorter, Spool};
use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::schema::{Dtype, KeyType, RowSchema, TableSpec};
use mneme_proto::table_options::TableOptions;
use redis::{Connection, ConnectionInfo, IntoConnectionInfo, RedisError, RedisResult, cmd};

use super::Import;
use crate::AdminError;
use crate::bulk::{SpooledRows, write_file};
use crate::error::io_error;
use crate::export::{column_of, columns_of};
use crate::limits::{REDIS_CONNECT_WITHIN, REDIS_KEYS_AT_ONCE, REDIS_VALUE_BYTES_MAX};
use crate::s3::LocalCopy;
use crate::text::of;

/// The variable that holds the password, as for `redis-cli`.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// The bytes of a padded row's length.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Which keys are imported from Redis, and as which rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RedisOptions {
    pub(super) matching: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) padded: bool,
}

/// The keys that were not copied.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// The number of keys that are invalid or have an invalid value.
    pub(super) bad: u64,
    /// What is wrong with the first bad key or value.
    pub(super) first_bad: Option<String>,
    /// The number of keys that hold no string, or were deleted before they were read.
    pub(super) others: u64,
}

/// A download from Redis into a temporary file.
struct Download<'a> {
    import: &'a Import,
    /// The server, without the password.
    server: String,
    prefix: &'a str,
    key_type: Option<KeyType>,
    /// The size of a row, taken from the existing table or else from the first value.
    row_bytes: Option<usize>,
    rows: Sorter,
    /// Whether all ids so far are taken as integers.
    has_integers: bool,
    skipped: Skipped,
}

impl Import {
    pub(super) fn redis_url(&self) -> Option<&str> {
        let schemes = ["redis://", "rediss://", "valkey://", "valkeys://"];
        self.file
            .to_str()
            .filter(|url| schemes.iter().any(|scheme| url.starts_with(scheme)))
    }

    /// Refuses the options that are for files only, or for Redis only.
    pub(super) fn validate_redis(&self) -> Result<(), AdminError> {
        let chooses = self.tensor.is_some() || self.keys.is_some() || !self.values.is_empty();
        let converts = self.dtype.or(self.version.cast).is_some();
        let line = match self.redis_url() {
            None if self.redis != RedisOptions::default() => {
                "--match, --prefix and --padded are for a redis:// URL"
            }
            Some(_) if chooses || self.no_keys || self.state || self.delta => {
                "Redis has only keys and values: leave out the options that choose columns"
            }
            Some(_) if self.redis.padded && (self.create || converts) => {
                "--padded needs a table of u8 that exists, because that sets the longest value: \
                 create it first, and leave out --create, --dtype and --cast"
            }
            _ => return Ok(()),
        };
        Err(AdminError::Options(line.into()))
    }

    /// The pattern of the keys, and what is cut off their start.
    fn pattern_and_prefix(&self) -> Result<(&str, &str), AdminError> {
        let refuse = |line: String| Err(AdminError::Options(line));
        let Some(pattern) = self.redis.matching.as_deref() else {
            return refuse(
                "a Redis import needs a key pattern: give --match 'item:*', or --match '*' for all"
                    .into(),
            );
        };
        let literal = &pattern[..pattern.find(['*', '?', '[', '\\']).unwrap_or(pattern.len())];
        match self.redis.prefix.as_deref() {
            Some(prefix) => Ok((pattern, prefix)),
            None if literal == pattern
                || literal.ends_with(|c: char| c.is_ascii_alphanumeric())
                || pattern.contains('\\') =>
            {
                refuse(format!(
                    "--match {pattern:?} does not show where a row's key begins: give --prefix"
                ))
            }
            None => Ok((pattern, literal)),
        }
    }

    /// Downloads the rows if the source is a Redis URL. `spec` describes the existing table.
    pub(super) fn copy_from_redis(
        &self,
        spec: Option<&TableSpec>,
    ) -> Result<Option<(LocalCopy, Skipped)>, AdminError> {
        let Some(url) = self.redis_url() else {
            return Ok(None);
        };
        let (pattern, prefix) = self.pattern_and_prefix()?;
        let info = connection_info(url)?;
        let server = format!("redis://{}", info.addr());
        if let Some(spec) = spec.filter(|_| self.redis.padded) {
            let checked = TableOptions::check_paddable(spec);
            checked.map_err(|error| AdminError::Options(format!("--{error}")))?;
        }
        let copy = LocalCopy::named("rows.safetensors", server.clone())?;
        let mut download = Download {
            import: self,
            server,
            prefix,
            key_type: spec.map(|spec| spec.key_type).or(self.key_type),
            row_bytes: spec.map(|spec| match self.dtype {
                Some(dtype) => (spec.schema.dim() * dtype.bytes()) as usize,
                None => spec.row_bytes() as usize,
            }),
            rows: Sorter::new(Order::Ids, Spool::new(KeyType::String)),
            has_integers: true,
            skipped: Skipped::default(),
        };
        let connection =
            connect(info, self.version.deadline()).map_err(|error| download.failed(&error))?;
        download.read_all(connection, pattern)?;
        let skipped = download.finish(&copy.path, spec, pattern)?;
        Ok(Some((copy, skipped)))
    }
}

fn connection_info(url: &str) -> Result<ConnectionInfo, AdminError> {
    // The URL may hold a password, so no error repeats it.
    let usage = "after redis:// the URL needs [USER:PASSWORD@]HOST[:PORT][/DATABASE]";
    let info = url.into_connection_info();
    let info = info.map_err(|_| AdminError::Options(usage.into()))?;
    let settings = info.redis_settings().clone();
    Ok(match std::env::var(PASSWORD_VARIABLE) {
        Ok(password) if settings.password().is_none() => {
            info.set_redis_settings(settings.set_password(password))
        }
        _ => info,
    })
}

fn connect(info: ConnectionInfo, deadline: Duration) -> Result<Connection, RedisError> {
    let within = deadline.min(REDIS_CONNECT_WITHIN);
    let connection = redis::Client::open(info)?.get_connection_with_timeout(within)?;
    connection.set_read_timeout(Some(deadline))?;
    connection.set_write_timeout(Some(deadline))?;
    Ok(connection)
}

impl Download<'_> {
    fn failed(&self, error: &RedisError) -> AdminError {
        let advice = match error.code() {
            Some("NOAUTH") => format!(": give the password in {PASSWORD_VARIABLE}"),
            Some("CROSSSLOT" | "MOVED") => ": a Redis cluster cannot be imported".into(),
            _ => String::new(),
        };
        let source = std::io::Error::other(if error.is_timeout() {
            "the server did not answer in time: check that it runs, or raise --deadline".into()
        } else {
            format!("{error}{advice}")
        });
        io_error(&self.server)(source).into()
    }

    fn read_all(&mut self, mut connection: Connection, pattern: &str) -> Result<(), AdminError> {
        let mut cursor = 0_u64;
        loop {
            let mut scan = cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(pattern);
            let answer = scan
                .arg("COUNT")
                .arg(REDIS_KEYS_AT_ONCE)
                .query(&mut connection);
            let (next, keys): (u64, _) = answer.map_err(|error| self.failed(&error))?;
            if std::mem::replace(&mut cursor, next) == next && next != 0 {
                let line = format!("{}: SCAN stays at cursor {next}: is it Redis?", self.server);
                return Err(AdminError::Mismatch(line));
            }
            let keys = self.without_large(keys, &mut connection)?;
            if !keys.is_empty() {
                let values = cmd("MGET").arg(&keys).query(&mut connection);
                let values: Vec<Option<Vec<u8>>> = values.map_err(|error| self.failed(&error))?;
                keys.iter()
                    .zip(values)
                    .try_for_each(|(key, value)| self.add(key, value))?;
            }
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    fn add(&mut self, key: &[u8], value: Option<Vec<u8>>) -> Result<(), AdminError> {
        let Some(value) = value else {
            self.skipped.others += 1;
            return Ok(());
        };
        match self.id_of(key).and_then(|id| Ok((id, self.row_of(value)?))) {
            Ok((id, row)) => {
                // A new table gets integer keys only if every id is an integer in canonical form.
                self.has_integers &= match self.key_type {
                    Some(KeyType::String) => false,
                    Some(KeyType::U64) => decimal(id).is_some(),
                    None => decimal(id).is_some_and(|key| key.to_string() == id),
                };
                Ok(self.rows.push(Entry::from(id).with(&row))?)
            }
            Err(why) => self.reject(key, &why),
        }
    }

    fn reject(&mut self, key: &[u8], why: &str) -> Result<(), AdminError> {
        let line = format!("key '{:.100}' {why}", String::from_utf8_lossy(key));
        if !self.import.skip_bad_rows {
            let server = &self.server;
            let line = format!("{server}: {line}; --skip-bad-rows leaves such keys out");
            return Err(AdminError::Mismatch(line));
        }
        self.skipped.bad += 1;
        self.skipped.first_bad.get_or_insert(line);
        Ok(())
    }

    /// Returns `keys` without those whose values are too large for any row, so these values (up to
    /// 512 MiB each) are never fetched (I-12). A key stays if Redis reports no length for it.
    fn without_large(
        &mut self,
        keys: Vec<Vec<u8>>,
        connection: &mut Connection,
    ) -> Result<Vec<Vec<u8>>, AdminError> {
        if keys.is_empty() {
            return Ok(keys);
        }
        let mut asked = redis::pipe();
        for key in &keys {
            asked.cmd("STRLEN").arg(key);
        }
        let lengths = asked.ignore_errors().query(connection);
        let lengths: Vec<RedisResult<u64>> = lengths.map_err(|error| self.failed(&error))?;
        let mut kept = Vec::new();
        for (key, length) in keys.into_iter().zip(lengths) {
            match length {
                Ok(found) if found > REDIS_VALUE_BYTES_MAX => {
                    let why = format!("has a value of {found} B, which no row can hold");
                    self.reject(&key, &why)?;
                }
                _ => kept.push(key),
            }
        }
        Ok(kept)
    }

    fn id_of<'k>(&self, key: &'k [u8]) -> Result<&'k str, String> {
        let key = str::from_utf8(key).map_err(|_| "is not UTF-8")?;
        let prefix = self.prefix;
        match key.strip_prefix(prefix) {
            None => Err(format!("does not begin with '{prefix}'")),
            Some(id) if id.len() > ID_BYTES_MAX => Err(format!("is longer than {ID_BYTES_MAX} B")),
            Some(id) if self.key_type == Some(KeyType::U64) && decimal(id).is_none() => Err(
                format!("has no decimal number after '{prefix}', as a table of u64 keys needs"),
            ),
            Some(id) => Ok(id),
        }
    }

    fn row_of(&mut self, mut value: Vec<u8>) -> Result<Vec<u8>, String> {
        let found = value.len();
        let element = self.import.dtype.map_or(1, Dtype::bytes) as usize;
        if self.row_bytes.is_none() && (found == 0 || !found.is_multiple_of(element)) {
            return Err(format!(
                "has a value of {found} B, which is empty or not a whole number of elements"
            ));
        }
        let bytes = *self.row_bytes.get_or_insert(found);
        if self.import.redis.padded {
            if found + LENGTH_BYTES > bytes {
                let most = bytes - LENGTH_BYTES;
                return Err(format!("has a value of {found} B, and {most} B fit"));
            }
            value.splice(..0, (found as u32).to_le_bytes());
            value.resize(bytes, 0);
        } else if found != bytes {
            return Err(format!(
                "has a value of {found} B, and a row has {bytes} B (--padded takes shorter ones)"
            ));
        }
        Ok(value)
    }

    fn finish(
        self,
        file: &Path,
        spec: Option<&TableSpec>,
        pattern: &str,
    ) -> Result<Skipped, AdminError> {
        let (Some(row_bytes), false) = (self.row_bytes, self.rows.count() == 0) else {
            let why = match (&self.skipped.first_bad, self.skipped.others) {
                (Some(first), _) => format!("all keys that match are bad: {first}"),
                (None, 0) => format!("no key matches {pattern:?}"),
                (None, others) => format!("{} match, and none holds a string", of(others, "key")),
            };
            return Err(AdminError::Mismatch(format!("{}: {why}", self.server)));
        };
        let columns = match (spec, self.import.dtype) {
            (Some(spec), None) => columns_of(spec),
            (_, dtype) => {
                let dtype = dtype.unwrap_or(Dtype::U8);
                let schema = RowSchema::single(dtype, row_bytes as u32 / dtype.bytes());
                schema.planes.iter().map(column_of).collect()
            }
        };
        let mut rows = self.rows.last_of_each()?;
        if self.has_integers {
            let by_id = std::mem::replace(&mut rows, Spool::new(KeyType::U64));
            by_id.for_each(|_, row| {
                let key = decimal(row.id).expect("`add` has checked it");
                rows.push(Entry::from(key).with(row.payload))
            })?;
        }
        let mut writer = RowWriter::create(file, &columns, rows.count(), rows.key_column())?;
        let mut source = SpooledRows {
            rows,
            stride: row_bytes,
        };
        write_file::<FileError>(&mut source, &mut writer, &mut |_| ())?;
        writer.finish()?;
        Ok(self.skipped)
    }
}

fn decimal(id: &str) -> Option<u64> {
    id.parse().ok().filter(|_| !id.starts_with('+'))
}

//! Which table a key belongs to.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::str::FromStr;
use std::sync::Mutex;

use mneme_client::{TableId, TableSpec};
use mneme_host::sync::lock;
use mneme_proto::schema::validate_name;

use crate::options::GatewayError;
use crate::reply::quoted;

/// Maps the Redis keys with a given prefix to the rows of a table. Written as `PREFIX=TABLE`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mapping {
    /// What the keys begin with. It may be empty.
    pub prefix: String,
    /// The table's name.
    pub table: String,
}

impl FromStr for Mapping {
    type Err = GatewayError;

    fn from_str(text: &str) -> Result<Self, GatewayError> {
        let (prefix, table) = text
            .rsplit_once('=')
            .filter(|(_, table)| !table.is_empty())
            .ok_or_else(|| {
                GatewayError::Options("it is not PREFIX=TABLE, such as item:=items".into())
            })?;
        let prefix = prefix.to_owned();
        let table = table.to_owned();
        Ok(Self { prefix, table })
    }
}

/// The mappings, the longest prefix first. Without any, a key is `TABLE:KEY`.
#[derive(Debug)]
pub(crate) struct Keys {
    mappings: Vec<Mapping>,
    padded: Vec<String>,
    /// The tables on which the gateway has already tried to set the option `padded`.
    recorded: Mutex<HashSet<TableId>>,
}

impl Keys {
    pub(crate) fn new(
        mut mappings: Vec<Mapping>,
        padded: Vec<String>,
    ) -> Result<Self, GatewayError> {
        mappings.sort_by_key(|mapping| (Reverse(mapping.prefix.len()), mapping.prefix.clone()));
        mappings.dedup();
        let is_conflict = |pair: &&[Mapping]| pair[0].prefix == pair[1].prefix;
        if let Some([a, b]) = mappings.windows(2).find(is_conflict) {
            let prefix = &a.prefix;
            let a = &a.table;
            let b = &b.table;
            let line = format!("--map: the prefix '{prefix}' is given for both '{a}' and '{b}'");
            return Err(GatewayError::Options(line));
        }
        let is_mapped =
            |name: &String| mappings.is_empty() || mappings.iter().any(|m| m.table == *name);
        if let Some(name) = padded.iter().find(|name| !is_mapped(name)) {
            let line = format!("--padded {name}: no --map names this table");
            return Err(GatewayError::Options(line));
        }
        let recorded = Mutex::default();
        Ok(Self {
            mappings,
            padded,
            recorded,
        })
    }

    /// The tables that the options name.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &str> {
        let mapped = self.mappings.iter().map(|mapping| &mapping.table);
        mapped.chain(&self.padded).map(String::as_str)
    }

    /// Whether the options say that the table's rows hold a length and a value.
    pub(crate) fn is_padded(&self, table: &str) -> bool {
        self.padded.iter().any(|name| name == table)
    }

    /// Whether to try setting the table's option `padded`: true on the first call for each table.
    pub(crate) fn should_record(&self, table: TableId) -> bool {
        lock(&self.recorded).insert(table)
    }

    /// The prefixes of a table's keys, for a gateway of this tenant.
    pub(crate) fn prefixes(&self, spec: &TableSpec, tenant: &str) -> Vec<String> {
        let is_own = spec.tenant == tenant;
        if self.mappings.is_empty() {
            return Vec::from_iter(is_own.then(|| format!("{}:", spec.name)));
        }
        let full_name = spec.full_name();
        let is_named = |m: &&Mapping| m.table == full_name || is_own && m.table == spec.name;
        let named = self.mappings.iter().filter(is_named);
        named.map(|mapping| mapping.prefix.clone()).collect()
    }

    /// The name of a key's table, and the rest of the key.
    #[inline]
    pub(crate) fn split<'a>(&'a self, key: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), String> {
        if self.mappings.is_empty() {
            let colon = key.iter().position(|byte| *byte == b':');
            let parts = colon.map(|at| (&key[..at], &key[at + 1..]));
            return parts.ok_or_else(|| format!("key {} is not TABLE:KEY", quoted(key)));
        }
        let found = self.mappings.iter().find_map(|mapping| {
            Some((
                mapping.table.as_bytes(),
                key.strip_prefix(mapping.prefix.as_bytes())?,
            ))
        });
        found.ok_or_else(|| format!("key {} does not begin with any --map prefix", quoted(key)))
    }

    /// Validates a table name from [`Keys::split`], so a key cannot name another tenant's table.
    pub(crate) fn name<'a>(&self, table: &'a [u8]) -> Result<&'a str, String> {
        let is_name =
            |name: &&str| !self.mappings.is_empty() || validate_name("table", name).is_ok();
        let name = str::from_utf8(table).ok().filter(is_name);
        name.ok_or_else(|| format!("{} is not a valid table name", quoted(table)))
    }
}

/// Parses a key of decimal digits, ignoring leading zeros. `None` if it is not a valid `u64`.
#[inline]
pub(crate) fn decimal(digits: &[u8]) -> Option<u64> {
    digits.first()?;
    digits.iter().try_fold(0_u64, |key, digit| {
        key.checked_mul(10)?
            .checked_add(char::from(*digit).to_digit(10)?.into())
    })
}

/// Parses the key of a row. A negative one stands for its two's complement.
#[inline]
pub(crate) fn integer(text: &[u8]) -> Option<u64> {
    match text {
        [b'-', digits @ ..] => decimal(digits)
            .filter(|key| (1..=i64::MIN.unsigned_abs()).contains(key))
            .map(u64::wrapping_neg),
        digits => decimal(digits),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(mappings: &[&str]) -> Result<Keys, GatewayError> {
        Keys::new(
            mappings
                .iter()
                .map(|text| text.parse().expect(text))
                .collect(),
            Vec::new(),
        )
    }

    #[test]
    fn the_longest_prefix_picks_the_table() {
        let mapped = keys(&["item:=items", "=rest", "item:v=2:=new"]).expect("distinct");
        for (key, table, rest) in [
            ("item:7", "items", "7"),
            ("item:v=2:7", "new", "7"),
            ("x", "rest", "x"),
        ] {
            assert_eq!(
                mapped.split(key.as_bytes()),
                Ok((table.as_bytes(), rest.as_bytes()))
            );
        }
        let named = keys(&[]).expect("none");
        assert_eq!(named.split(b"items:a:b"), Ok((&b"items"[..], &b"a:b"[..])));
        assert!(keys(&["a=x", "a=y"]).is_err());
    }

    #[test]
    fn a_negative_key_is_its_twos_complement() {
        assert_eq!(integer(b"-1"), Some(u64::MAX));
        assert_eq!(integer(b"-9223372036854775808"), Some(1 << 63));
        for bad in ["-", "-0", "--1", "-9223372036854775809"] {
            assert_eq!(integer(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn a_decimal_key_has_only_digits() {
        assert_eq!(decimal(b"018446744073709551615"), Some(u64::MAX));
        for bad in ["", "+1", "-1", "1 ", "18446744073709551616"] {
            assert_eq!(decimal(bad.as_bytes()), None, "{bad}");
        }
    }
}

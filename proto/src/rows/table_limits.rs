//! Limits of one table: what `--max-rows` and `--max-bytes` mean, and how nodes share them.
//!
//! Both limits are converted to a number of rows, so that they depend only on the table and not on
//! how memory is allocated. A node that holds all shards enforces the limit exactly. With several
//! nodes, hashing spreads the keys unevenly, so each node allows its share plus
//! [`SHARE_DEVIATIONS`] standard deviations. Except for one table in thousands, no node then
//! refuses a row while the table is below its limit, and the table exceeds it by at most that
//! margin.

use mneme_macros::serializable;

use crate::limits::{
    DENSE_ROW_OVERHEAD_BYTES, HASHED_ROW_OVERHEAD_BYTES, SHARDS_MAX, SHARE_DEVIATIONS,
};
use crate::schema::{SchemaError, TableKind, TableSpec};

/// The limits on a table's size. `None` means no limit.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TableLimits {
    /// The maximum number of rows.
    pub max_rows: Option<u64>,
    /// The maximum bytes of memory. Each row counts its values, its state and a fixed overhead.
    pub max_bytes: Option<u64>,
}

/// Names of the options, as `table set` and errors have them.
pub(crate) const MAX_ROWS: &str = "max-rows";
pub(crate) const MAX_BYTES: &str = "max-bytes";

impl TableLimits {
    /// Sets the limit that the option `name` stands for; the value `none` removes it. Returns false
    /// if `name` is not the option of a limit.
    ///
    /// # Errors
    /// [`SchemaError`] for a value that is no number.
    pub fn set(&mut self, name: &str, value: &str) -> Result<bool, SchemaError> {
        let limit = match name {
            MAX_ROWS => &mut self.max_rows,
            MAX_BYTES => &mut self.max_bytes,
            _ => return Ok(false),
        };
        *limit = match value {
            "none" => None,
            number => Some(number.parse().map_err(|_| {
                let why = format!("'{number}' is neither a whole number nor 'none'");
                SchemaError::new(name, why)
            })?),
        };
        Ok(true)
    }

    /// Builds an option for [`TableLimits::set`]: the row limit if `rows`, else the byte limit.
    #[must_use]
    pub fn option(rows: bool, limit: Option<u64>) -> (String, String) {
        let name = if rows { MAX_ROWS } else { MAX_BYTES };
        let value = limit.map_or_else(|| "none".into(), |limit| limit.to_string());
        (name.into(), value)
    }
}

/// The stricter of a table's row and byte limits, as a number of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowsMax {
    /// Rows that the whole table may have.
    pub rows: u64,
    /// The bytes counted per row, if the stricter limit is the byte limit.
    pub(crate) row_bytes: Option<u64>,
}

impl RowsMax {
    /// The rows that a node may hold if it has `shards` of the table's `all` shards.
    #[must_use]
    pub fn share(&self, shards: u32, all: u32) -> u64 {
        debug_assert!(shards <= all && all <= SHARDS_MAX);
        if shards == all {
            return self.rows;
        }
        let part = f64::from(shards) / f64::from(all.max(1));
        let mean = self.rows as f64 * part;
        let deviation = (mean * (1.0 - part)).sqrt();
        // Beyond 2^53 rows the last digits do not matter.
        ((mean + SHARE_DEVIATIONS * deviation).ceil() as u64).min(self.rows)
    }
}

impl TableSpec {
    /// Rows that the table's limits allow; none without limits.
    #[must_use]
    pub fn rows_max(&self) -> Option<RowsMax> {
        let overhead = match self.kind {
            TableKind::Hashed => HASHED_ROW_OVERHEAD_BYTES,
            TableKind::Dense { .. } => DENSE_ROW_OVERHEAD_BYTES,
        };
        let each = u64::from(self.row_bytes()) + u64::from(self.state_bytes()) + overhead;
        let rows = self.limits.max_rows.map(|rows| RowsMax {
            rows,
            row_bytes: None,
        });
        let bytes = self.limits.max_bytes.map(|bytes| RowsMax {
            rows: bytes / each,
            row_bytes: Some(each),
        });
        rows.into_iter().chain(bytes).min_by_key(|max| max.rows)
    }

    /// Checks that the limits allow at least one row, or all rows of a dense table.
    pub(crate) fn validate_limits(&self) -> Result<(), SchemaError> {
        let Some(max) = self.rows_max() else {
            return Ok(());
        };
        let least = match self.kind {
            TableKind::Hashed => 1,
            TableKind::Dense { rows } => rows,
        };
        if least <= max.rows {
            return Ok(());
        }
        let (option, wanted) = match max.row_bytes {
            None => (MAX_ROWS, least.to_string()),
            Some(each) => (MAX_BYTES, format!("{} B", least.saturating_mul(each))),
        };
        let why = format!("it must be at least {wanted}");
        Err(SchemaError::new(option, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Dtype, RowSchema};

    fn spec(kind: TableKind, limits: TableLimits) -> TableSpec {
        TableSpec {
            limits,
            ..TableSpec::new("t", kind, RowSchema::single(Dtype::F32, 4))
        }
    }

    fn limits(max_rows: Option<u64>, max_bytes: Option<u64>) -> TableLimits {
        TableLimits {
            max_rows,
            max_bytes,
        }
    }

    #[test]
    fn the_limit_that_is_met_first_counts() {
        let max = |rows, bytes| spec(TableKind::Hashed, limits(rows, bytes)).rows_max();
        assert_eq!(max(None, None), None);
        assert_eq!(max(Some(100), None).map(|m| m.rows), Some(100));
        // A row counts its 16 B and 48 B of overhead.
        assert_eq!(max(None, Some(6_463)).map(|m| m.rows), Some(100));
        assert_eq!(max(Some(99), Some(6_464)).map(|m| m.row_bytes), Some(None));
        let refusal = max(Some(101), Some(6_400))
            .expect("limited")
            .refusal("t", 2, 99, 100);
        let says = refusal.to_string();
        assert!(
            says.contains("max-bytes") && says.contains("6336"),
            "{says}"
        );
    }

    /// On one node the limit is exact; over several no node refuses too early, nor holds much more.
    #[test]
    fn shares_allow_for_uneven_hashing() {
        let max = RowsMax {
            rows: 1_000_000,
            row_bytes: None,
        };
        assert_eq!(max.share(16, 16), 1_000_000);
        assert_eq!(max.share(8, 16), 502_000);
        assert_eq!(max.share(0, 16), 0);
        for (rows, shards) in [(100, 16), (10_000, 32), (1_000_000, 64)] {
            let max = RowsMax { rows, ..max };
            let on_first = (0..rows)
                .filter(|key| crate::mix64::shard_of_key(*key, shards) < shards / 2)
                .count() as u64;
            let held = on_first.max(rows - on_first);
            assert!(held <= max.share(shards / 2, shards), "{rows}: {held}");
        }
    }

    #[test]
    fn limits_below_the_minimum_size_are_refused() {
        let check = |kind, limits| {
            let refused = spec(kind, limits).validate_limits();
            refused.map_err(|e| e.to_string())
        };
        let dense = TableKind::Dense { rows: 10 };
        assert_eq!(check(dense, limits(Some(10), Some(400))), Ok(()));
        for (kind, bad, says) in [
            (
                dense,
                limits(Some(9), None),
                "max-rows: it must be at least 10",
            ),
            (
                dense,
                limits(None, Some(399)),
                "max-bytes: it must be at least 400 B",
            ),
            (
                TableKind::Hashed,
                limits(Some(0), None),
                "max-rows: it must be at least 1",
            ),
            (
                TableKind::Hashed,
                limits(None, Some(63)),
                "max-bytes: it must be at least 64 B",
            ),
        ] {
            let error = check(kind, bad).expect_err(says);
            assert!(error.contains(says), "{error}");
        }
    }
}

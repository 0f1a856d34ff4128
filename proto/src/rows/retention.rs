//! Which keys of a hashed table get a row, and which rows it removes: admission, time to live and
//! eviction. [`Usage`] is what such a table keeps of each row to decide that. A *sketch* counts the
//! pushes of keys that have no row yet. A *stamp* is a timestamp on a shard's own clock.

use std::fmt;
use std::time::Duration;

use mneme_macros::{Word, serializable};

use crate::limits::{
    ADMIT_AFTER_MAX, EVICTED_AHEAD_ONE_IN, EVICTED_AHEAD_ROWS_MAX, SKETCH_BYTES,
    SKETCH_BYTES_DEFAULT, TTL,
};
use crate::schema::{SchemaError, TableKind, TableSpec};

/// Which rows a table removes at its limit.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Word)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Eviction {
    /// The rows that were least recently pushed to.
    Lru,
    /// The rows with the fewest pushes, and among these the oldest.
    Lfu,
}

/// A table's rules for admitting and removing rows. By default it admits every key and removes
/// no row.
///
/// ```
/// use std::time::Duration;
/// use mneme_proto::retention::{Eviction, Retention};
///
/// let retention = Retention::default()
///     .with_admit_after(3)
///     .with_ttl(Duration::from_hours(7 * 24))
///     .with_eviction(Eviction::Lru);
/// assert!(retention.removes_rows());
/// ```
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Retention {
    /// The number of gradient or add pushes that a key needs to get a row; 0 means 1.
    pub admit_after: u32,
    /// The memory for counting the pushes of keys without a row, for all shards together; 0
    /// means [`SKETCH_BYTES_DEFAULT`].
    pub sketch_bytes: u64,
    /// The time without a push after which a row is removed.
    pub ttl_ms: Option<u64>,
    /// Which rows are removed at the table's limit. Without it, new rows are refused there.
    pub evict: Option<Eviction>,
}

/// A reading of a shard's clock, which converts the stamps of its rows to ages.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AgeClock {
    /// The current time, as a stamp.
    pub now: u64,
    /// When all ages were last reset by enabling a retention option, or 0 if never. Rows with an
    /// earlier stamp are aged from this one.
    pub since: u64,
}

/// Counters of admission, expiry and eviction since a table or shard was created or reset.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionCounts {
    /// Rows that were created because their key reached `admit_after` pushes.
    pub admitted: u64,
    /// Gradients and values to add that were dropped, because their key had no row yet.
    pub refused: u64,
    /// Rows that were removed for their age.
    pub expired: u64,
    /// Rows that were removed at the limit.
    pub evicted: u64,
}

/// The retention counters and memory use of a table's primaries, on one node or on all.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionReport {
    /// The counters of admission, expiry and eviction.
    pub counts: RetentionCounts,
    /// The memory of the sketches. A shard makes its sketch when it first counts a key.
    pub sketch_bytes: u64,
    /// The keys whose pushes the sketches are counting.
    pub sketch_keys: u64,
    /// The memory of ages and counts, which lies outside the pools.
    pub usage_bytes: u64,
}

impl Eviction {
    /// The rank of a row at the stamp `now`. Rows of lower ranks are evicted first. Ranks of
    /// different shards can be compared.
    #[inline]
    #[must_use]
    pub const fn rank(self, usage: Usage, now: u64) -> u64 {
        // A row without a stamp counts as the oldest, in every shard.
        let recency = match usage.stamp() {
            0 => 0,
            stamp => Usage::STAMP_MAX - now.saturating_sub(stamp),
        };
        match self {
            Self::Lru => recency,
            Self::Lfu => (usage.count() as u64) << Usage::STAMP_BITS | recency,
        }
    }
}

impl Retention {
    /// The name under which `SetTable` changes [`Retention::admit_after`].
    pub const ADMIT_AFTER: &str = "admit-after";
    /// The name under which `SetTable` changes [`Retention::sketch_bytes`].
    pub const SKETCH_BYTES: &str = "sketch-bytes";
    /// The name under which `SetTable` changes [`Retention::ttl_ms`], to a time such as `7d`.
    pub const TTL: &str = "ttl";
    /// The name under which `SetTable` changes [`Retention::evict`].
    pub const EVICT: &str = "evict";
    /// The option of `SetTable` that confirms a change which removes rows.
    pub const YES: &str = "yes";

    /// Gives a key its row at its `pushes`th gradient or add push.
    #[must_use]
    pub const fn with_admit_after(mut self, pushes: u32) -> Self {
        self.admit_after = if pushes > 1 { pushes } else { 0 };
        self
    }

    /// Sets the memory for counting pushes, of which a key takes 4 B.
    #[must_use]
    pub const fn with_sketch_bytes(mut self, bytes: u64) -> Self {
        self.sketch_bytes = bytes;
        self
    }

    /// Removes the rows that were not pushed to for `ttl`.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl_ms = Some(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Removes rows at the table's limit, instead of refusing new ones.
    #[must_use]
    pub const fn with_eviction(mut self, evict: Eviction) -> Self {
        self.evict = Some(evict);
        self
    }

    /// Whether a key needs more than one push to get a row.
    #[inline]
    #[must_use]
    pub const fn filters_keys(&self) -> bool {
        self.admit_after > 1
    }

    /// Whether rows disappear without a delete.
    #[inline]
    #[must_use]
    pub const fn removes_rows(&self) -> bool {
        self.ttl_ms.is_some() || self.evict.is_some()
    }

    /// Whether the table keeps the [`Usage`] of its rows.
    #[inline]
    #[must_use]
    pub const fn keeps_usage(&self) -> bool {
        self.filters_keys() || self.removes_rows()
    }

    /// The memory of the sketches of all shards.
    #[must_use]
    pub const fn effective_sketch_bytes(&self) -> u64 {
        match self.sketch_bytes {
            0 => SKETCH_BYTES_DEFAULT,
            bytes => bytes,
        }
    }

    /// Whether changing the rules from `before` to these resets the ages of existing rows to zero.
    #[must_use]
    pub const fn restarts_ages(&self, before: &Self) -> bool {
        self.ttl_ms.is_some() && before.ttl_ms.is_none()
            || self.keeps_usage() && !before.keeps_usage()
    }

    /// Sets the option `name` from its text, in which `none` switches it off. Returns false if
    /// there is no such option.
    ///
    /// # Errors
    /// [`SchemaError`] if `value` is not a value of that option.
    pub fn set(&mut self, name: &str, value: &str) -> Result<bool, SchemaError> {
        let value = Some(value).filter(|value| *value != "none");
        let number = |text: &str| {
            let number = text.parse::<u64>().ok().filter(|number| *number > 0);
            let why = || format!("{text:?} is neither a number of at least 1 nor 'none'");
            number.ok_or_else(|| SchemaError::new(name, why()))
        };
        match name {
            Self::ADMIT_AFTER => {
                let pushes = value.map_or(Ok(1), number)?;
                *self = self.with_admit_after(u32::try_from(pushes).unwrap_or(u32::MAX));
            }
            Self::SKETCH_BYTES => self.sketch_bytes = value.map_or(Ok(0), number)?,
            Self::TTL => self.ttl_ms = value.map(Ttl::parse).transpose()?.map(|ttl| ttl.0),
            Self::EVICT => self.evict = value.map(str::parse).transpose()?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The rules of a new table, from options as [`Retention::set`] takes them.
    ///
    /// # Errors
    /// [`SchemaError`] for an unknown option or value, or a sketch that nothing would use.
    pub fn of_options(
        options: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, SchemaError> {
        let mut retention = Self::default();
        for (name, value) in options {
            if !retention.set(&name, &value)? {
                return Err(SchemaError::new(&name, "there is no such option"));
            }
        }
        if retention.sketch_bytes > 0 && !retention.filters_keys() {
            let why = "it needs --admit-after";
            return Err(SchemaError::new(Self::SKETCH_BYTES, why));
        }
        Ok(retention)
    }

    /// Checks the rules against their table.
    ///
    /// # Errors
    /// [`SchemaError`] that names the option.
    pub fn validate(&self, spec: &TableSpec) -> Result<(), SchemaError> {
        let options = [
            (Self::ADMIT_AFTER, self.filters_keys()),
            (Self::TTL, self.ttl_ms.is_some()),
            (Self::EVICT, self.evict.is_some()),
        ];
        let [least_ms, most_ms] = [TTL.start(), TTL.end()].map(|ttl| ttl.as_millis() as u64);
        let is_bad_ttl = |ms| !(least_ms..=most_ms).contains(&ms);
        let (option, why) = if let Some((option, _)) = options.into_iter().find(|(_, on)| *on)
            && spec.kind != TableKind::Hashed
        {
            let why = "it is for hashed tables: a dense one has all its rows";
            (option, why.into())
        } else if self.admit_after > ADMIT_AFTER_MAX {
            let why = format!("it must be at most {ADMIT_AFTER_MAX}");
            (Self::ADMIT_AFTER, why)
        } else if self.filters_keys() && !spec.schema.is_float() {
            let why = "it counts gradient and add pushes, which rows of i8 and u8 do not take";
            (Self::ADMIT_AFTER, why.into())
        } else if self.sketch_bytes > 0 && !SKETCH_BYTES.contains(&self.sketch_bytes) {
            let (least, most) = SKETCH_BYTES.into_inner();
            let why = format!("it must be from {least} to {most} B");
            (Self::SKETCH_BYTES, why)
        } else if self.ttl_ms.is_some_and(is_bad_ttl) {
            let why = format!("it must be from {} to {}", Ttl(least_ms), Ttl(most_ms));
            (Self::TTL, why)
        } else if self.evict.is_some() && spec.rows_max().is_none() {
            let why = "it needs a limit: give --max-rows or --max-bytes, or --evict none";
            (Self::EVICT, why.into())
        } else {
            return Ok(());
        };
        Err(SchemaError::new(option, why))
    }
}

/// Returns how many of `rows` rows to evict before the table reaches `limit`. Eviction starts
/// within a small margin of the limit, and then goes down to twice that margin below it.
#[must_use]
pub fn rows_to_evict(rows: u64, limit: u64) -> u64 {
    let margin = (limit / EVICTED_AHEAD_ONE_IN).min(EVICTED_AHEAD_ROWS_MAX);
    if rows > limit - margin {
        rows - (limit - 2 * margin)
    } else {
        0
    }
}

/// The limits that a change of a table's options makes stricter, which may remove existing rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tightening {
    /// The new time to live, if it is shorter than the one before.
    pub ttl_ms: Option<u64>,
    /// The new limit of an evicting table, if it is lower or the table did not evict before.
    pub rows_max: Option<u64>,
}

impl Tightening {
    /// Compares a table before and after a change. Returns `None` if that removes no row.
    #[must_use]
    pub fn of(before: (&TableSpec, &Retention), after: (&TableSpec, &Retention)) -> Option<Self> {
        let limit = |(spec, retention): (&TableSpec, &Retention)| {
            retention.evict.and(spec.rows_max()).map(|max| max.rows)
        };
        let is_shorter = |ttl: &u64| before.1.ttl_ms.is_some_and(|old| *ttl < old);
        let tightening = Self {
            ttl_ms: after.1.ttl_ms.filter(is_shorter),
            rows_max: limit(after).filter(|rows| limit(before).is_none_or(|old| *rows < old)),
        };
        (tightening != Self::default()).then_some(tightening)
    }
}

/// A time to live in milliseconds. Its text is a number with a unit: `90s`, `1.5h`, `7d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ttl(pub u64);

impl Ttl {
    const UNITS: [(&str, u64); 5] = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1000),
        ("ms", 1),
    ];

    fn parse(text: &str) -> Result<Self, SchemaError> {
        let number = text.trim_end_matches(char::is_alphabetic);
        let suffix = &text[number.len()..];
        let unit = Self::UNITS.iter().find(|(unit, _)| *unit == suffix);
        match (number.parse::<f64>(), unit) {
            (Ok(number), Some((_, ms))) if number >= 0.0 => {
                Ok(Self((number * *ms as f64).round() as u64))
            }
            _ => {
                let why =
                    format!("{text:?} is neither a time such as 90s, 30m, 12h or 7d, nor 'none'");
                Err(SchemaError::new(Retention::TTL, why))
            }
        }
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = Self::UNITS
            .into_iter()
            .find(|(_, ms)| self.0.is_multiple_of(*ms));
        let (unit, ms) = whole.unwrap_or(("ms", 1));
        write!(f, "{}{unit}", self.0 / ms)
    }
}

/// When a row was last pushed to, and how often it was: a *stamp* of 46 bits above a count of 18.
/// 0 stands for a row that was last pushed to while its table kept no usage.
///
/// A stamp is the shard's time in sixteenths of a millisecond, so that pushes within one
/// millisecond have an order. It starts at 35 years, so that a new shard can take old rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage(pub u64);

impl Usage {
    /// The size of a usage in log entries and snapshots.
    pub const BYTES: usize = size_of::<u64>();
    /// The count at which counting stops.
    pub const COUNT_MAX: u32 = (1 << Self::COUNT_BITS) - 1;
    /// The number of stamps per millisecond.
    pub const STAMPS_PER_MS: u64 = 16;
    const COUNT_BITS: u32 = 18;
    const STAMP_BITS: u32 = u64::BITS - Self::COUNT_BITS;
    const STAMP_MAX: u64 = (1 << Self::STAMP_BITS) - 1;
    const FIRST_MS: u64 = 1 << 40;

    /// Packs a stamp and a count. Each saturates at its maximum.
    #[inline]
    #[must_use]
    pub fn new(stamp: u64, count: u32) -> Self {
        Self(stamp.min(Self::STAMP_MAX) << Self::COUNT_BITS | u64::from(count.min(Self::COUNT_MAX)))
    }

    /// The first stamp of a millisecond of a shard's time.
    #[must_use]
    pub fn stamp_at(time_ms: u64) -> u64 {
        let last_ms = Self::STAMP_MAX / Self::STAMPS_PER_MS;
        time_ms.saturating_add(Self::FIRST_MS).min(last_ms) * Self::STAMPS_PER_MS
    }

    /// The stamp of the last push.
    #[inline]
    #[must_use]
    pub const fn stamp(self) -> u64 {
        self.0 >> Self::COUNT_BITS
    }

    /// The number of pushes.
    #[inline]
    #[must_use]
    pub const fn count(self) -> u32 {
        self.0 as u32 & Self::COUNT_MAX
    }

    /// Reads the usage that ends a record.
    #[must_use]
    pub fn at_end_of(record: &[u8]) -> Self {
        Self(
            record
                .last_chunk()
                .map_or(0, |bytes| u64::from_le_bytes(*bytes)),
        )
    }
}

impl AgeClock {
    /// The age of a row, in stamps.
    #[inline]
    #[must_use]
    pub fn age(self, usage: Usage) -> u64 {
        match usage.stamp().max(self.since) {
            // Nothing is known of the row, so it must not expire.
            0 => 0,
            stamp => self.now.saturating_sub(stamp),
        }
    }

    /// The usage with the row's age in place of its stamp, so that a push can restore it to a shard
    /// with another clock.
    #[must_use]
    pub fn portable(self, usage: Usage) -> Usage {
        Usage::new(self.age(usage), usage.count())
    }
}

impl RetentionCounts {
    /// The counts with their names, in the order of their fields.
    #[must_use]
    pub const fn named(&self) -> [(&'static str, u64); 4] {
        [
            ("admitted", self.admitted),
            ("refused", self.refused),
            ("expired", self.expired),
            ("evicted", self.evicted),
        ]
    }
}

impl From<[u64; 4]> for RetentionCounts {
    fn from([admitted, refused, expired, evicted]: [u64; 4]) -> Self {
        Self {
            admitted,
            refused,
            expired,
            evicted,
        }
    }
}

impl RetentionReport {
    /// Estimates the probability that a key shares a counter with another key, and so is admitted
    /// early. That happens if two keys in one 64-byte bucket have the same 24-bit fingerprint.
    #[must_use]
    pub fn sketch_error_rate(&self) -> f64 {
        self.sketch_keys as f64 / (self.sketch_bytes / 64).max(1) as f64 / f64::from(1 << 24)
    }
}

impl std::iter::Sum for RetentionReport {
    fn sum<I: Iterator<Item = Self>>(reports: I) -> Self {
        reports.fold(Self::default(), |a, b| {
            let first = a.counts.named();
            let second = b.counts.named();
            Self {
                counts: std::array::from_fn(|at| first[at].1.saturating_add(second[at].1)).into(),
                sketch_bytes: a.sketch_bytes.saturating_add(b.sketch_bytes),
                sketch_keys: a.sketch_keys.saturating_add(b.sketch_keys),
                usage_bytes: a.usage_bytes.saturating_add(b.usage_bytes),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_and_written_with_their_units() {
        for (text, ms, shown) in [
            ("7d", 604_800_000, "7d"),
            ("1.5h", 5_400_000, "90m"),
            ("1500ms", 1500, "1500ms"),
        ] {
            assert_eq!(Ttl::parse(text), Ok(Ttl(ms)));
            assert_eq!(Ttl(ms).to_string(), shown);
        }
        for bad in ["7", "d", "-1s", "7 days", "NaNs", "7ü", ""] {
            assert!(Ttl::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn eviction_begins_at_a_margin_and_frees_twice_that() {
        let evicted = [990, 991, 1000, 2000].map(|rows| rows_to_evict(rows, 1000));
        assert_eq!(evicted, [0, 11, 20, 1020]);
        assert_eq!([3, 4].map(|rows| rows_to_evict(rows, 3)), [0, 1]);
    }
}

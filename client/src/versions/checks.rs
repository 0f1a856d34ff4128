//! The checks that keep broken rows from replacing those that a table serves.

use mneme_proto::refusal::Refusal;

/// What the checks compare of a version, or of the rows of a mutable table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct RowCounts {
    pub rows: u64,
    /// The rows with a NaN or an infinity; 0 if they were not counted.
    pub non_finite_rows: u64,
}

/// Which versions may be published.
///
/// By default a version is refused if it has no rows, or under half as many as the rows that it
/// replaces. It is also refused if it has NaN or infinity where those had none, or in every row
/// where those had finite ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct VersionChecks {
    min_rows: u64,
    force: bool,
}

impl VersionChecks {
    /// Unless it is 0, a version needs this many rows, instead of half of those before.
    pub const fn min_rows(self, min_rows: u64) -> Self {
        Self { min_rows, ..self }
    }

    /// Lets a version pass that the checks refuse, with a warning.
    pub const fn force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Checks the number of `rows` that replace those `before` in the table `name`. Returns a
    /// warning if only `force` lets them pass.
    ///
    /// # Errors
    /// [`Refusal::Schema`].
    #[doc(hidden)]
    pub fn rows(self, name: &str, rows: u64, before: u64) -> Result<Option<String>, Refusal> {
        let has = format!("table '{name}' would have {}", rows_in_words(rows));
        if rows < self.min_rows {
            self.fail(format!("{has}, fewer than {} (--min-rows)", self.min_rows))
        } else if rows == 0 {
            self.fail(has)
        } else if self.min_rows == 0 && rows < before.div_ceil(2) {
            self.fail(format!(
                "{has}, under half of its {before} (--min-rows sets another limit)"
            ))
        } else {
            Ok(None)
        }
    }

    /// As [`VersionChecks::rows`], for a version that only `min_rows` applies to.
    ///
    /// # Errors
    /// [`Refusal::Schema`].
    #[doc(hidden)]
    pub fn exempt_rows(self, name: &str, rows: u64) -> Result<Option<String>, Refusal> {
        if rows < self.min_rows {
            self.rows(name, rows, 0)
        } else {
            Ok(None)
        }
    }

    /// Checks the NaN and infinities of `new` rows. Returns a warning if it lets any pass.
    ///
    /// # Errors
    /// [`Refusal::Schema`].
    #[doc(hidden)]
    pub fn values(
        self,
        name: &str,
        new: RowCounts,
        before: RowCounts,
    ) -> Result<Option<String>, Refusal> {
        if new.non_finite_rows == 0 {
            return Ok(None);
        }
        let found = format!("NaN or infinity in {}", rows_in_words(new.non_finite_rows));
        let has = format!("table '{name}' would have {found}");
        if before.rows > 0 && before.non_finite_rows == 0 {
            self.fail(format!("{has}, and is not known to have any"))
        } else if new.non_finite_rows >= new.rows && before.non_finite_rows < before.rows.max(1) {
            self.fail(format!("{has}, which are all its rows"))
        } else {
            Ok(Some(found))
        }
    }

    /// Refuses a version for this `fault`, or with `force` returns a warning.
    ///
    /// # Errors
    /// [`Refusal::Schema`].
    #[doc(hidden)]
    pub fn fail(self, fault: String) -> Result<Option<String>, Refusal> {
        if self.force {
            return Ok(Some(format!("allowed by --force: {fault}")));
        }
        let why = format!("{fault}; check the source, or give --force if that is intended");
        Err(Refusal::schema("the new rows are refused", why))
    }
}

/// Checks the size of a new version of the table `name`, whose published one has `before` rows.
/// Returns a warning if it has no rows, or fewer than half as many.
///
/// # Errors
/// [`Refusal::Schema`] if it has fewer than `min_rows`.
pub fn check_version_rows(
    name: &str,
    rows: u64,
    before: u64,
    min_rows: u64,
) -> Result<Option<String>, Refusal> {
    let checks = VersionChecks::default().min_rows(min_rows);
    checks.force(rows >= min_rows).rows(name, rows, before)
}

fn rows_in_words(rows: u64) -> String {
    format!("{rows} row{}", if rows == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_rows_takes_the_place_of_the_half() {
        let passes = |min_rows, rows, before| {
            let checks = VersionChecks::default().min_rows(min_rows);
            checks.rows("t", rows, before).is_ok()
        };
        assert!(passes(0, 5, 9) && passes(0, 1, 0) && passes(3, 3, 1000));
        assert!(!passes(0, 4, 9) && !passes(0, 0, 0) && !passes(10, 9, 9));
    }

    #[test]
    fn nan_passes_where_the_rows_before_had_some() {
        let passes = |new: [u64; 2], before: [u64; 2]| {
            let [new, before] = [new, before].map(|[non_finite_rows, rows]| RowCounts {
                rows,
                non_finite_rows,
            });
            VersionChecks::default().values("t", new, before).is_ok()
        };
        assert!(passes([5, 9], [1, 9]) && passes([9, 9], [8, 8]) && passes([1, 9], [0, 0]));
        assert!(!passes([1, 9], [0, 9]) && !passes([9, 9], [1, 9]) && !passes([9, 9], [0, 0]));
    }
}

//! The options that every source of a version has.

use std::num::NonZeroU32;
use std::time::Duration;

use mneme_client::VersionChecks;
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{Dtype, RowSchema};
use serde::{Deserialize, Serialize};

use crate::limits::LONG_STEP_DEADLINE;
use crate::{AdminError, bulk};

/// See `version_setters`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VersionOptions {
    pub(crate) cast: Option<Dtype>,
    pub(crate) quantize: Option<Quantization>,
    pub(crate) shards: Option<NonZeroU32>,
    pub(crate) min_rows: u64,
    pub(crate) force: bool,
    pub(crate) if_version: Option<u64>,
    pub(crate) no_publish: bool,
    pub(crate) replace_previous: bool,
    pub(crate) deadline: Option<Duration>,
    /// Whether the version takes the place of the published one, even in a protected table.
    #[serde(skip)]
    pub(crate) is_erasure: bool,
}

impl VersionOptions {
    /// The deadline of each step.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline.unwrap_or(LONG_STEP_DEADLINE)
    }

    pub(crate) fn checks(&self) -> VersionChecks {
        let checks = VersionChecks::default().min_rows(self.min_rows);
        checks.force(self.force)
    }

    /// The schema in which a version stores the rows `from` of `origin`, a file or a table.
    pub(crate) fn schema_of(
        &self,
        from: &RowSchema,
        origin: &str,
    ) -> Result<RowSchema, AdminError> {
        let cast = bulk::cast_to(from, self.cast, origin).map_err(AdminError::Options)?;
        match self.quantize {
            None => Ok(cast),
            Some(_) if cast != *from => {
                let line = "--cast and --quantize: only one can be given";
                Err(AdminError::Options(line.into()))
            }
            Some(to) => to.schema(&from.decoded()).map_err(|error| {
                AdminError::Mismatch(format!("--quantize does not fit {origin}: {}", error.why))
            }),
        }
    }
}

/// Writes the builder methods for the [`VersionOptions`] in the given field.
macro_rules! version_setters {
    ($($field:ident).+) => {$crate::setters::setters! {
        /// Rounds the rows to this dtype, to nearest even. A value that overflows it is refused.
        pub fn cast(impl Into<Option<mneme_proto::schema::Dtype>>) in $($field).+;
        /// Quantizes the rows of a sealed version. All versions of a table have the same
        /// quantization. A row with a NaN or an infinity is refused, and so is one whose scale or
        /// bias overflows.
        pub fn quantize(impl Into<Option<mneme_proto::quantization::Quantization>>) in $($field).+;
        /// The shards of a new table, a power of two.
        pub fn shards(impl Into<Option<std::num::NonZeroU32>>) in $($field).+;
        /// Refuses a version with fewer rows, before anything is changed. By default it needs half
        /// as many as the table has.
        pub fn min_rows(u64) in $($field).+;
        /// Accepts a version that fails the [`VersionChecks`](mneme_client::VersionChecks): one
        /// that is empty, has too few rows, or brings NaN.
        pub fn force(bool) in $($field).+;
        /// Publishes only if the table has this version at that moment; 0 stands for none.
        pub fn if_version(impl Into<Option<u64>>) in $($field).+;
        /// Only stages the sealed version, for
        /// [`Table::publish`](mneme_client::blocking::Table::publish).
        pub fn no_publish(bool) in $($field).+;
        /// First releases the version that is kept for a rollback.
        pub fn replace_previous(bool) in $($field).+;
        /// The deadline of each step. `None` stands for
        /// [`LONG_STEP_DEADLINE`](crate::limits::LONG_STEP_DEADLINE).
        pub fn deadline(Option<std::time::Duration>) in $($field).+;
    }};
}

pub(crate) use version_setters;

//! What commands print with `--json`. New programs use [`mneme_admin::reports`].

use std::ops::Deref;

pub use mneme_admin::reports::{Description, Status, TableLine};
use mneme_client::{PathChoice, WhereReport, blocking};
use serde::Serialize;

/// A [`mneme_admin::reports::Whereabouts`] whose constructor returns an [`anyhow::Error`].
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Whereabouts(mneme_admin::reports::Whereabouts);

impl Whereabouts {
    /// Locates a key and measures the paths to it.
    ///
    /// # Errors
    /// As [`blocking::Table::where_key`].
    pub fn of(table: &blocking::Table, key: u64, configured: PathChoice) -> anyhow::Result<Self> {
        Ok(Self(mneme_admin::reports::Whereabouts::of(
            table, key, configured,
        )?))
    }
}

impl Deref for Whereabouts {
    type Target = mneme_admin::reports::Whereabouts;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl From<WhereReport> for Whereabouts {
    fn from(report: WhereReport) -> Self {
        Self(report.into())
    }
}

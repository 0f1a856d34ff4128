//! String ids for blocking callers.

use mneme_proto::frame::{Missing, PushMode, Status};

use super::{Loader, Table};
use crate::error::ClientError;
use crate::options::{PullOptions, PushOptions, PushReport, Values};
use crate::settings::PushSettings;
use crate::table::strings::by_ids;

impl Table {
    /// See [`crate::Table::pull_strings`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_strings(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        if options.missing == Missing::Init {
            return self.wait(self.inner.pull_strings(ids, out, options));
        }
        let pulled = self.pull(&self.inner.keys_of(ids)?, out, options);
        pulled.map_err(|error| by_ids(error, ids))
    }

    /// See [`crate::Table::pull_strings_f32`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_strings_f32(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        if options.missing == Missing::Init {
            return self.wait(self.inner.pull_strings_f32(ids, out, options));
        }
        let pulled = self.pull_f32(&self.inner.keys_of(ids)?, out, options);
        pulled.map_err(|error| by_ids(error, ids))
    }

    /// See [`crate::Table::push_strings`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn push_strings<'v>(
        &self,
        mode: PushMode,
        ids: &[impl AsRef<str>],
        values: impl Into<Values<'v>>,
        options: &PushOptions,
    ) -> Result<PushReport, ClientError> {
        self.wait(self.inner.push_strings(mode, ids, values, options))
    }

    /// See [`crate::Table::push_strings_with_settings`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn push_strings_with_settings<'v>(
        &self,
        mode: PushMode,
        ids: &[impl AsRef<str>],
        values: impl Into<Values<'v>>,
        settings: &PushSettings,
    ) -> Result<PushReport, ClientError> {
        self.wait(
            self.inner
                .push_strings_with_settings(mode, ids, values, settings),
        )
    }
}

impl Loader {
    /// See [`crate::Loader::put_strings`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn put_strings(&mut self, ids: &[impl AsRef<str>], rows: &[u8]) -> Result<(), ClientError> {
        super::drive::block_on(&self.runtime, self.inner.put_strings(ids, rows))
    }
}

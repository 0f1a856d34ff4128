//! The bodies of the blocking pulls. They enter the runtime only if neither mapped memory nor an
//! idle TCP connection can answer on the caller's thread.

use mneme_proto::frame::{Missing, Status};
use zerocopy::IntoBytes;

use super::Table;
use crate::error::ClientError;
use crate::options::PullOptions;
use crate::pull::check_missing;
use crate::pull::direct::DirectPull;
use crate::pull::in_place::FastPull;
use crate::table::strings::with_string_ids;

impl Table {
    #[inline]
    pub(crate) fn blocking_pull(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let mut statuses = vec![Status::Missing; keys.len()];
        self.pull_into(keys, out, &mut statuses, options)?;
        Ok(statuses)
    }

    #[inline]
    pub(crate) fn blocking_pull_into(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        let _span = self.inner.pull_span(keys).entered();
        // Rows that are mapped here need no runtime.
        let progress = match self.inner.try_pull_mapped(keys, out, statuses, options) {
            FastPull::Done(result, at_ns) => {
                self.driver.maintain(at_ns);
                return result;
            }
            FastPull::Partial(progress) => Some(progress),
            FastPull::Miss => None,
        };
        let table = &self.inner;
        let mut options = *options;
        if progress.is_none() {
            match table.pull_direct(keys, out, statuses, &options, &self.driver.busy) {
                DirectPull::Done => {
                    self.driver.called_directly();
                    return check_missing(keys, statuses, options.missing);
                }
                DirectPull::Failed(took) => {
                    options.deadline = Some(table.deadline_of(&options).saturating_sub(took));
                }
                DirectPull::Skipped => {}
            }
        }
        self.driver
            .busy_poll(table.finish_pull(keys, out, statuses, &options, progress))
    }

    #[inline]
    pub(crate) fn blocking_pull_f32(
        &self,
        keys: &[u64],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let Some(widening) = self.inner.widening(keys.len(), out.len(), options)? else {
            return self.pull(keys, out.as_mut_bytes(), options);
        };
        let mut rows = widening.rows();
        let statuses = self.pull(keys, &mut rows, options)?;
        widening.widen(&rows, out);
        Ok(statuses)
    }

    #[inline]
    pub(crate) fn blocking_pull_strings(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        if options.missing == Missing::Init {
            return self
                .driver
                .busy_poll(self.inner.pull_strings(ids, out, options));
        }
        let pulled = self.pull(&self.inner.keys_of(ids)?, out, options);
        pulled.map_err(|error| with_string_ids(error, ids))
    }

    #[inline]
    pub(crate) fn blocking_pull_strings_f32(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        if options.missing == Missing::Init {
            return self
                .driver
                .busy_poll(self.inner.pull_strings_f32(ids, out, options));
        }
        let pulled = self.pull_f32(&self.inner.keys_of(ids)?, out, options);
        pulled.map_err(|error| with_string_ids(error, ids))
    }
}

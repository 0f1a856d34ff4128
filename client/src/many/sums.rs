//! Pulls of the sums of bags of rows.

use std::time::Duration;

use mneme_host::clock;
use mneme_proto::frame::{Missing, Status};
use mneme_proto::pooling::add;

use super::Keys;
use crate::error::ClientError;
use crate::options::PullOptions;
use crate::room::check_room;
use crate::table::Table;

impl Table {
    /// Runs a [`crate::TablePull::sums`].
    pub(super) async fn pull_sums(
        &self,
        keys: Keys<'_>,
        offsets: &[usize],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let (count, dim) = (keys.len(), self.spec().schema.dim() as usize);
        check_room(count + offsets.len(), size_of::<usize>())?;
        let bounds = [offsets, &[count]].concat();
        if bounds[0] != 0 || !bounds.is_sorted() {
            let wanted = format!("offsets that ascend from 0 to at most {count}");
            let found = "other offsets".into();
            return Err(ClientError::shape("the pull", found, wanted));
        } else if out.len() != offsets.len() * dim {
            let found = format!("{} numbers", out.len());
            let wanted = format!("{} x {dim} numbers", offsets.len());
            return Err(ClientError::shape("the buffer", found, wanted));
        }
        let until = self.cluster().deadline(options.deadline);
        let mut options = PullOptions {
            with_state: false,
            ..*options
        };
        let hashed;
        let numbers = match keys {
            Keys::Numbers(keys) => Some(keys),
            // A new row needs its id, which only a push can carry.
            Keys::Strings(_) if options.missing == Missing::Init => None,
            Keys::Strings(ids) => {
                hashed = self.keys_of(ids)?;
                Some(&hashed[..])
            }
        };
        if let Some(numbers) = numbers {
            let mut statuses = vec![Status::Missing; count];
            let mut args = self.pull_args(numbers, &mut [], &mut statuses, &options);
            if args.sum_at_nodes(&bounds, out).await.is_some() {
                return Ok(statuses);
            }
        }
        let left = until.saturating_duration_since(clock::now());
        options.deadline = Some(left.max(Duration::from_micros(1)));
        check_room(count, dim * size_of::<f32>())?;
        let mut rows = vec![0.0; count * dim];
        let statuses = match keys {
            Keys::Numbers(keys) => self.pull_f32(keys, &mut rows, &options).await?,
            Keys::Strings(ids) => self.pull_strings_f32(ids, &mut rows, &options).await?,
        };
        out.fill(0.0);
        for (sum, bag) in out.chunks_exact_mut(dim).zip(bounds.windows(2)) {
            let own = rows[bag[0] * dim..bag[1] * dim].chunks_exact(dim);
            own.for_each(|row| add(sum, row, None));
        }
        Ok(statuses)
    }
}

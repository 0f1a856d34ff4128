//! Pulls of the sums of bags of rows.

use std::time::Duration;

use mneme_host::clock;
use mneme_proto::frame::{Missing, Status};
use mneme_proto::pooling::add;

use super::Keys;
use crate::error::ClientError;
use crate::limits::SUMS_SAVE_BYTES_MIN;
use crate::options::PullOptions;
use crate::room::check_room;
use crate::table::Table;
use crate::table::strings::with_string_ids;

/// The bags of one pull.
#[derive(Debug)]
pub(super) struct Bags {
    /// Where each bag begins, and then the number of keys.
    bounds: Vec<usize>,
    /// Whether sums from the nodes would save enough bytes.
    pub(super) is_for_nodes: bool,
    /// The size of the whole call, if the time of these sums stands for that of the call.
    pub(super) call_bytes: Option<u64>,
    /// The row of each key, if the client adds them up.
    pub(super) rows: Vec<f32>,
}

impl Bags {
    /// `numbers` is the length of the buffer for the sums.
    pub(super) fn new(offsets: &[usize], keys: usize, numbers: usize) -> Self {
        let sum_bytes = numbers / offsets.len().max(1) * size_of::<f32>();
        let saved = keys.saturating_sub(offsets.len()).saturating_mul(sum_bytes);
        Self {
            bounds: [offsets, &[keys]].concat(),
            is_for_nodes: saved >= SUMS_SAVE_BYTES_MIN,
            call_bytes: None,
            rows: Vec::new(),
        }
    }

    fn keys(&self) -> usize {
        self.bounds[self.bounds.len() - 1]
    }

    /// Checks the offsets, and that a buffer of so many `numbers` fits the sums.
    pub(super) fn check(&self, table: &Table, numbers: usize) -> Result<(), ClientError> {
        let (count, dim) = (self.bounds.len() - 1, table.spec().schema.dim() as usize);
        if self.bounds[0] != 0 || !self.bounds.is_sorted() {
            let wanted = format!("offsets that ascend from 0 to at most {}", self.keys());
            let found = "other offsets".into();
            Err(ClientError::shape("the pull", found, wanted))
        } else if numbers != count * dim {
            let found = format!("{numbers} numbers");
            let wanted = format!("{count} x {dim} numbers");
            Err(ClientError::shape("the buffer", found, wanted))
        } else {
            Ok(())
        }
    }

    /// Returns the buffer for the rows of all keys.
    pub(super) fn make_room(&mut self, table: &Table) -> Result<&mut [f32], ClientError> {
        let dim = table.spec().schema.dim() as usize;
        check_room(self.keys(), dim * size_of::<f32>())?;
        self.rows = vec![0.0; self.keys() * dim];
        Ok(&mut self.rows)
    }

    /// Adds up the rows of each bag in order.
    pub(super) fn add_up(&self, out: &mut [f32]) {
        out.fill(0.0);
        let Some(dim) = out.len().checked_div(self.bounds.len() - 1) else {
            return;
        };
        let mut rows = self.rows.chunks_exact(dim);
        for (sum, [first, end]) in out.chunks_exact_mut(dim).zip(self.bounds.array_windows()) {
            (rows.by_ref().take(end - first)).for_each(|row| add(sum, row, None));
        }
    }
}

impl Table {
    /// Runs a [`crate::TablePull::sums`] on its own.
    pub(super) async fn pull_sums(
        &self,
        keys: Keys<'_>,
        bags: &mut Bags,
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        check_room(keys.len(), size_of::<usize>())?;
        bags.check(self, out.len())?;
        let until = self.cluster().deadline(options.deadline);
        let mut options = PullOptions {
            with_state: false,
            ..*options
        };
        let hashed;
        let numbers = match keys {
            _ if !bags.is_for_nodes => None,
            Keys::Numbers(keys) => Some(keys),
            // A new row needs its id, which only a push can carry.
            Keys::Strings(_) if options.missing == Missing::Init => None,
            Keys::Strings(ids) => {
                hashed = self.keys_of(ids)?;
                Some(&hashed[..])
            }
        };
        if let Some(numbers) = numbers {
            let mut statuses = vec![Status::Missing; keys.len()];
            let mut args = self.pull_args(numbers, &mut [], &mut statuses, &options);
            if let Some(summed) = args.sum_in_place(&bags.bounds, out) {
                return summed.map(|()| statuses).map_err(|error| match keys {
                    Keys::Numbers(_) => error,
                    Keys::Strings(ids) => with_string_ids(error, ids),
                });
            }
            if args
                .sum_at_nodes(&bags.bounds, out, bags.call_bytes)
                .await
                .is_some()
            {
                return Ok(statuses);
            }
        }
        let left = until.saturating_duration_since(clock::now());
        options.deadline = Some(left.max(Duration::from_micros(1)));
        let rows = bags.make_room(self)?;
        let statuses = match keys {
            Keys::Numbers(keys) => self.pull_f32(keys, rows, &options).await?,
            Keys::Strings(ids) => self.pull_strings_f32(ids, rows, &options).await?,
        };
        bags.add_up(out);
        Ok(statuses)
    }
}

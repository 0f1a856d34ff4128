//! Cuts one table's pull into ranges of its keys, and joins their outcomes.

use std::time::Duration;

use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashSet;

use super::{Outcome, PullArgs, check_missing};
use crate::clock::now_ns;
use crate::error::{ClientError, Unavailable};
use crate::limits::REPEATS_SAMPLED_KEYS;
use crate::options::{Out, PathChoice};

impl PullArgs<'_> {
    /// Whether a thread that ends with the call may make the pull. RDMA READs need no core, and
    /// their queue pairs belong to a thread. While calls are late, the gate has to time whole ones.
    pub(crate) fn may_spread(&self) -> bool {
        let may_be_rdma = matches!(self.options.path, PathChoice::Auto | PathChoice::Rdma);
        !(may_be_rdma && self.puller.map.router().offers_rdma
            || self.puller.cluster.overloads.is_watching(now_ns()))
    }

    /// The pulls of so many ranges, each with its first position. `None` if it should stay whole.
    pub(crate) fn split(
        &mut self,
        count: usize,
    ) -> Option<impl Iterator<Item = (usize, PullArgs<'_>)>> {
        let Self {
            puller,
            keys,
            options,
            within,
            skips_cache,
            is_elsewhere,
            ..
        } = *self;
        let (row_bytes, step) = (
            options.row_bytes(&puller.map.router()),
            keys.len().div_ceil(count),
        );
        let fits = keys.len().checked_mul(row_bytes) == Some(self.out.rows.len())
            && keys.len() == self.out.statuses.len();
        if !fits || self.is_partial || self.read.is_some() || has_many_repeats(keys, step) {
            return None;
        }
        let outs =
            (self.out.rows.chunks_mut(step * row_bytes)).zip(self.out.statuses.chunks_mut(step));
        let piece = move |(keys, (rows, statuses))| PullArgs {
            puller,
            keys,
            out: Out {
                rows,
                statuses,
                row_bytes,
            },
            options,
            within,
            is_partial: false,
            is_range: true,
            skips_cache,
            has_call: false,
            is_elsewhere,
            read: None,
        };
        Some(
            (0..)
                .step_by(step)
                .zip(keys.chunks(step).zip(outs).map(piece)),
        )
    }

    /// The outcome that the whole pull would have had, from those of [`PullArgs::split`].
    pub(crate) fn join(&self, outcomes: Vec<(usize, Outcome)>) -> Outcome {
        if (outcomes.iter()).any(|(_, own)| own.as_ref().is_err_and(ClientError::is_interrupt)) {
            return Err(ClientError::Interrupted);
        }
        let mut unserved: Option<Unavailable> = None;
        for (first, outcome) in outcomes {
            let mut own = match outcome {
                Ok(_) | Err(ClientError::Refused(Refusal::MissingKeys { .. })) => continue,
                Err(ClientError::Unavailable(own)) => own,
                Err(other) => return Err(other),
            };
            let faults = std::mem::take(&mut own.faults);
            let all = &mut unserved.get_or_insert(own).faults;
            for mut fault in faults {
                (fault.positions.iter_mut()).for_each(|at| *at += first as u32);
                match (all.iter_mut())
                    .find(|own| (&own.node, &own.why) == (&fault.node, &fault.why))
                {
                    Some(same) => same.positions.append(&mut fault.positions),
                    None => all.push(fault),
                }
            }
        }
        unserved.map_or(Ok(()), |own| Err(ClientError::Unavailable(own)))?;
        check_missing(self.keys, self.out.statuses, self.options.missing).map(|()| Vec::new())
    }

    /// Counts the ranges as one pull.
    pub(crate) fn count_joined(&self, took: Duration, has_failed: bool) {
        let is_slow = took >= self.puller.cluster.calls.slow_after.min(self.within);
        self.puller.counts.pulls.count(self.keys.len(), took);
        self.puller.counts.pulls.count_trouble(is_slow, has_failed);
    }
}

/// Whether ranges of `step` keys would transfer a quarter more rows than one pull, in which a
/// repeated key travels once. It looks at all occurrences of a sample of the keys.
fn has_many_repeats(keys: &[u64], step: usize) -> bool {
    let mask = (keys.len() / REPEATS_SAMPLED_KEYS).next_power_of_two() as u64 - 1;
    let (mut all, mut in_ranges) = (FxHashSet::<&u64>::default(), 0);
    for range in keys.chunks(step) {
        let own = FxHashSet::from_iter(range.iter().filter(|key| mix64(**key) & mask == 0));
        in_ranges += own.len();
        all.extend(own);
    }
    in_ranges * 4 > all.len() * 5
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeats_across_ranges_count() {
        let keys = |key: fn(u64) -> u64| Vec::from_iter((0..100_000).map(key));
        assert!(!has_many_repeats(&keys(|at| at), 25_000));
        assert!(!has_many_repeats(&keys(|at| at / 8), 25_000));
        assert!(has_many_repeats(&keys(|at| at % 50_000), 25_000));
    }
}

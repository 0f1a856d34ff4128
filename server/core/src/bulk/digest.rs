//! Sums the hashes of a table's rows, to check whether the table equals a snapshot. The sum does
//! not depend on how the rows were written or sharded.

use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{row_hash, state_hash};

use crate::limits::SCAN_BYTES_MAX;
use crate::parallel::parallel_map;
use crate::tables::{Source, Table};

/// Sums the row hashes of `shards`. A mutable shard's lock is released between batches of rows.
pub fn of_shards(
    table: &Table,
    generation: TableGeneration,
    shards: &[ShardIndex],
    with_state: bool,
) -> Result<u64, Refusal> {
    let of_shard = |shard: &ShardIndex| {
        let mut sum = 0_u64;
        let add = |sum: &mut u64, local_key: u64, row: &[u8], state: &[u8]| {
            let key = table.rules.key_of(shard.0, local_key);
            if Some(key) != table.rules.padding_key {
                let state = state_hash(key, if with_state { state } else { &[] });
                *sum = sum.wrapping_add(row_hash(key, row)).wrapping_add(state);
            }
        };
        match table.current_source(generation, *shard)? {
            Source::Sealed(sealed) => {
                let rows_max = SCAN_BYTES_MAX.div_ceil(sealed.row_bytes() + size_of::<u64>());
                let mut cursor = Some(0);
                while let Some(from) = cursor {
                    let each = |local_key, row: &[u8]| add(&mut sum, local_key, row, &[]);
                    mneme_host::progress::note();
                    let walked = sealed.each_from(from, rows_max, each);
                    cursor = walked.map_err(|bad| table.bad_block(shard.0, &bad))?;
                }
            }
            Source::Mutable(mutable) => loop {
                let region = mutable.core().rows().header().generation;
                let is_complete = mutable.visit_rows(
                    |core| !core.is_replaced() && core.rows().header().generation == region,
                    |row| add(&mut sum, row.local_key, row.values, row.state),
                );
                if is_complete {
                    break;
                }
                if mutable.core().is_replaced() {
                    return Err(Refusal::NotServed { shard: *shard });
                }
                // Start over: the shard has moved to a new region, where slots differ.
                sum = 0;
            },
        }
        Ok::<_, Refusal>(sum)
    };
    let sums = parallel_map(shards, of_shard)?;
    Ok(sums.into_iter().fold(0, u64::wrapping_add))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// A reset may be waiting for the shard's memory.
    #[test]
    fn a_dropped_shard_is_not_read() {
        let table = testing::table(1, testing::spec("t"));
        let (shard, rows) = table.shards().next().unwrap();
        let sum = || of_shards(&table, TableGeneration(0), &[shard], false);
        assert_eq!(sum(), Ok(0));
        rows.replace(rows.began);
        assert_eq!(sum(), Err(Refusal::NotServed { shard }));
    }
}

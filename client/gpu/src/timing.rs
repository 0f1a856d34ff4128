//! Times lookups in a graph, for programs that have no CUDA code of their own.

use std::time::Duration;

use zerocopy::IntoBytes;

use crate::arrays::{Form, Ids, Out};
use crate::device::{Buffer, OwnStream};
use crate::error::GpuError;
use crate::lookup::{Lookup, Way};

/// Looks up `keys` of a lookup's only source, `batch` of them at a time, and repeats that `times`
/// times. Returns the time of one lookup, and the stored rows.
///
/// # Errors
/// Those of the lookups.
pub fn time_replays(
    lookup: &Lookup,
    keys: &[u64],
    batch: usize,
    times: usize,
) -> Result<(Duration, Vec<u8>), GpuError> {
    let device = lookup.shared.slot.device;
    let row_bytes = lookup.row_bytes(0, Form::Stored).unwrap_or_default();
    let stream = OwnStream::new(device)?;
    let ids = Buffer::new(device, size_of_val(keys))?;
    ids.write(keys.as_bytes(), &stream)?;
    let rows = Buffer::new(device, keys.len() * row_bytes)?;
    let lookups = keys.len() / batch;
    let launch = || {
        (0..lookups)
            .map(|at| (at * batch) as u64)
            .try_for_each(|first| {
                let ids = Ids::i64(ids.address + first * 8, batch);
                let out = Out::new(0, rows.address + first * row_bytes as u64, Form::Stored);
                // SAFETY: the arrays have these sizes, and last until the stream has been read.
                unsafe { lookup.run(stream.stream(), &[ids], None, &[out]) }
            })
    };
    let took = if lookup.ways()? == [Way::Host] {
        let begun = std::time::Instant::now();
        (0..times)
            .try_for_each(|_| launch())
            .map(|()| begun.elapsed())
    } else {
        (stream.time_capture(1, launch)).and_then(|_| stream.time_capture(times, launch))
    };
    let rows = rows.read(&stream)?;
    lookup.check()?;
    Ok((took? / (times * lookups) as u32, rows))
}

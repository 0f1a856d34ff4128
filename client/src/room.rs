//! Turns a request that is too large for memory into an error. A failed allocation would abort the
//! process, so each call asks first for the buffers that grow with its arguments.

use crate::error::ClientError;
use crate::limits::ROOM_CHECKED_FROM_BYTES;

/// Checks that `count` items of `bytes` each can be allocated now. It is also for bindings.
///
/// # Errors
/// [`ClientError::OutOfMemory`].
#[doc(hidden)]
#[inline(always)]
pub fn check_room(count: usize, bytes: usize) -> Result<(), ClientError> {
    match count.saturating_mul(bytes) {
        ..ROOM_CHECKED_FROM_BYTES => Ok(()),
        bytes => try_to_allocate(bytes),
    }
}

#[cold]
#[inline(never)]
fn try_to_allocate(bytes: usize) -> Result<(), ClientError> {
    let mut trial = Vec::<u8>::new();
    let reserved = trial.try_reserve_exact(bytes);
    // An allocation that is never used could be optimized away.
    std::hint::black_box(&trial);
    let bytes = bytes as u64;
    reserved.map_err(|_| ClientError::OutOfMemory { bytes })
}

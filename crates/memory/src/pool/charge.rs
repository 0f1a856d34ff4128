//! Counts memory that is allocated outside any region against a pool's limit.

use std::sync::Arc;

use super::{Pool, PoolError, Reservation};

/// Bytes that count against a pool until this is dropped. The `Default` value counts against none.
#[derive(Debug, Default)]
pub struct Charge {
    _taken: Option<Reservation>,
}

impl Charge {
    /// Counts `bytes` against `pool`.
    ///
    /// # Errors
    /// [`PoolError::Full`]; nothing is taken.
    pub fn new(pool: &Arc<Pool>, bytes: u64) -> Result<Self, PoolError> {
        let _taken = Some(pool.take(bytes)?);
        Ok(Self { _taken })
    }
}

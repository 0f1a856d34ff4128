//! Probes the system calls that regions need, so that a node fails at start instead of at a push.

use std::io;

use crate::limits::{EXTENT_BYTES, INDEX_FILE_OFFSET};
use crate::pool::region::Region;
use crate::pool::span::Piece;
use crate::pool::{Pool, PoolError};
use crate::spec::PoolSpec;

/// The results of the steps that a node can do without.
#[derive(Debug)]
pub struct Optional {
    /// Making a descriptor for a client that reads in place.
    pub sharing: io::Result<()>,
    /// Freeing a part of a region.
    pub punching: io::Result<()>,
}

/// Creates, uses and frees one page of a DRAM region. The file size limit must allow
/// [`crate::REGION_FILE_BYTES`].
///
/// # Errors
/// The error of a step that is required to store rows.
pub fn run() -> Result<Optional, PoolError> {
    let pool = Pool::open(PoolSpec::dram(EXTENT_BYTES))?;
    let region = Region::create(&pool, "mneme-trial")?;
    let page = pool.page_bytes();
    let mut piece = Piece::map(&region, INDEX_FILE_OFFSET, pool.take(page)?)?;
    piece.populate_step(page)?;
    Ok(Optional {
        sharing: region.share().map(drop),
        punching: piece.span().give_back(0, page),
    })
}

//! Tries on one page what regions need of the kernel, so that a node need not find out at a push.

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

/// Takes a region of DRAM through its life. The process must be allowed files of
/// [`crate::REGION_FILE_BYTES`].
///
/// # Errors
/// The step without which no row can be stored.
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

//! Engram lookups.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_int, c_void};
use std::ptr::null_mut;
use std::sync::Arc;

use mneme_client::{Tokens, Vocabulary, blocking};

use crate::error::{Error, Result, boundary};
use crate::foreign;
use crate::handle::{self, Handle, Slot};
use crate::job::{Completion, mneme_completion, mneme_job, start};
use crate::pull::{Pull, mneme_pull_options};
use crate::table::{Table, mneme_table};

/// Finds the rows of an Engram table by token ids. They are ordered by layer, then by the wanted
/// tokens of all texts, then by head.
pub type mneme_engram = Handle<Engram>;

/// In place of a layer's number in the model: all layers of the table.
pub const MNEME_ALL_LAYERS: u32 = 0xffff_ffff;

/// The caller has applied the table's vocabulary map to its token ids.
pub const MNEME_ENGRAM_COMPRESSED: u32 = 1;

/// A table with a vocabulary map needs either that map or `MNEME_ENGRAM_COMPRESSED`.
#[repr(C)]
#[derive(Default)]
pub struct mneme_engram_options {
    size: u32,
    /// Any of `MNEME_ENGRAM_*`.
    flags: u32,
    /// The compressed id of each token. It is copied.
    vocabulary_map: *const i64,
    vocabulary_count: usize,
}

/// A lookup of all layers has `layers * tokens * heads` rows.
#[repr(C)]
pub struct mneme_engram_info {
    size: u32,
    layers: u32,
    /// The rows of one token in one layer.
    heads: u32,
    row_bytes: u32,
}

/// The token ids of one text.
#[repr(C)]
pub struct mneme_text {
    /// A negative id marks a position without a token.
    ids: *const i64,
    count: usize,
    /// The leading ids that get no rows: 0 to prefill, `count - 1` to decode.
    context: usize,
}

/// Prepares lookups in a table that `mneme engram` has made.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_open(
    table: *const mneme_table,
    options: *const mneme_engram_options,
    engram: *mut *mut mneme_engram,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("engram", engram, || {
            let table = Arc::clone(handle::get("table", table)?);
            let options = foreign::options("options", options)?;
            let map = options.vocabulary_map.cast();
            let map = foreign::slice("vocabulary_map", map, options.vocabulary_count)?;
            let inner = table.inner.engram(vocabulary(options.flags, map)?)?;
            Ok(Engram { inner, table })
        })
    }
}

/// Closes the handle. Its jobs go on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_close(engram: *mut mneme_engram) {
    // SAFETY: the conventions.
    unsafe { handle::close(engram) }
}

/// Fills `info`, whose `size` must be set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_get_info(
    engram: *const mneme_engram,
    info: *mut mneme_engram_info,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let shape = handle::get("engram", engram)?.inner.shape(&[], None)?;
        let own = mneme_engram_info {
            size: 0,
            layers: shape.layers as u32,
            heads: shape.heads as u32,
            row_bytes: shape.row_bytes as u32,
        };
        foreign::fill("info", info, own)
    })
}

/// Computes the row ids of `count` texts, for a view or a push.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_row_ids(
    engram: *const mneme_engram,
    texts: *const mneme_text,
    count: usize,
    layer: u32,
    row_ids: *mut u64,
    row_id_count: usize,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let ids = handle::get("engram", engram)?.row_ids(texts, count, layer)?;
        let mut output = foreign::output("row_ids", row_ids, row_id_count, ids.len())?;
        output.as_mut().copy_from_slice(&ids);
        Ok(())
    })
}

/// Pulls the rows of `count` texts.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_lookup(
    engram: *const mneme_engram,
    texts: *const mneme_text,
    count: usize,
    layer: u32,
    rows: *mut c_void,
    rows_bytes: usize,
    options: *const mneme_pull_options,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let engram = handle::get("engram", engram)?;
        let table = &engram.table;
        let options = foreign::options("options", options)?;
        let ids = engram.row_ids(texts, count, layer)?;
        Pull::new(
            &table.format,
            ids.len(),
            rows,
            rows_bytes,
            null_mut(),
            &options,
        )?
        .run(table, &ids)
    })
}

/// Starts `mneme_engram_lookup` as a job: see `mneme_pull_async`. The texts are read at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_engram_prefetch(
    engram: *const mneme_engram,
    texts: *const mneme_text,
    count: usize,
    layer: u32,
    rows: *mut c_void,
    rows_bytes: usize,
    options: *const mneme_pull_options,
    completion: *const mneme_completion,
    job: *mut *mut mneme_job,
) -> c_int {
    // SAFETY: the conventions. The buffer lasts until the job ends, which drops the pull.
    boundary(|| unsafe {
        let slot = Slot::optional("job", job)?;
        let engram = handle::get("engram", engram)?;
        let table = Arc::clone(&engram.table);
        let options = foreign::options("options", options)?;
        let ids = engram.row_ids(texts, count, layer)?;
        let pull = Pull::new(
            &table.format,
            ids.len(),
            rows,
            rows_bytes,
            null_mut(),
            &options,
        )?;
        start(table, ids, pull, Completion::new(completion)?, slot)
    })
}

pub struct Engram {
    pub inner: blocking::Engram,
    pub table: Arc<Table>,
}

impl Engram {
    /// # Safety
    /// `texts` and their ids follow the conventions.
    unsafe fn row_ids(
        &self,
        texts: *const mneme_text,
        count: usize,
        layer: u32,
    ) -> Result<Vec<u64>> {
        let mut tokens = Vec::new();
        // SAFETY: the same contract.
        for text in unsafe { foreign::slice("texts", texts, count)? } {
            let Some(wanted) = text.count.checked_sub(text.context) else {
                let index = tokens.len();
                return Err(Error::invalid(format!(
                    "texts[{index}]: `context` exceeds `count`"
                )));
            };
            // SAFETY: the same contract.
            let ids = unsafe { foreign::slice("ids", text.ids, text.count)? };
            tokens.push(Tokens::last(ids, wanted));
        }
        let layer = (layer != MNEME_ALL_LAYERS).then_some(layer);
        Ok(self.inner.row_ids(&tokens, layer)?)
    }
}

fn vocabulary(flags: u32, map: &[u64]) -> Result<Vocabulary> {
    foreign::check_flags(flags, MNEME_ENGRAM_COMPRESSED, "MNEME_ENGRAM_")?;
    match (flags & MNEME_ENGRAM_COMPRESSED != 0, map) {
        (false, []) => Ok(Vocabulary::Plain),
        (false, map) => Ok(Vocabulary::Map(map.into())),
        (true, []) => Ok(Vocabulary::Compressed),
        (true, _) => Err(Error::invalid(
            "give `vocabulary_map` or MNEME_ENGRAM_COMPRESSED, not both",
        )),
    }
}

//! Views.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_int, c_void};
use std::ptr::null;

use mneme_client::View;

use crate::error::{Error, boundary};
use crate::foreign;
use crate::handle::{self, Handle};
use crate::table::mneme_table;

/// One version of a sealed dense table, mapped read-only from nodes on this host or from a shared
/// device. Later publishes do not change it.
pub type mneme_view = Handle<View>;

/// Leave out the shards that this host cannot reach, instead of failing.
pub const MNEME_VIEW_PARTIAL: u32 = 1;

/// Where the rows are. With `block = row / block_rows`, a row is in shard `block % shards`, at
/// `(block / shards * block_rows + row % block_rows) * stride_bytes`.
#[repr(C)]
pub struct mneme_view_info {
    size: u32,
    /// A power of two.
    shards: u32,
    /// A power of two.
    block_rows: u64,
    /// The bytes of a row, rounded up to a multiple of 8.
    stride_bytes: u64,
    rows: u64,
    /// The number of the version.
    generation: u64,
}

/// Maps the published version. `flags` has any of `MNEME_VIEW_*`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_view_open(
    table: *const mneme_table,
    flags: u32,
    view: *mut *mut mneme_view,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("view", view, || {
            let table = &handle::get("table", table)?.inner;
            foreign::check_flags(flags, MNEME_VIEW_PARTIAL, "MNEME_VIEW_")?;
            match flags & MNEME_VIEW_PARTIAL {
                0 => Ok(table.view()?),
                _ => Ok(table.partial_view()?),
            }
        })
    }
}

/// Unmaps the rows, and lets their nodes release them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_view_close(view: *mut mneme_view) {
    // SAFETY: the conventions.
    unsafe { handle::close(view) }
}

/// Fills `info`, whose `size` must be set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_view_get_info(
    view: *const mneme_view,
    info: *mut mneme_view_info,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let view = handle::get_inherited("view", view)?;
        let own = mneme_view_info {
            size: 0,
            shards: view.spec().shards,
            block_rows: view.layout().block_rows(),
            stride_bytes: view.stride_bytes() as u64,
            rows: view.layout().rows(),
            generation: view.generation().0,
        };
        foreign::fill("info", info, own)
    })
}

/// A shard's address, aligned to 4 KiB, and its rows. They are NULL and 0 for a shard that is empty
/// or was left out.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_view_get_shard(
    view: *const mneme_view,
    shard: u32,
    address: *mut *const c_void,
    rows: *mut u64,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let view = handle::get_inherited("view", view)?;
        if shard >= view.spec().shards {
            return Err(Error::invalid(format!("the view has no shard {shard}")));
        }
        let first = view.shard(shard);
        let count = first.map_or(0, |_| view.layout().rows_of_shard(shard));
        foreign::checked("address", address)?.write(first.unwrap_or(null()).cast());
        foreign::checked("rows", rows)?.write(count);
        Ok(())
    })
}

/// 1 while the memory holds the version and may be read, and then 0. Use rows only if this
/// returns 1 after they were read.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_view_is_valid(view: *const mneme_view) -> c_int {
    let mut is_valid = false;
    boundary(|| {
        // SAFETY: the conventions.
        is_valid = unsafe { handle::get_inherited("view", view)? }.is_valid();
        Ok(())
    });
    is_valid.into()
}

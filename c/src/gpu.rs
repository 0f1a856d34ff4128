//! Lookups on a CUDA stream.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_int, c_void};
use std::sync::{Arc, Mutex};

use ::mneme_gpu::{
    Count, Form, GpuError, Ids, Lookup, LookupOptions, Out, Pending, Source, Stream, Way,
};
use mneme_host::sync::lock;

use crate::engram::mneme_engram;
use crate::error::{
    Error, MNEME_ERROR_DEADLINE, MNEME_ERROR_INVALID, MNEME_ERROR_NO_GPU, MNEME_ERROR_OTHER,
    MNEME_ERROR_OUT_OF_RANGE, MNEME_ERROR_UNAVAILABLE, Result, boundary,
};
use crate::foreign;
use crate::handle::{self, Handle};
use crate::pull::missing;
use crate::table::{Table, mneme_table};

/// Looks rows up on a CUDA stream, from ids in GPU memory into GPU memory. The host never waits,
/// and a CUDA graph can capture the calls. One lookup is under way at a time: streams or graphs
/// that may overlap each need their own. Streams belong to the GPU's primary context, as the
/// runtime's do.
pub type mneme_gpu_lookup = Handle<GpuLookup>;

/// The GPU reads a sealed dense table in a node's memory.
pub const MNEME_GPU_WAY_DIRECT: u32 = 0;
/// A thread pulls the rows when the stream gets to the lookup, and the GPU waits for them.
pub const MNEME_GPU_WAY_ORDERED: u32 = 1;
/// The caller waits for the stream and the pull, so a capture is refused.
pub const MNEME_GPU_WAY_HOST: u32 = 2;

/// The caller uses `mneme_gpu_lookup_check` before it uses results. A failed lookup then writes
/// NaN, or zeros for integers. Without this flag it traps, which ends the CUDA context.
pub const MNEME_GPU_CHECKED: u32 = 1;

/// The options of a lookup.
#[repr(C)]
#[derive(Default)]
pub struct mneme_gpu_options {
    size: u32,
    /// `MNEME_GPU_CHECKED`, or 0.
    flags: u32,
    /// The GPU's ordinal.
    device: u32,
    /// One of `MNEME_GPU_WAY_*`: the fastest way that may be taken.
    way: u32,
    /// One of `MNEME_MISSING_*`.
    missing: u32,
    reserved: u32,
    /// How long after its beginning a lookup fails.
    deadline_us: u64,
}

/// One input of a lookup. It has a table or an Engram layer.
#[repr(C)]
pub struct mneme_gpu_source {
    table: *const mneme_table,
    /// The ids are tokens, which the GPU hashes for `layer`. Each gets a row for each head.
    engram: *const mneme_engram,
    /// The most ids that get rows in one lookup.
    max_ids: usize,
    /// Unless `rows` is 0, id 0 is `first_row` of a dense table, and ids end at `rows`.
    first_row: u64,
    rows: u64,
    /// An id that gives zeros without a read, or NULL.
    padding_id: *const i64,
    /// A token that n-grams do not reach back to, or NULL.
    eos: *const i64,
    layer: u32,
    reserved: u32,
}

/// The ids of one source: `entries` runs of `length` ids. For an Engram layer, a run is a text.
#[repr(C)]
pub struct mneme_gpu_ids {
    ids: *const c_void,
    /// 0 leaves the source out.
    entries: usize,
    /// 0 means 1.
    length: usize,
    /// The ids from the start of one run to that of the next. 0 means `length`.
    stride: usize,
    /// The leading tokens of each text that get no rows.
    context: u32,
    /// 4 or 8.
    id_bytes: u32,
}

/// The stored bytes of each row, as `mneme_pull` gives them.
pub const MNEME_GPU_FORM_STORED: u32 = 0;
/// The values, also of quantized rows. With the planes `weight` and `scale`, their products.
pub const MNEME_GPU_FORM_F32: u32 = 1;
pub const MNEME_GPU_FORM_F16: u32 = 2;
pub const MNEME_GPU_FORM_BF16: u32 = 3;
/// The stored bytes of the first plane, and those of the others.
pub const MNEME_GPU_FORM_FIRST_PLANE: u32 = 4;
pub const MNEME_GPU_FORM_OTHER_PLANES: u32 = 5;

/// Where the rows of one source go, in the order of its ids.
#[repr(C)]
pub struct mneme_gpu_out {
    rows: *mut c_void,
    /// The bytes between the rows of adjacent runs, and between those within a run. For an Engram
    /// layer, between those of tokens and of heads. If both are 0, the rows are adjacent.
    outer_stride: usize,
    inner_stride: usize,
    /// The source's index.
    source: u32,
    /// One of `MNEME_GPU_FORM_*`.
    form: u32,
}

/// Creates a lookup for up to 64 sources of one client. It tries each way, and returns when the
/// tables that the GPU can read are registered with it. After `MNEME_ERROR_NO_GPU`, use
/// `mneme_pull`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_open(
    sources: *const mneme_gpu_source,
    count: usize,
    options: *const mneme_gpu_options,
    lookup: *mut *mut mneme_gpu_lookup,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("lookup", lookup, || {
            let options = foreign::options("options", options)?.checked()?;
            let given = foreign::slice("sources", sources, count)?.iter();
            let (tables, sources): (Vec<_>, _) =
                given.map(|own| own.source()).collect::<Result<_>>()?;
            let first: &Arc<Table> = tables
                .first()
                .ok_or_else(|| Error::invalid("`sources` is empty"))?;
            let inner = Lookup::new(&first.connection.client, sources, &options)?;
            Ok(GpuLookup {
                pending: Mutex::default(),
                inner,
                tables,
            })
        })
    }
}

/// Closes the handle. Graphs and queued lookups go on working while their client is open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_close(lookup: *mut mneme_gpu_lookup) {
    // SAFETY: the conventions.
    unsafe { handle::close(lookup) }
}

/// Puts a lookup on a `cudaStream_t`. `ids` has an entry for each source. `entries` is NULL, or a
/// number in GPU memory: then only so many runs are looked up, and the others give zeros. It fails
/// without a launch if an earlier lookup has failed: see `mneme_gpu_lookup_check`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_run(
    lookup: *const mneme_gpu_lookup,
    stream: *mut c_void,
    ids: *const mneme_gpu_ids,
    entries: *const i32,
    outs: *const mneme_gpu_out,
    out_count: usize,
) -> c_int {
    // SAFETY: the conventions. The caller vouches for the stream and for the GPU's memory.
    boundary(|| unsafe {
        let lookup = handle::get("lookup", lookup)?;
        let (ids, outs) = (lookup.ids(ids)?, outputs(outs, out_count)?);
        Ok(lookup
            .inner
            .run(Stream(stream.addr()), &ids, count_at(entries), &outs)?)
    })
}

/// The first half of `mneme_gpu_lookup_run`. It copies the ids, and the rows travel while later
/// kernels compute.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_begin(
    lookup: *const mneme_gpu_lookup,
    stream: *mut c_void,
    ids: *const mneme_gpu_ids,
    entries: *const i32,
) -> c_int {
    // SAFETY: as in `mneme_gpu_lookup_run`.
    boundary(|| unsafe {
        let lookup = handle::get("lookup", lookup)?;
        let begun =
            lookup
                .inner
                .begin(Stream(stream.addr()), &lookup.ids(ids)?, count_at(entries))?;
        *lock(&lookup.pending) = Some(begun);
        Ok(())
    })
}

/// The second half. Without outputs it cancels the lookup. If the stream is another than that of
/// the first half, the caller orders the two.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_finish(
    lookup: *const mneme_gpu_lookup,
    stream: *mut c_void,
    outs: *const mneme_gpu_out,
    out_count: usize,
) -> c_int {
    // SAFETY: as in `mneme_gpu_lookup_run`.
    boundary(|| unsafe {
        let lookup = handle::get("lookup", lookup)?;
        let outs = outputs(outs, out_count)?;
        let pending = lock(&lookup.pending).take();
        let pending = pending.ok_or_else(|| Error::invalid("no lookup has begun"))?;
        Ok(pending.finish(Stream(stream.addr()), &outs)?)
    })
}

/// Returns the error of a lookup that has failed since the last check. It does not wait for the
/// GPU, so call it after the wait that the results need anyway.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_check(lookup: *const mneme_gpu_lookup) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe { Ok(handle::get("lookup", lookup)?.inner.check()?) })
}

/// Sets `way` to the one of `MNEME_GPU_WAY_*` that a source's rows take now.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_gpu_lookup_get_way(
    lookup: *const mneme_gpu_lookup,
    source: u32,
    way: *mut u32,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let ways = handle::get("lookup", lookup)?.inner.ways()?;
        let own = ways.get(source as usize);
        let own =
            own.ok_or_else(|| Error::invalid(format!("the lookup has no source {source}")))?;
        foreign::checked("way", way)?.write(match own {
            Way::Direct => MNEME_GPU_WAY_DIRECT,
            Way::Ordered => MNEME_GPU_WAY_ORDERED,
            Way::Host => MNEME_GPU_WAY_HOST,
        });
        Ok(())
    })
}

pub struct GpuLookup {
    pending: Mutex<Option<Pending>>,
    inner: Lookup,
    /// The table of each source. They keep the connection open.
    tables: Vec<Arc<Table>>,
}

impl GpuLookup {
    /// # Safety
    /// `ids` follows the conventions, and has an entry for each source.
    unsafe fn ids(&self, ids: *const mneme_gpu_ids) -> Result<Vec<Ids>> {
        let convert = |own: &mneme_gpu_ids| {
            let ids = match own.id_bytes {
                _ if own.entries == 0 => return Ok(Ids::NONE),
                4 => Ids::i32(own.ids.addr() as u64, own.entries),
                8 => Ids::i64(own.ids.addr() as u64, own.entries),
                other => {
                    return Err(Error::invalid(format!(
                        "`id_bytes` is {other}: give 4 or 8"
                    )));
                }
            };
            let length = own.length.max(1);
            let ids = ids.inner(length, if own.stride == 0 { length } else { own.stride });
            match length.checked_sub(own.context as usize) {
                None => Err(Error::invalid("`context` exceeds `length`")),
                Some(last) if last < length => Ok(ids.last(last)),
                Some(_) => Ok(ids),
            }
        };
        // SAFETY: the same contract.
        unsafe { foreign::slice("ids", ids, self.tables.len())? }
            .iter()
            .map(convert)
            .collect()
    }
}

fn count_at(entries: *const i32) -> Option<Count> {
    (!entries.is_null()).then(|| Count::I32(entries.addr() as u64))
}

/// # Safety
/// `outs` follows the conventions.
unsafe fn outputs(outs: *const mneme_gpu_out, count: usize) -> Result<Vec<Out>> {
    let convert = |own: &mneme_gpu_out| {
        let form = match own.form {
            MNEME_GPU_FORM_STORED => Form::Stored,
            MNEME_GPU_FORM_F32 => Form::F32,
            MNEME_GPU_FORM_F16 => Form::F16,
            MNEME_GPU_FORM_BF16 => Form::Bf16,
            MNEME_GPU_FORM_FIRST_PLANE => Form::FirstPlane,
            MNEME_GPU_FORM_OTHER_PLANES => Form::OtherPlanes,
            other => return Err(Error::unknown("form", other, "MNEME_GPU_FORM_")),
        };
        let out = Out::new(own.source as usize, own.rows.addr() as u64, form);
        Ok(match (own.outer_stride, own.inner_stride) {
            (0, 0) => out,
            (outer, inner) => out.strides(outer, inner),
        })
    };
    // SAFETY: the same contract.
    unsafe { foreign::slice("outs", outs, count)? }
        .iter()
        .map(convert)
        .collect()
}

impl mneme_gpu_options {
    fn checked(&self) -> Result<LookupOptions> {
        foreign::check_flags(self.flags, MNEME_GPU_CHECKED, "MNEME_GPU_")?;
        let way = match self.way {
            MNEME_GPU_WAY_DIRECT => Way::Direct,
            MNEME_GPU_WAY_ORDERED => Way::Ordered,
            MNEME_GPU_WAY_HOST => Way::Host,
            other => return Err(Error::unknown("way", other, "MNEME_GPU_WAY_")),
        };
        if self.reserved != 0 {
            return Err(Error::invalid("`reserved` must be 0"));
        }
        Ok(LookupOptions::default()
            .device(self.device)
            .missing(missing(self.missing)?)
            .deadline(foreign::deadline(self.deadline_us))
            .checked(self.flags & MNEME_GPU_CHECKED != 0)
            .way(way))
    }
}

impl mneme_gpu_source {
    /// # Safety
    /// Its pointers follow the conventions.
    unsafe fn source(&self) -> Result<(Arc<Table>, Source)> {
        if self.table.is_null() == self.engram.is_null() || self.reserved != 0 {
            return Err(Error::invalid(
                "a source needs either `table` or `engram`, and `reserved` of 0",
            ));
        }
        // SAFETY: the same contract.
        unsafe {
            let (table, mut source) = if self.engram.is_null() {
                let table = handle::get("table", self.table)?;
                (table, Source::new(&table.inner, self.max_ids))
            } else {
                let engram = handle::get("engram", self.engram)?;
                (
                    &engram.table,
                    Source::engram(&engram.inner, self.layer, self.max_ids),
                )
            };
            if self.rows > 0 || self.first_row > 0 {
                source = source.rows(self.first_row..self.first_row.saturating_add(self.rows));
            }
            if !self.padding_id.is_null() {
                source = source.padding_id(foreign::checked("padding_id", self.padding_id)?.read());
            }
            if !self.eos.is_null() {
                source = source.eos(foreign::checked("eos", self.eos)?.read());
            }
            Ok((Arc::clone(table), source))
        }
    }
}

impl From<GpuError> for Error {
    fn from(error: GpuError) -> Self {
        let code = match &error {
            GpuError::Pull { error, .. } => Self::from(error.as_ref()).code(),
            GpuError::Unsupported(_) => MNEME_ERROR_NO_GPU,
            GpuError::Invalid(_) | GpuError::Busy => MNEME_ERROR_INVALID,
            GpuError::OutOfRange { .. } => MNEME_ERROR_OUT_OF_RANGE,
            GpuError::Late(_) => MNEME_ERROR_DEADLINE,
            GpuError::Ended => MNEME_ERROR_UNAVAILABLE,
            _ => MNEME_ERROR_OTHER,
        };
        Self::new(code, error.to_string())
    }
}

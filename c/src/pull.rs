//! Pulls.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::cell::RefCell;
use std::ffi::{c_int, c_void};
use std::ptr::NonNull;
use std::slice;

use mneme_client::{
    ClientError, Missing, PartialPull, PullOptions, Refused, Status, TablePull, admit, blocking,
};
use zerocopy::FromBytes;

use crate::error::{Error, MNEME_ERROR_DEADLINE, MNEME_OK, Result, boundary};
use crate::limits::{SCRATCH_BYTES_KEPT, STACK_KEYS_MAX};
use crate::table::{RowFormat, Table, mneme_table};
use crate::{foreign, handle};

/// The key has this row.
pub const MNEME_STATUS_FOUND: u8 = 1;
/// The key has no row, and got the table's default row.
pub const MNEME_STATUS_DEFAULT: u8 = 2;
/// The key has no row, and got none.
pub const MNEME_STATUS_MISSING: u8 = 3;
/// The key's node did not answer a partial pull. The row is zeros.
pub const MNEME_STATUS_UNAVAILABLE: u8 = 4;

/// A key without a row gets the table's default row.
pub const MNEME_MISSING_DEFAULT: u32 = 0;
/// A key without a row fails the pull.
pub const MNEME_MISSING_ERROR: u32 = 1;
/// A key without a row gets a new one, which needs the grant to write.
pub const MNEME_MISSING_INIT: u32 = 2;

/// Convert each row to `dim` floats. The buffer must be aligned for them.
pub const MNEME_PULL_F32: u32 = 1;
/// Succeed even if some nodes do not answer. It needs `statuses`.
pub const MNEME_PULL_PARTIAL: u32 = 2;

/// How to pull.
#[repr(C)]
#[derive(Default)]
pub struct mneme_pull_options {
    size: u32,
    /// Any of `MNEME_PULL_*`.
    flags: u32,
    /// One of `MNEME_MISSING_*`.
    missing: u32,
    /// Must be 0.
    reserved: u32,
    /// How long the call is retried. By default the configuration's `deadline`.
    deadline_us: u64,
}

/// Options that have been checked.
#[derive(Clone, Copy, Default)]
struct PullKind {
    options: PullOptions,
    is_partial: bool,
    as_f32: bool,
}

impl mneme_pull_options {
    #[inline(always)]
    pub fn checked(&self) -> Result<PullOptions> {
        let known = MNEME_PULL_F32 | MNEME_PULL_PARTIAL;
        foreign::check_flags(self.flags, known, "MNEME_PULL_")?;
        if self.reserved != 0 {
            return Err(Error::invalid(
                "`reserved` must be 0: zero the options first",
            ));
        }
        let missing = missing(self.missing)?;
        Ok(PullOptions {
            deadline: foreign::deadline(self.deadline_us),
            ..PullOptions::missing(missing)
        })
    }

    #[inline(always)]
    fn kind(&self) -> Result<PullKind> {
        Ok(PullKind {
            options: self.checked()?,
            is_partial: self.has(MNEME_PULL_PARTIAL),
            as_f32: self.has(MNEME_PULL_F32),
        })
    }

    pub const fn has(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }
}

/// Pulls the rows of `count` keys, in their order and all of one version. `rows` takes `row_bytes`
/// for each key. `statuses` is NULL, or takes one `MNEME_STATUS_*` for each.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_pull(
    table: *const mneme_table,
    keys: *const u64,
    count: usize,
    rows: *mut c_void,
    rows_bytes: usize,
    statuses: *mut u8,
    options: *const mneme_pull_options,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let table = handle::get("table", table)?;
        let keys = foreign::slice("keys", keys, count)?;
        let options = foreign::options("options", options)?;
        Pull::new(&table.format, count, rows, rows_bytes, statuses, &options)?.run(table, keys)
    })
}

/// `mneme_pull` with `MNEME_PULL_F32`. `values` takes `dim` floats for each key.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_pull_f32(
    table: *const mneme_table,
    keys: *const u64,
    count: usize,
    values: *mut f32,
    value_count: usize,
    statuses: *mut u8,
    options: *const mneme_pull_options,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let table = handle::get("table", table)?;
        let keys = foreign::slice("keys", keys, count)?;
        let mut options = foreign::options("options", options)?;
        options.flags |= MNEME_PULL_F32;
        let needed = foreign::product("values", count, table.format.dim)?;
        let bytes =
            foreign::output("values", values, value_count, needed)?.len() * size_of::<f32>();
        Pull::new(
            &table.format,
            count,
            values.cast(),
            bytes,
            statuses,
            &options,
        )?
        .run(table, keys)
    })
}

/// The arguments of `mneme_pull`, for one table of `mneme_pull_many`.
#[repr(C)]
pub struct mneme_table_pull {
    table: *const mneme_table,
    keys: *const u64,
    count: usize,
    rows: *mut c_void,
    rows_bytes: usize,
    statuses: *mut u8,
    /// `MNEME_PULL_PARTIAL` is not allowed.
    options: *const mneme_pull_options,
}

/// Pulls from several tables of one client, whose requests to a node travel together. A pull that
/// fails does not fail the others, but an overload refuses all of them or none. Returns the first
/// error. `codes` is NULL, or takes each result.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_pull_many(
    pulls: *const mneme_table_pull,
    count: usize,
    codes: *mut c_int,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let codes = foreign::slice_mut("codes", codes, if codes.is_null() { 0 } else { count })?;
        let given = foreign::slice("pulls", pulls, count)?;
        if let Some(refused) = refusal(given) {
            codes.fill(MNEME_ERROR_DEADLINE);
            return Err(ClientError::from(refused).into());
        }
        let (mut pulls, mut invalid) = (Vec::with_capacity(count), Vec::new());
        let (mut client, mut known) = (None, (std::ptr::null(), PullKind::default()));
        for (index, own) in given.iter().enumerate() {
            match own.checked(&mut known) {
                Ok((table, pull)) => {
                    client.get_or_insert(&table.connection.client);
                    pulls.push(pull);
                }
                Err(error) => invalid.push((index, error)),
            }
        }
        invalid.reverse();
        let mut outcome = Ok(());
        let statuses = &mut Vec::new();
        let mut answers = client.map(|client| client.pull_many_into(pulls, statuses));
        for (index, own) in given.iter().enumerate() {
            let code = if let Some((_, error)) = invalid.pop_if(|(at, _)| *at == index) {
                fail(&mut outcome, index, error)
            } else {
                let answer = answers.as_mut().and_then(Iterator::next);
                match answer.expect("every pull has an answer") {
                    Ok(found) if own.statuses.is_null() || found.is_empty() => MNEME_OK,
                    Ok(found) => {
                        copy_statuses(found, slice::from_raw_parts_mut(own.statuses, own.count));
                        MNEME_OK
                    }
                    Err(late) if late.is_late() && outcome.is_err() => MNEME_ERROR_DEADLINE,
                    Err(failure) => fail(&mut outcome, index, ClientError::from(failure).into()),
                }
            };
            if let Some(own) = codes.get_mut(index) {
                *own = code;
            }
        }
        outcome
    })
}

/// Asks whether an overload refuses a call whose pulls share their options. It reads only what
/// that needs, since checking the buffers would cost more than all the rest.
///
/// # Safety
/// The conventions.
#[inline(always)]
unsafe fn refusal(given: &[mneme_table_pull]) -> Option<Refused> {
    let first = given.first()?;
    // SAFETY: the caller's contract, and `is_valid` checks the rest.
    unsafe {
        let is_valid = |own: &mneme_table_pull| {
            own.options == first.options
                && handle::get_if_own(own.table).is_some()
                && (own.count == 0 || !own.keys.is_null() && own.keys.is_aligned())
                && own.count <= u32::MAX as usize
        };
        let table = handle::get_if_own(first.table)?.inner.as_async();
        if !(table.is_shedding() && given.iter().all(is_valid)) {
            return None;
        }
        let options = foreign::options("options", first.options).ok()?;
        let options = &options.checked().ok()?;
        let pulls = given.iter().map(
            #[inline(always)]
            |own| {
                let keys = if own.count == 0 {
                    &[]
                } else {
                    slice::from_raw_parts(own.keys, own.count)
                };
                (
                    handle::get_unchecked(own.table).inner.as_async(),
                    keys.into(),
                    options,
                )
            },
        );
        admit(pulls).err()
    }
}

/// Keeps the first error of a call as its outcome, and returns the code of this one.
#[cold]
fn fail(outcome: &mut Result, index: usize, error: Error) -> c_int {
    let code = error.code();
    if outcome.is_ok() {
        *outcome = Err(error.context(&format!("pulls[{index}]")));
    }
    code
}

impl mneme_table_pull {
    /// Checks the arguments. `known` has the latest options, which the next table usually shares.
    ///
    /// # Safety
    /// The conventions, for as long as the result is used.
    #[inline(always)]
    unsafe fn checked<'a>(
        &self,
        known: &mut (*const mneme_pull_options, PullKind),
    ) -> Result<(&'a Table, TablePull<'a, blocking::Table>)> {
        // SAFETY: the caller's contract.
        unsafe {
            let table = handle::get("table", self.table)?;
            let keys = foreign::slice("keys", self.keys, self.count)?;
            if self.options != known.0 {
                let options = foreign::options("options", self.options)?;
                if options.has(MNEME_PULL_PARTIAL) {
                    return Err(Error::invalid("a partial pull needs a call of its own"));
                }
                *known = (self.options, options.kind()?);
            }
            let rows = (self.rows, self.rows_bytes);
            let mut pull = Pull::of(&table.format, self.count, rows, self.statuses, known.1)?;
            let made = if pull.converts {
                TablePull::f32(&table.inner, keys, as_f32(pull.rows.as_mut()))
            } else {
                TablePull::new(&table.inner, keys, pull.rows.as_mut())
            };
            Ok((table, made.options(pull.options)))
        }
    }
}

/// The working memory of a pull.
struct Scratch {
    statuses: Vec<Status>,
    /// Rows as they are stored, before their conversion to f32.
    stored: Vec<u8>,
}

impl Scratch {
    const fn new() -> Self {
        Self {
            statuses: Vec::new(),
            stored: Vec::new(),
        }
    }
}

/// A pull's checked options, and the caller's buffers.
///
/// The buffers are pointers, because the caller may free those of a job before the function that
/// has started it returns. A reference among that function's arguments would have to outlive it.
pub struct Pull {
    pub options: PullOptions,
    count: usize,
    is_partial: bool,
    converts: bool,
    rows: NonNull<[u8]>,
    /// Empty if the caller wants no statuses.
    statuses: NonNull<[u8]>,
}

// SAFETY: by the contract of `new`, the pointers are as exclusive as `&mut [u8]`.
unsafe impl Send for Pull {}

impl Pull {
    /// # Safety
    /// Unless they are null, `rows` has `rows_bytes` and `statuses` has `count` bytes, which
    /// nothing else uses until the result is dropped.
    #[inline(always)]
    pub unsafe fn new(
        format: &RowFormat,
        count: usize,
        rows: *mut c_void,
        rows_bytes: usize,
        statuses: *mut u8,
        options: &mneme_pull_options,
    ) -> Result<Self> {
        Self::of(format, count, (rows, rows_bytes), statuses, options.kind()?)
    }

    /// The result is safe to use only under the contract of [`Pull::new`].
    #[inline(always)]
    fn of(
        format: &RowFormat,
        count: usize,
        (rows, rows_bytes): (*mut c_void, usize),
        statuses: *mut u8,
        kind: PullKind,
    ) -> Result<Self> {
        let PullKind {
            options,
            is_partial,
            as_f32,
        } = kind;
        if is_partial && statuses.is_null() && count > 0 {
            return Err(Error::invalid("MNEME_PULL_PARTIAL needs `statuses`"));
        }
        let mut row_bytes = format.row_bytes;
        if as_f32 {
            foreign::array("rows", rows.cast::<f32>(), count)?;
            row_bytes = format.dim * size_of::<f32>();
        }
        let needed = foreign::product("rows", count, row_bytes)?;
        let status_count = if statuses.is_null() { 0 } else { count };
        Ok(Self {
            options,
            count,
            is_partial,
            converts: as_f32 && !format.is_f32 && count > 0,
            rows: foreign::output("rows", rows.cast(), rows_bytes, needed)?,
            statuses: foreign::array("statuses", statuses, status_count)?,
        })
    }

    /// Pulls on the calling thread. Small plain pulls use only the stack: reading mapped rows is so
    /// fast that a thread-local access or a non-inlined call would slow it measurably.
    #[inline(always)]
    pub fn run(mut self, table: &Table, keys: &[u64]) -> Result {
        if self.converts || self.is_partial || keys.len() > STACK_KEYS_MAX {
            return self.run_with_scratch(table, keys);
        }
        let options = self.options;
        let statuses = &mut [Status::Missing; STACK_KEYS_MAX][..keys.len()];
        let (rows, codes) = self.outputs();
        table.inner.pull_into(keys, rows, statuses, &options)?;
        copy_statuses(statuses, codes);
        Ok(())
    }

    /// Pulls with the thread's reusable scratch buffers, or with temporary ones for a large pull.
    fn run_with_scratch(mut self, table: &Table, keys: &[u64]) -> Result {
        thread_local! {
            static SCRATCH: RefCell<Scratch> = const { RefCell::new(Scratch::new()) };
        }
        let stored_bytes = if self.converts {
            table.format.row_bytes
        } else {
            0
        };
        if self.count * (1 + stored_bytes) <= SCRATCH_BYTES_KEPT
            && let Ok(result) =
                SCRATCH.try_with(|own| self.run_in(table, keys, &mut own.borrow_mut()))
        {
            return result;
        }
        ::mneme_client::check_room(self.count, 1 + stored_bytes)?;
        self.run_in(table, keys, &mut Scratch::new())
    }

    fn run_in(&mut self, table: &Table, keys: &[u64], scratch: &mut Scratch) -> Result {
        let options = self.options;
        let is_partial = self.is_partial;
        let (rows, statuses) = self.buffers(&table.format, scratch);
        let mut partial = None;
        if is_partial {
            partial = Some(table.inner.pull_partial(keys, rows, &options)?);
        } else {
            table.inner.pull_into(keys, rows, statuses, &options)?;
        }
        self.finish(&table.format, &scratch.stored, &scratch.statuses, partial);
        Ok(())
    }

    /// Pulls within a job.
    pub async fn run_async(
        mut self,
        table: &mneme_client::Table,
        format: &RowFormat,
        keys: &[u64],
    ) -> Result {
        let options = self.options;
        let is_partial = self.is_partial;
        let stored_bytes = usize::from(self.converts) * format.row_bytes;
        ::mneme_client::check_room(self.count, 1 + stored_bytes)?;
        let mut scratch = Scratch::new();
        let (rows, statuses) = self.buffers(format, &mut scratch);
        let mut partial = None;
        if is_partial {
            partial = Some(table.pull_partial(keys, rows, &options).await?);
        } else {
            table.pull_into(keys, rows, statuses, &options).await?;
        }
        self.finish(format, &scratch.stored, &scratch.statuses, partial);
        Ok(())
    }

    /// The caller's rows and statuses.
    fn outputs(&mut self) -> (&mut [u8], &mut [u8]) {
        // SAFETY: the contract of `new`, which has checked both.
        unsafe { (self.rows.as_mut(), self.statuses.as_mut()) }
    }

    /// Where the client puts rows and statuses.
    #[inline]
    fn buffers<'a>(
        &'a mut self,
        format: &RowFormat,
        scratch: &'a mut Scratch,
    ) -> (&'a mut [u8], &'a mut [Status]) {
        scratch.statuses.resize(self.count, Status::Missing);
        if !self.converts {
            return (self.outputs().0, &mut scratch.statuses);
        }
        scratch.stored.resize(self.count * format.row_bytes, 0);
        (&mut scratch.stored, &mut scratch.statuses)
    }

    /// Moves the answer to the caller.
    #[inline]
    fn finish(
        &mut self,
        format: &RowFormat,
        stored: &[u8],
        found: &[Status],
        partial: Option<PartialPull>,
    ) {
        let Self {
            converts, count, ..
        } = *self;
        let (rows, statuses) = self.outputs();
        if converts {
            mneme_client::large::widen(&format.spec, stored, as_f32(rows));
        }
        let Some(partial) = partial else {
            return copy_statuses(found, statuses);
        };
        for (index, status) in partial.statuses.into_iter().enumerate() {
            statuses[index] = status.map_or(MNEME_STATUS_UNAVAILABLE, status_code);
            if status.is_none() {
                let row_bytes = rows.len() / count;
                rows[index * row_bytes..][..row_bytes].fill(0);
            }
        }
    }
}

fn as_f32(rows: &mut [u8]) -> &mut [f32] {
    <[f32]>::mut_from_bytes(rows).expect("`Pull::new` has checked the alignment")
}

#[inline]
fn copy_statuses(statuses: &[Status], codes: &mut [u8]) {
    if let ([status], [code]) = (statuses, &mut *codes) {
        *code = status_code(*status);
        return;
    }
    for (code, status) in codes.iter_mut().zip(statuses) {
        *code = status_code(*status);
    }
}

const fn status_code(status: Status) -> u8 {
    match status {
        Status::Found => MNEME_STATUS_FOUND,
        Status::Default => MNEME_STATUS_DEFAULT,
        Status::Missing => MNEME_STATUS_MISSING,
    }
}

/// The policy of one of `MNEME_MISSING_*`.
#[inline]
pub fn missing(policy: u32) -> Result<Missing> {
    match policy {
        MNEME_MISSING_DEFAULT => Ok(Missing::Default),
        MNEME_MISSING_ERROR => Ok(Missing::Error),
        MNEME_MISSING_INIT => Ok(Missing::Init),
        other => Err(Error::unknown("missing", other, "MNEME_MISSING_")),
    }
}

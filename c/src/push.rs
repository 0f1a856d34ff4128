//! Pushes.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_int, c_void};
use std::sync::Arc;

use ::mneme_client::{Dtype, PushFailure, PushMode, PushOptions, PushSettings, Values};

use crate::background::drop_on_new_thread;
use crate::client::{Connection, mneme_client};
use crate::error::{Error, Result, boundary};
use crate::exit;
use crate::foreign;
use crate::handle::{self, Handle, Slot};
use crate::push_queue::{Failure, Push};
use crate::table::{RowFormat, mneme_table};

/// A push that has failed, and that `mneme_resume` can finish.
pub type mneme_failed_push = Handle<FailedPush>;

/// One step of the table's optimizer, from `dim` floats for each key.
pub const MNEME_MODE_GRADIENT: u32 = 1;
/// Adds `dim` floats to each row.
pub const MNEME_MODE_ADD: u32 = 2;
/// Replaces each row by `dim` floats, rounded to the table's dtypes.
pub const MNEME_MODE_ASSIGN: u32 = 3;
/// Replaces each row by `row_bytes` bytes as they are stored.
pub const MNEME_MODE_ASSIGN_RAW: u32 = 4;
/// Removes the rows. It takes no values.
pub const MNEME_MODE_DELETE: u32 = 5;

/// Use `lr` in place of the table's learning rate.
pub const MNEME_PUSH_LR: u32 = 1;

/// How to push.
#[repr(C)]
#[derive(Default)]
pub struct mneme_push_options {
    size: u32,
    /// Any of `MNEME_PUSH_*`.
    flags: u32,
    /// How long the call is retried. By default the configuration's `deadline`.
    deadline_us: u64,
    /// The step's number from 1, for an optimizer with step=caller.
    step: u64,
    /// It needs `MNEME_PUSH_LR`, and may then be 0.
    lr: f64,
}

/// Applies `values` to the rows of `count` keys, exactly once. `mode` is one of `MNEME_MODE_*`, and
/// `values_bytes` must be exact. It first waits for the client's background pushes to the table.
///
/// After any error but `MNEME_ERROR_PUSH_INCOMPLETE` or `MNEME_ERROR_OTHER`, nothing was applied.
/// Unless `failed` is NULL, it receives a handle if the push can be resumed, and NULL otherwise.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_push(
    table: *const mneme_table,
    mode: u32,
    keys: *const u64,
    count: usize,
    values: *const c_void,
    values_bytes: usize,
    options: *const mneme_push_options,
    failed: *mut *mut mneme_failed_push,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let slot = Slot::optional("failed", failed)?;
        let table = handle::get("table", table)?;
        let keys = foreign::slice("keys", keys, count)?;
        let bytes = foreign::slice("values", values.cast(), values_bytes)?;
        let options = foreign::options("options", options)?;
        let push = check(&table.format, mode, keys, bytes, &options)?;
        table.pushes.wait_for_earlier();
        let values = (push.values)(bytes);
        let pushed = table
            .inner
            .push_with_settings(push.mode, keys, values, &push.settings);
        report(pushed.err().map(Failure::from), &table.connection, slot)
    })
}

/// Copies a push and applies it in the background. Pushes of a client to one key keep their order.
/// `mneme_flush` tells the result. If this call fails, nothing was queued. `exit` waits for the
/// push, and gives the status 120 if it has failed and no flush has returned that.
///
/// It blocks while too many pushes to the table are in flight. The deadline starts afterwards.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_push_async(
    table: *const mneme_table,
    mode: u32,
    keys: *const u64,
    count: usize,
    values: *const c_void,
    values_bytes: usize,
    options: *const mneme_push_options,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let table = handle::get("table", table)?;
        let keys = foreign::slice("keys", keys, count)?;
        let bytes = foreign::slice("values", values.cast(), values_bytes)?;
        let options = foreign::options("options", options)?;
        let push = check(&table.format, mode, keys, bytes, &options)?;
        table.connection.pushes.submit(table, &push)
    })
}

/// Waits for the client's earlier background pushes. Each call returns one of their failures as
/// `mneme_push` would, so repeat it: `while (client && mneme_flush(client, NULL)) { ... }`.
/// A NULL client is an error every time. An inherited one has no pushes of this process, and gives
/// `MNEME_OK`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_flush(
    client: *const mneme_client,
    failed: *mut *mut mneme_failed_push,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let slot = Slot::optional("failed", failed)?;
        foreign::checked("client", client)?;
        let Some(connection) = handle::get_if_own(client) else {
            return Ok(());
        };
        let failure = connection.pushes.flush();
        let failure = failure.inspect(|_| exit::failure_is_reported());
        report(failure, connection, slot)
    })
}

/// Applies what a failed push has not applied. It may be called again: no part is repeated.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_resume(failed: *const mneme_failed_push, deadline_us: u64) -> c_int {
    boundary(|| {
        // SAFETY: the conventions.
        let failed = unsafe { handle::get("failed", failed)? };
        let deadline = foreign::deadline(deadline_us);
        failed.connection.client.resume(&failed.failure, deadline)?;
        Ok(())
    })
}

/// Closes the handle, whether or not the push was resumed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_failed_push_close(failed: *mut mneme_failed_push) {
    // SAFETY: the conventions.
    unsafe { handle::close(failed) }
}

pub struct FailedPush {
    failure: Box<PushFailure>,
    connection: Arc<Connection>,
}

fn report(
    failure: Option<Failure>,
    connection: &Arc<Connection>,
    slot: Option<Slot<FailedPush>>,
) -> Result {
    let Some(Failure { error, resumable }) = failure else {
        return Ok(());
    };
    match (resumable, slot) {
        (Some(failure), Some(slot)) => slot.set(FailedPush {
            failure,
            connection: Arc::clone(connection),
        }),
        (Some(failure), None) => drop_on_new_thread(failure),
        (None, _) => {}
    }
    Err(error)
}

fn check<'a>(
    format: &RowFormat,
    mode: u32,
    keys: &'a [u64],
    bytes: &'a [u8],
    options: &mneme_push_options,
) -> Result<Push<'a>> {
    let floats: fn(&[u8]) -> Values<'_> = |bytes| Values::Of(Dtype::F32, bytes);
    let stored: fn(&[u8]) -> Values<'_> = |bytes| Values::Rows(bytes);
    let none: fn(&[u8]) -> Values<'_> = |_| Values::None;
    let float_bytes = format.dim * size_of::<f32>();
    let (mode, values, each) = match mode {
        MNEME_MODE_GRADIENT => (PushMode::Gradient, floats, float_bytes),
        MNEME_MODE_ADD => (PushMode::Add, floats, float_bytes),
        MNEME_MODE_ASSIGN => (PushMode::Assign, floats, float_bytes),
        MNEME_MODE_ASSIGN_RAW => (PushMode::Assign, stored, format.row_bytes),
        MNEME_MODE_DELETE => (PushMode::Delete, none, 0),
        other => return Err(Error::unknown("mode", other, "MNEME_MODE_")),
    };
    if bytes.len() != foreign::product("values", keys.len(), each)? {
        return Err(Error::invalid(format!(
            "`values` has {} B, but the push needs {} x {each} B",
            bytes.len(),
            keys.len()
        )));
    }
    foreign::check_flags(options.flags, MNEME_PUSH_LR, "MNEME_PUSH_")?;
    let lr = (options.flags & MNEME_PUSH_LR != 0).then_some(options.lr);
    if lr.is_none() && options.lr != 0.0 {
        return Err(Error::invalid("`lr` needs the flag MNEME_PUSH_LR"));
    }
    let options = PushOptions {
        step: options.step,
        deadline: foreign::deadline(options.deadline_us),
        ..PushOptions::default()
    };
    let settings = PushSettings::from(options).with_lr(lr);
    Ok(Push {
        mode,
        keys,
        bytes,
        values,
        settings,
    })
}

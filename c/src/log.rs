//! The log and the statistics.

use std::ffi::{c_char, c_int};

use ::mneme_client::log_queue::{self, Level};

use crate::client::mneme_client;
use crate::error::{Error, boundary};
use crate::{foreign, handle};

/// The log is empty.
pub const MNEME_LOG_NONE: u32 = 0;
/// An operation of the library has failed for good.
pub const MNEME_LOG_ERROR: u32 = 1;
/// Something needs attention, such as a certificate that expires.
pub const MNEME_LOG_WARNING: u32 = 2;
/// A slow or failed call, or a change that needs no action.
pub const MNEME_LOG_INFO: u32 = 3;

/// Takes the oldest event of this process's log. `level` gets one of `MNEME_LOG_*`, and `line` the
/// text with its NUL, cut to `line_bytes`; 1,024 is enough. Call it now and then, from any thread,
/// until `level` is `MNEME_LOG_NONE`. The latest 1,024 events are kept. None has a key or a row.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_log_next(
    level: *mut u32,
    line: *mut c_char,
    line_bytes: usize,
) -> c_int {
    boundary(|| {
        let level = foreign::checked("level", level)?;
        foreign::output("line", line, line_bytes, 1)?;
        let (own, text) = log_queue::next().unzip();
        let mut text = text.unwrap_or_default();
        while text.len() >= line_bytes {
            text.pop();
        }
        // SAFETY: the conventions. The text and its NUL have at most `line_bytes`.
        unsafe {
            write_text(&text, line);
            level.write(match own {
                None => MNEME_LOG_NONE,
                Some(Level::ERROR) => MNEME_LOG_ERROR,
                Some(Level::WARN) => MNEME_LOG_WARNING,
                Some(_) => MNEME_LOG_INFO,
            });
        }
        Ok(())
    })
}

/// Writes the client's statistics to `json`, as text with a NUL: its pulls and pushes by table, and
/// its requests by node. It does no I/O. `needed_bytes`, unless it is NULL, gets the size of that
/// text with its NUL, even if `json_bytes` is too small. The size grows with the counts.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_client_stats(
    client: *const mneme_client,
    json: *mut c_char,
    json_bytes: usize,
    needed_bytes: *mut usize,
) -> c_int {
    boundary(|| {
        // SAFETY: the conventions.
        let stats = unsafe { handle::get("client", client) }?.client.stats();
        let text = serde_json::to_string(&stats);
        let text = text.map_err(|error| Error::other(error.to_string()))?;
        if !needed_bytes.is_null() {
            // SAFETY: the conventions.
            unsafe { foreign::checked("needed_bytes", needed_bytes)?.write(text.len() + 1) };
        }
        foreign::output("json", json, json_bytes, text.len() + 1)?;
        // SAFETY: the conventions, and the check above.
        unsafe { write_text(&text, json) };
        Ok(())
    })
}

/// # Safety
/// `to` has room for the text and a NUL.
unsafe fn write_text(text: &str, to: *mut c_char) {
    // SAFETY: the caller's promise.
    unsafe {
        to.copy_from_nonoverlapping(text.as_ptr().cast(), text.len());
        to.add(text.len()).write(0);
    }
}

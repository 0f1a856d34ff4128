//! Bundles.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{CString, c_char, c_int};
use std::sync::{Arc, OnceLock};

use ::mneme_client::blocking;

use crate::client::{Connection, mneme_client};
use crate::error::boundary;
use crate::foreign;
use crate::handle::{self, Handle};
use crate::table::{Table, mneme_table};

/// A bundle of tables: one pinned version, or whichever a label points to.
pub type mneme_bundle = Handle<(blocking::Bundle, Arc<Connection>)>;

/// The tables of one version. Take one for each request, so that it mixes no two versions.
pub type mneme_bundle_version = Handle<Version>;

/// The description of a bundle's version.
#[repr(C)]
pub struct mneme_bundle_version_info {
    size: u32,
    /// How many tables it has.
    tables: u32,
    number: u64,
    /// When it was committed, in milliseconds since 1970.
    committed_ms: u64,
    /// Its publisher's note, up to any NUL. Valid until the version is closed.
    note: *const c_char,
}

/// Opens "NAME@NUMBER", which never moves, or follows "NAME@LABEL". "NAME" follows "live".
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_open(
    client: *const mneme_client,
    name: *const c_char,
    bundle: *mut *mut mneme_bundle,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("bundle", bundle, || {
            let connection = handle::get("client", client)?;
            let opened = connection.client.bundle(foreign::text("name", name)?)?;
            Ok((opened, Arc::clone(connection)))
        })
    }
}

/// Closes the handle. Its versions and their tables stay open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_close(bundle: *mut mneme_bundle) {
    // SAFETY: the conventions.
    unsafe { handle::close(bundle) }
}

/// Opens the version that the bundle has now. It sends no request.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_current(
    bundle: *const mneme_bundle,
    version: *mut *mut mneme_bundle_version,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("version", version, || {
            let (bundle, connection) = handle::get("bundle", bundle)?;
            Ok(Version {
                inner: bundle.current(),
                note: OnceLock::new(),
                connection: Arc::clone(connection),
            })
        })
    }
}

/// Closes the handle. Its tables stay open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_version_close(version: *mut mneme_bundle_version) {
    let release = |own: Version| Connection::release(own.inner.into_last(), own.connection);
    // SAFETY: the conventions.
    unsafe { handle::close_by(version, release) }
}

/// Fills `info`, whose `size` must be set. It sends no request.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_version_get_info(
    version: *const mneme_bundle_version,
    info: *mut mneme_bundle_version_info,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe { foreign::fill("info", info, handle::get("version", version)?.info()) })
}

/// Opens the version's table with a short name, such as "users". It sends no request. Close it with
/// `mneme_table_close`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_bundle_version_table(
    version: *const mneme_bundle_version,
    name: *const c_char,
    table: *mut *mut mneme_table,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("table", table, || {
            let version = handle::get("version", version)?;
            let opened = version.inner.table(foreign::text("name", name)?)?;
            Ok(Arc::new(Table::new(opened, &version.connection)))
        })
    }
}

pub struct Version {
    inner: blocking::BundleVersion,
    note: OnceLock<CString>,
    connection: Arc<Connection>,
}

impl Version {
    fn info(&self) -> mneme_bundle_version_info {
        let text = self.inner.note().split('\0').next().unwrap_or_default();
        let note = self
            .note
            .get_or_init(|| CString::new(text).unwrap_or_default());
        mneme_bundle_version_info {
            size: 0,
            tables: self.inner.table_names().len() as u32,
            number: self.inner.number(),
            committed_ms: self.inner.committed_ms(),
            note: note.as_ptr(),
        }
    }
}

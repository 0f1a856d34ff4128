//! Tables.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{CString, c_char, c_int};
use std::sync::Arc;
use std::time::Duration;

use ::mneme_client::{Dtype, TableKind, TableSpec, TableState, blocking, string_key};

use crate::background::InFlight;
use crate::client::{Connection, mneme_client};
use crate::error::{Error, boundary};
use crate::foreign;
use crate::handle::{self, Handle};

/// An open table. It follows fail-overs, moves and published versions.
pub type mneme_table = Handle<Arc<Table>>;

/// The types of stored numbers, all little-endian.
pub const MNEME_DTYPE_F32: u32 = 1;
pub const MNEME_DTYPE_F16: u32 = 2;
pub const MNEME_DTYPE_BF16: u32 = 3;
pub const MNEME_DTYPE_F8E4M3: u32 = 4;
pub const MNEME_DTYPE_F8E5M2: u32 = 5;
pub const MNEME_DTYPE_I8: u32 = 6;
pub const MNEME_DTYPE_U8: u32 = 7;

/// The shape of a table, and its version as the client knows it.
#[repr(C)]
pub struct mneme_table_info {
    size: u32,
    /// The numbers in a row, over all planes. With `--quantize`, those that it decodes to.
    dim: u32,
    /// The bytes of a row as it is stored.
    row_bytes: u32,
    /// Most tables have one. Quantized ones have codes and scales.
    planes: u32,
    /// 1 if keys are row ids below `rows`, and 0 if they are hashed.
    is_dense: u32,
    /// 1 if a published version is served.
    is_sealed: u32,
    /// 0 for a hashed table.
    rows: u64,
    /// The number of the published version.
    generation: u64,
}

/// One plane of a row. Planes follow each other without padding.
#[repr(C)]
pub struct mneme_plane_info {
    size: u32,
    /// One of `MNEME_DTYPE_*`.
    dtype: u32,
    /// The plane's numbers in a row.
    width: u32,
    /// Where it begins in a stored row.
    offset_bytes: u32,
    /// Valid until the table is closed.
    name: *const c_char,
}

/// Opens the table "NAME" of the client's tenant, or "TENANT/NAME".
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_table_open(
    client: *const mneme_client,
    name: *const c_char,
    table: *mut *mut mneme_table,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("table", table, || {
            let connection = handle::get("client", client)?;
            let name = foreign::text("name", name)?;
            let opened = connection.client.table(name);
            let opened = opened.map_err(|error| connection.lookup_error("table", error))?;
            if opened.map().options.cache_layout.is_some() {
                let message = format!("'{name}' is a cache: open it with mneme_cache_open");
                return Err(Error::invalid(message));
            }
            Ok(Arc::new(Table::new(opened, connection)))
        })
    }
}

/// Opens another handle to `table`, whose pulls of mutable rows any copy may answer. They see every
/// push that was acknowledged more than `max_staleness_us` before, and may miss later ones. It is 1
/// to 30 seconds, or 0 for pulls that see all pushes whatever the client's configuration says.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_table_with_max_staleness(
    table: *const mneme_table,
    max_staleness_us: u64,
    other: *mut *mut mneme_table,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("other", other, || {
            let table = handle::get("table", table)?;
            let bound = Some(Duration::from_micros(max_staleness_us));
            let opened = table.inner.with_max_staleness(bound)?;
            Ok(Arc::new(Table::new(opened, &table.connection)))
        })
    }
}

/// Closes the handle. Its jobs and background pushes go on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_table_close(table: *mut mneme_table) {
    let release = |own: Arc<Table>| {
        let own = Arc::into_inner(own)?;
        Connection::release(own.inner.into_last(), own.connection)
    };
    // SAFETY: the conventions.
    unsafe { handle::close_by(table, release) }
}

/// Fills `info`, whose `size` must be set. It sends no request.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_table_get_info(
    table: *const mneme_table,
    info: *mut mneme_table_info,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe { foreign::fill("info", info, handle::get("table", table)?.info()) })
}

/// Fills `info`, whose `size` must be set, for the plane at `index`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_table_get_plane(
    table: *const mneme_table,
    index: u32,
    info: *mut mneme_plane_info,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let Some(plane) = handle::get("table", table)?.plane(index as usize) else {
            return Err(Error::invalid(format!("the table has no plane {index}")));
        };
        foreign::fill("info", info, plane)
    })
}

/// The key by which a table of string ids is pulled. `id` needs no NUL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_string_key(
    id: *const c_char,
    id_bytes: usize,
    key: *mut u64,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let id = str::from_utf8(foreign::slice("id", id.cast(), id_bytes)?);
        let id = id.map_err(|_| Error::invalid("`id` is not UTF-8"))?;
        foreign::checked("key", key)?.write(string_key(id));
        Ok(())
    })
}

pub struct Table {
    pub inner: blocking::Table,
    /// The background pushes through all handles of this table.
    pub pushes: Arc<InFlight>,
    /// The table's name in error messages.
    pub name: Arc<str>,
    pub format: Arc<RowFormat>,
    plane_names: Vec<CString>,
    /// The last field, so that the connection is closed after the table.
    pub connection: Arc<Connection>,
}

/// What every pull needs of a table's schema and default value, which never change.
pub struct RowFormat {
    pub spec: Arc<TableSpec>,
    pub row_bytes: usize,
    pub dim: usize,
    pub is_f32: bool,
}

impl Table {
    pub fn new(inner: blocking::Table, connection: &Arc<Connection>) -> Self {
        let spec = inner.spec();
        let schema = &spec.schema;
        let names = schema.planes.iter().map(|plane| CString::new(&*plane.name));
        Self {
            pushes: connection.pushes.of_table(inner.id()),
            name: connection.client.name_in_errors(&inner.spec()).into(),
            inner,
            plane_names: names.map(Result::unwrap_or_default).collect(),
            format: Arc::new(RowFormat {
                row_bytes: schema.row_bytes() as usize,
                dim: schema.dim() as usize,
                is_f32: schema.is_f32(),
                spec,
            }),
            connection: Arc::clone(connection),
        }
    }

    fn info(&self) -> mneme_table_info {
        // One map, so that all fields are of the same version.
        let map = self.inner.map();
        let rows = match map.spec.kind {
            TableKind::Dense { rows } => Some(rows),
            TableKind::Hashed => None,
        };
        mneme_table_info {
            size: 0,
            dim: self.format.dim as u32,
            row_bytes: self.format.row_bytes as u32,
            planes: self.plane_names.len() as u32,
            is_dense: rows.is_some().into(),
            is_sealed: (map.state == TableState::Sealed).into(),
            rows: rows.unwrap_or(0),
            generation: map.generation.0,
        }
    }

    fn plane(&self, index: usize) -> Option<mneme_plane_info> {
        let planes = &self.format.spec.schema.planes;
        let plane = planes.get(index)?;
        let offset_bytes: usize = planes[..index].iter().map(|plane| plane.bytes()).sum();
        Some(mneme_plane_info {
            size: 0,
            dtype: match plane.dtype {
                Dtype::F32 => MNEME_DTYPE_F32,
                Dtype::F16 => MNEME_DTYPE_F16,
                Dtype::Bf16 => MNEME_DTYPE_BF16,
                Dtype::F8e4m3 => MNEME_DTYPE_F8E4M3,
                Dtype::F8e5m2 => MNEME_DTYPE_F8E5M2,
                Dtype::I8 => MNEME_DTYPE_I8,
                Dtype::U8 => MNEME_DTYPE_U8,
            },
            width: plane.width,
            offset_bytes: offset_bytes as u32,
            name: self.plane_names[index].as_ptr(),
        })
    }
}

//! The Rust half of the Python package `mneme`: arrays in and out of the client, the GIL released.
//!
//! * `link`: one client of a cluster, recreated after a fork. `fork`: values bound to one process.
//! * `table`, `many`: pulls and pushes of one table, and of several. `rows`: the arrays that they
//!   take. `arrays`, `dlpack`: the memory of arrays and of tensors, the only unsafe code.
//! * `batch`: the forward and backward passes of `mneme.torch`. `bags`: their arithmetic.
//! * `jobs`, `notifier`: background calls, and notifying an event loop of their end.
//! * `engram`: row lookup by tokens. `files`: import and export. `snapshots`: also repositories.
//! * `errors`: the client's errors as the package's exceptions. `resume`: failed pushes.
//! * `spec`: the specs of new tables.
//! * `caches`: values by name. `views`: sealed rows without a copy.
//!
//! The Python package (`package/mneme`) holds everything that is not on the data path: types,
//! conversions of unusual arrays, asyncio and the embedded cluster.
//!
//! The module promises two things. Only Python's own threads take the GIL, so the interpreter never
//! waits for another thread at exit. A forked child neither uses nor drops what it inherited.

#![deny(unsafe_code)]

mod access;
mod arrays;
mod bags;
mod batch;
mod caches;
mod cluster;
mod dlpack;
mod engram;
mod errors;
mod files;
mod fork;
mod frames;
mod jobs;
mod keys;
mod limits;
mod link;
mod many;
mod normalize;
mod notifier;
mod registered;
mod resume;
mod rows;
mod scan;
mod snapshots;
mod spec;
mod table;
mod tenants;
mod views;

use std::ffi::OsString;

use pyo3::prelude::*;

/// The module `mneme._mneme`.
#[pymodule]
mod _mneme {
    #[pymodule_export]
    use crate::access::{remaining_access, table_access, take_warnings};
    #[pymodule_export]
    use crate::batch::{Batch, is_finite, keys_to_pull, look_up};
    #[pymodule_export]
    use crate::caches::{CacheLink, create_cache, list_caches};
    #[pymodule_export]
    use crate::cluster::ClusterLink;
    #[pymodule_export]
    use crate::dlpack::{export_dlpack, read_dlpack};
    #[pymodule_export]
    use crate::engram::{Lookup, Ticket, engram_numbers};
    #[pymodule_export]
    use crate::files::{export_file, import_engram, import_file, publish_from};
    #[pymodule_export]
    use crate::fork::reseed;
    #[pymodule_export]
    use crate::frames::{choose_columns, kind_of_strings, parse_vector};
    #[pymodule_export]
    use crate::jobs::Job;
    #[pymodule_export]
    use crate::keys::string_key;
    #[pymodule_export]
    use crate::link::{Link, configuration};
    #[pymodule_export]
    use crate::many::{begin_pulls, begin_pushes, pull_many, push_many};
    #[pymodule_export]
    use crate::normalize::normalize;
    #[pymodule_export]
    use crate::notifier::Notifier;
    #[pymodule_export]
    use crate::registered::Registration;
    #[pymodule_export]
    use crate::resume::FailedPush;
    #[pymodule_export]
    use crate::rows::Decoder;
    #[pymodule_export]
    use crate::scan::Scan;
    #[pymodule_export]
    use crate::snapshots::{
        PendingSnapshot, Snapshots, fault_of_path, grant_repository, list_repositories,
        set_repository,
    };
    #[pymodule_export]
    use crate::table::{Pushed, Table};
    #[pymodule_export]
    use crate::tenants::TenantLink;
    #[pymodule_export]
    use crate::views::{
        Mapping, create_to_load, load_sealed, view_holders, viewable, wait_for_views,
    };

    #[pymodule_export]
    use super::run;

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        pyo3::types::PyModuleMethods::add(module, "__version__", env!("CARGO_PKG_VERSION"))?;
        crate::fork::watch_forks()
    }
}

/// Runs a command line of `mneme`, the program's name first, and returns its exit code.
#[pyfunction]
fn run(py: Python<'_>, arguments: Vec<OsString>) -> u8 {
    py.detach(|| mneme_cli::run(arguments))
}

//! The Rust half of the Python package `mneme`: arrays in and out of the client, the GIL released.
//!
//! * `link`: one client of a cluster, recreated after a fork. `fork`: values bound to one process.
//! * `table`, `many`: pulls and pushes of one table, and of several. `rows`: the arrays that they
//!   take. `key_reader`: keys in any form. `arrays`, `tensors`, `dlpack`: the memory of arrays and
//!   of tensors. `gpu`: lookups on a stream.
//! * `batch`: the forward and backward passes of `mneme.torch`. `bags`: their arithmetic.
//! * `jobs`, `notifier`: background calls, and notifying an event loop of their end.
//!   `loop_pulls`: small pulls that an event loop polls itself. `termination`: SIGTERM in a worker.
//! * `engram`: row lookup by tokens. `files`: import and export. `snapshots`: also repositories.
//! * `log`: the client's log. `callbacks`: all calls into Python code, which end before an exit.
//! * `progress`: the line that long work shows on a terminal.
//! * `errors`: the client's errors as the package's exceptions. `resume`: failed pushes.
//! * `spec`: the specs of new tables. `versions`: versions that many processes write.
//! * `caches`: values by name. `views`: sealed rows without a copy. `bundles`: whole models.
//!
//! The Python package (`package/mneme`) holds everything that is not on the data path: types,
//! conversions of unusual arrays, asyncio and the embedded cluster.
//!
//! The module promises two things. Only Python's own threads take the GIL, so the interpreter never
//! waits for one of mneme's at exit. A forked child neither uses nor drops what it inherited.

#![deny(unsafe_code)]

mod access;
mod arrays;
mod bags;
mod batch;
mod bundles;
mod caches;
mod callbacks;
mod cluster;
mod dlpack;
mod engram;
mod errors;
mod files;
mod fork;
mod frames;
mod gate;
mod gpu;
mod jobs;
mod key_reader;
mod keys;
mod limits;
mod link;
mod log;
mod loop_pulls;
mod many;
mod names;
mod normalize;
mod notifier;
mod opened;
mod progress;
mod pulling;
mod pulls;
mod registered;
mod resume;
mod rows;
mod scan;
mod snapshots;
mod spec;
mod table;
mod tenants;
mod tensors;
mod termination;
mod versions;
mod views;

use std::ffi::OsString;

use pyo3::prelude::*;

/// The module `mneme._mneme`.
// The GIL is what lets a fork find this module's locks free.
#[pymodule(gil_used = true)]
mod _mneme {
    #[pymodule_export]
    use crate::{
        access::{remaining_access, table_access},
        batch::{Batch, is_finite, keys_to_pull, look_up},
        bundles::{BundleLink, BundleReader, OpenedVersion},
        caches::{CacheLink, create_cache, list_caches},
        callbacks::end_callbacks,
        cluster::ClusterLink,
        dlpack::export_dlpack,
        engram::{Lookup, Ticket, engram_numbers},
        files::{
            definition, erase, export_engram, export_file, import_engram, import_file,
            publish_from, record_meaning,
        },
        fork::reseed,
        frames::{choose_columns, kind_of_strings, parse_vector},
        gpu::{GpuLookup, GpuPending},
        jobs::Job,
        key_reader::{key_array, read_key, string_key_array, string_list},
        keys::string_key,
        link::{Link, configuration},
        many::{BagGradients, begin_pushes, push_many},
        normalize::normalize,
        notifier::Notifier,
        pulls::{begin_pulls, pull_many},
        registered::Registration,
        resume::FailedPush,
        rows::Decoder,
        run,
        scan::Scan,
        snapshots::{
            PendingSnapshot, Snapshots, fault_of_path, grant_repository, list_repositories,
            set_repository,
        },
        table::{Pushed, Table},
        tenants::TenantLink,
        tensors::{as_array, is_tensor, view_tensor},
        termination::finish_pushes_at_sigterm,
        versions::{TaskWriter, VersionJob, begin_version},
        views::{Mapping, create_to_load, load_sealed, view_holders, viewable, wait_for_views},
    };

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

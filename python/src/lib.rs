//! The Rust half of the Python package `mneme`: arrays in and out of the client, the GIL released.
//!
//! * `link`: one client of a cluster, remade in a forked child. `own`: why it has to be.
//! * `table`: pulls and pushes of numpy arrays. `arrays`: their memory, the only unsafe code.
//! * `jobs`, `bell`: calls that go on in the background, and how an event loop hears of them.
//! * `engram`: rows by the tokens of texts. `files`: files of rows into tables and back.
//! * `errors`: the client's errors as the package's exceptions. `resume`: failed pushes.
//! * `spec`: tables to be made.
//!
//! The package around it (`package/mneme`) has all that is not in the way of a row: types,
//! conversions of unusual arrays, asyncio, the embedded cluster.
//!
//! What it promises: no thread but those of Python ever takes the GIL, so that an interpreter that
//! ends waits for nobody; nothing that a forked child inherited is used or dropped there.

#![deny(unsafe_code)]

mod arrays;
mod bell;
mod engram;
mod errors;
mod files;
mod frames;
mod jobs;
mod keys;
mod limits;
mod link;
mod normalize;
mod own;
mod registered;
mod resume;
mod scan;
mod spec;
mod table;

use std::ffi::OsString;

use pyo3::prelude::*;

/// The module `mneme._mneme`.
#[pymodule]
mod _mneme {
    #[pymodule_export]
    use crate::bell::Bell;
    #[pymodule_export]
    use crate::engram::{Lookup, Ticket, engram_numbers};
    #[pymodule_export]
    use crate::files::{export_file, import_file};
    #[pymodule_export]
    use crate::frames::{choose_columns, kind_of_strings, parse_vector};
    #[pymodule_export]
    use crate::jobs::Job;
    #[pymodule_export]
    use crate::keys::string_key;
    #[pymodule_export]
    use crate::link::{Link, configuration};
    #[pymodule_export]
    use crate::normalize::normalize;
    #[pymodule_export]
    use crate::own::reseed;
    #[pymodule_export]
    use crate::registered::Registration;
    #[pymodule_export]
    use crate::resume::FailedPush;
    #[pymodule_export]
    use crate::scan::Scan;
    #[pymodule_export]
    use crate::table::{Pushed, Table};

    #[pymodule_export]
    use super::run;

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        pyo3::types::PyModuleMethods::add(module, "__version__", env!("CARGO_PKG_VERSION"))?;
        crate::own::watch_forks()
    }
}

/// Runs a command line of `mneme`, the program's name first, and returns its exit code.
#[pyfunction]
fn run(py: Python<'_>, arguments: Vec<OsString>) -> u8 {
    py.detach(|| mneme_cli::run(arguments))
}

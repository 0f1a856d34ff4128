//! Engram tables through a running cluster and the command line: made, loaded, looked up, and
//! refused where their numbers do not belong together.

mod files;
mod lookups;
mod refused;

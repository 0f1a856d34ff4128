//! Engram tables through a running cluster and the command line: creation, loading, lookups, and
//! the refusal of inconsistent hash parameters.

mod checkpoints;
mod deepseek;
mod files;
mod lookups;
mod refused;

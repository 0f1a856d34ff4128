//! The client against a fake cluster: real links, answers and faults by script.

#[macro_use]
#[path = "../../../tests/src/assertions.rs"]
mod assertions;
mod calls;
mod cluster;
mod coalescing;
mod deadlines;
mod engram;
mod faults;
mod first_attempt;
mod local;
mod mapped;
mod maps;
mod network;
mod node;
mod order;
mod pulls;
mod pushes;
mod resume;
mod sealed;

//! The client against a fake cluster: real links, answers and faults by script.

mod calls;
mod cluster;
mod coalescing;
mod deadlines;
mod engram;
mod faults;
mod local;
mod mapped;
mod network;
mod node;
mod order;
mod pulls;
mod pushes;
mod resume;
mod sealed;

//! Caches: their protocol in a simulation, and their commands. `python/tests/core/test_caches.py`
//! has the tests with several processes.

mod commands;
mod disk;
mod simulation;
mod world;

//! The C library: `libmneme.so`, `libmneme.a` and `mneme.h`, over the blocking client.
//!
//! `scripts/c_header.py` writes the header from the items whose names begin with `mneme_`, so their
//! comments address a C programmer. The rules at the top of the header, in `conventions.txt`, are
//! the safety contract of every exported function. `SAFETY` comments call them the conventions.
//!
//! What it promises:
//!
//! * No panic leaves a call. Null, misaligned and too small buffers are errors.
//! * Handles may be closed in any order, also from a callback.
//! * Nothing touches a buffer after its call or job has ended. The client only borrows buffers, so
//!   dropping a pull's future ends all access.
//!
//! # Where what is
//!
//! * `error`, `client`, `table`, `bundle`, `pull`, `job`, `device`, `push`, `engram`, `view`,
//!   `gpu`, `cache`, `log`: the sections of the header.
//! * `foreign`: checks pointers and turns them into references. `handle`: handles, and forks.
//! * `background`, `push_queue`: callbacks and background pushes, in safe code. `exit`: the wait
//!   for those pushes when the process ends.

#![allow(non_camel_case_types, reason = "exported types have their names in C")]

mod background;
mod bundle;
mod cache;
mod client;
mod device;
mod engram;
mod error;
mod exit;
mod foreign;
mod gpu;
mod handle;
mod job;
mod limits;
mod log;
mod pull;
mod push;
mod push_queue;
mod table;
mod view;

//! Tests of `mneme-proto` through its public interface. They are one program, which is compiled and
//! linked once.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

mod golden;
mod requests;
mod samples;

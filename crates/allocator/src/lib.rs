//! Makes mimalloc the allocator of a program that names this crate: `use mneme_allocator as _;`.
//!
//! The system allocator returns packet buffers to the kernel after each response, so that they have
//! to be zeroed again for the next one. Every allocation passes through functions that are compiled
//! where the allocator is declared, so that is done in a crate which releases optimize.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

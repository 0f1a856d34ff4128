//! Exact numerical cases, through a running server and the public client. Each covers a fault that
//! users of other systems have met. The expected values are computed independently of this code.

mod batches;
mod concurrency;
mod formats;
mod golden;
mod growth;
mod keys;
mod many;
mod missing;
mod optimizers;
mod planes;
mod rules;

//! No command of an operator removes the last good copy without saying so.
//!
//! * [`removed`]: `table recover`, `node remove` and `table set` beside copies that left their set.
//! * [`replacements`]: `--replace`, `--replace-previous` and deltas that cannot succeed.
//! * [`versions`]: publishes, rollbacks, stops and fewer replicas while some copies are not good.

mod removed;
mod replacements;
mod versions;

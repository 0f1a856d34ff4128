//! Refusals, frozen at wire version 2.

use crate::frozen::frozen;
use crate::ids::{Epoch, ShardIndex, TableGeneration};
use crate::refusal;
use crate::wire1::refusal::refusals;
use crate::wire1::tables::Level;

refusals! {
    added { IdCollision { stored: String, pushed: String } }
    lacks { Today::Snapshot { .. } | Today::UnknownBundle { .. } }
}

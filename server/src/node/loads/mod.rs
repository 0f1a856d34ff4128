//! Loads: sealed generations on their way into a node, from a client's rows or from the table's
//! own mutable shards. A load that its client forgets, or whose node restarts, is forgotten.

mod load;
mod seal;
mod stage;

use mneme_memory::SealError;
use mneme_proto::refusal::Refusal;

fn seal_refused(error: &SealError) -> Refusal {
    match error {
        SealError::OutOfRange { .. } | SealError::Shape { .. } => Refusal::Malformed {
            why: error.to_string(),
        },
        SealError::Incomplete { .. } | SealError::DuplicateKey { .. } => Refusal::Conflict {
            what: "the load".into(),
            why: error.to_string(),
        },
    }
}

//! The newest outcomes of commands that callers may repeat, so that a repeat is not applied again.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::limits::ANSWERS_KEPT;
use crate::state::command::Outcome;

/// The outcome of a command that its caller may repeat.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Answered {
    caller: String,
    number: u64,
    outcome: Outcome,
}

/// At most [`ANSWERS_KEPT`] outcomes, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Answers(VecDeque<Answered>);

impl Answers {
    pub(super) fn get(&self, caller: &str, number: u64) -> Option<&Outcome> {
        let mut newest_first = self.0.iter().rev();
        let found = newest_first.find(|a| a.number == number && a.caller == caller);
        found.map(|answered| &answered.outcome)
    }

    pub(super) fn push(&mut self, caller: String, number: u64, outcome: Outcome) {
        if self.0.len() == ANSWERS_KEPT {
            self.0.pop_front();
        }
        self.0.push_back(Answered {
            caller,
            number,
            outcome,
        });
    }
}

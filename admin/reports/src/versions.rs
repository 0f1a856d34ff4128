//! What lists, `describe` and the console say of a table's staged version and damaged shards.

use std::num::NonZeroU32;
use std::time::UNIX_EPOCH;

use mneme_client::TableNotes;
use serde::Serialize;

use super::maintenance::time;
use crate::text::of;

/// The notes on a table's versions. They are flattened into the table's JSON.
#[derive(Debug, Clone, Default, Serialize)]
pub struct VersionNotes {
    /// The shards on disk that have copies on live nodes, but no good one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_shards: Option<NonZeroU32>,
    #[serde(flatten)]
    staged: Option<Staged>,
}

#[derive(Debug, Clone, Serialize)]
struct Staged {
    staged_generation: u64,
    staged_rows: u64,
    staged_age_s: Option<u64>,
}

impl From<&TableNotes> for VersionNotes {
    fn from(notes: &TableNotes) -> Self {
        let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        Self {
            damaged_shards: NonZeroU32::new(notes.damaged_shards),
            staged: notes.staged.map(|staged| Staged {
                staged_generation: staged.generation.0,
                staged_rows: staged.rows,
                staged_age_s: staged.loaded_at_s.map(|at_s| now_s.saturating_sub(at_s)),
            }),
        }
    }
}

impl VersionNotes {
    /// For example `generation 4 staged 3 h ago`.
    #[must_use]
    pub fn staged_text(&self) -> Option<String> {
        let staged = self.staged.as_ref()?;
        let mut text = format!("generation {} staged", staged.staged_generation);
        text.extend(staged.staged_age_s.map(|s| format!(" {} ago", time(s))));
        Some(text)
    }

    pub(super) fn damage_text(&self) -> Option<String> {
        let shards = of(self.damaged_shards?.get().into(), "shard");
        Some(format!("{shards} damaged"))
    }
}

//! The options of `table create` and `table set` for admission, time to live and eviction.

use clap::Args;
use mneme_memory::parse_size;
use mneme_proto::retention::Retention;
use mneme_proto::schema::SchemaError;

use super::option;

/// Which keys of a hashed table get a row, and which rows it removes.
#[derive(Debug, Args)]
#[group(skip)]
pub struct RetentionArgs {
    /// Give a key its row at its Nth gradient or add push; 1 or none admits all. Until then it
    /// reads as the default row and its gradients are dropped. Pulls do not count.
    #[arg(long, value_name = "N")]
    admit_after: Option<String>,
    /// The memory for counting the pushes of keys without a row, 4 B a key [default: 16MiB].
    #[arg(long, value_name = "B", value_parser = parse_size)]
    sketch_bytes: Option<u64>,
    /// Remove rows that were not pushed to for so long, such as 12h or 7d, or none. Pulls do not
    /// extend a row's life.
    #[arg(long, value_name = "TIME")]
    ttl: Option<String>,
    /// At --max-rows or --max-bytes, remove the rows that were pushed to least recently (lru) or
    /// least often (lfu), instead of refusing new ones (none).
    #[arg(long, value_name = "lru|lfu|none")]
    evict: Option<String>,
}

impl RetentionArgs {
    /// The ids of these arguments.
    pub const IDS: [&str; 4] = ["admit_after", "sketch_bytes", "ttl", "evict"];

    /// The arguments that were given, as options of `set_table`.
    pub fn options(&self) -> impl Iterator<Item = (String, String)> {
        let given = [
            option(Retention::ADMIT_AFTER, self.admit_after.as_ref()),
            option(Retention::SKETCH_BYTES, self.sketch_bytes),
            option(Retention::TTL, self.ttl.as_ref()),
            option(Retention::EVICT, self.evict.as_ref()),
        ];
        given.into_iter().flatten()
    }

    /// The rules of a new table.
    ///
    /// # Errors
    /// A value cannot be read.
    pub fn retention(&self) -> Result<Retention, SchemaError> {
        Retention::of_options(self.options())
    }
}

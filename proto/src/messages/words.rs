//! `Display` and `FromStr` of enumerations that the command line and JSON name by a word.

use std::fmt;
use std::str::FromStr;

use crate::engram::EngramModel;
use crate::frame::{Missing, PushMode, Status};
use crate::grant::Level;
use crate::map::{Coherence, PathKind, TableState, TierChoice};
use crate::quantization::Quantization;
use crate::retention::Eviction;
use crate::schema::{Dtype, Durability, KeyType, Rounding, SchemaError};

/// Returns the element of `all` that is displayed as `word`.
///
/// # Errors
/// [`SchemaError`] about `field`, which lists the valid words.
pub fn parse<T: Copy + fmt::Display>(field: &str, word: &str, all: &[T]) -> Result<T, SchemaError> {
    let words: Vec<String> = all.iter().map(T::to_string).collect();
    let found = words.iter().position(|known| known == word);
    let why = || format!("'{word}' is unknown; known: {}", words.join(", "));
    let at = found.ok_or_else(|| SchemaError::new(field, why()))?;
    Ok(all[at])
}

macro_rules! words {
    ($($type:ident, $field:literal: $($variant:ident)|+;)+) => {$(
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                // Does not compile where a variant is not listed.
                match self {
                    $(Self::$variant)|+ => f.pad(self.word()),
                }
            }
        }

        impl FromStr for $type {
            type Err = SchemaError;

            fn from_str(word: &str) -> Result<Self, SchemaError> {
                parse($field, word, &[$(Self::$variant),+])
            }
        }
    )+};
}

words! {
    Coherence, "coherence": Host | MultiHost | SealedOnly;
    Dtype, "dtype": F32 | F16 | Bf16 | F8e4m3 | F8e5m2 | I8 | U8;
    Durability, "durability": Memory | Disk;
    EngramModel, "model": DeepSeek | Qwen4Exp;
    Eviction, "evict": Lru | Lfu;
    KeyType, "key-type": U64 | String;
    Level, "level": Read | Write | Admin;
    Missing, "missing": Default | Error | Init;
    PathKind, "path": Local | Rdma | Quic;
    PushMode, "mode": Gradient | Add | Assign | Delete;
    Quantization, "quantize": Int8 | Int4;
    Rounding, "rounding": Nearest | Stochastic;
    Status, "status": Found | Default | Missing;
    TableState, "state": Creating | Mutable | Sealed | Lost | Loading;
    TierChoice, "tier": Auto | Dram | Cxl | Disk;
}

//! The vocabulary map, which compresses a tokenizer's ids to the ids that are hashed.

use std::sync::Arc;

use mneme_proto::engram::{EngramSpec, VocabularyDigest};

use crate::error::ClientError;

/// How the caller's token ids are to be interpreted.
#[derive(Debug, Clone, Default)]
pub enum Vocabulary {
    /// The table has no vocabulary map, and ids are hashed as they are.
    #[default]
    Plain,
    /// The ids are a tokenizer's, and entry `i` of the map is the compressed id of token `i`. The
    /// map must be the one that the table was created with. Negative ids and negative entries both
    /// mark positions without a token.
    Map(Arc<[u64]>),
    /// The table has a vocabulary map, and the caller has already applied it to the ids.
    Compressed,
}

/// Whether `id` is beyond a vocabulary of `known` ids. Negative ids are valid: they mark positions
/// without a token.
pub(super) fn is_unknown(id: i64, known: u64) -> bool {
    u64::try_from(id).is_ok_and(|id| id >= known)
}

impl Vocabulary {
    /// Checks that this vocabulary is the one that the table was trained with. With another one,
    /// every lookup would succeed and return wrong rows.
    pub(super) fn check(&self, spec: &EngramSpec) -> Result<(), ClientError> {
        let told = |of: &VocabularyDigest| format!("{} ids, digest {:016x}", of.tokens, of.digest);
        let wrong = |what, found, wanted| Err(ClientError::shape(what, found, wanted));
        match (self, &spec.vocabulary) {
            (Self::Plain, None) | (Self::Compressed, Some(_)) => Ok(()),
            (Self::Plain, Some(own)) => {
                let wanted = format!("the one of {}", told(own));
                wrong("the call", "no vocabulary map".into(), wanted)
            }
            (Self::Compressed | Self::Map(_), None) => {
                let wanted = "none: it hashes ids as they are".into();
                wrong("the call", "a vocabulary map".into(), wanted)
            }
            (Self::Map(map), Some(own)) => {
                let found = VocabularyDigest::of(map);
                if found != *own {
                    return wrong("the vocabulary map", told(&found), told(own));
                }
                match map.iter().find(|&&id| is_unknown(id as i64, spec.vocab)) {
                    Some(id) => {
                        let wanted = format!("ids below {}", spec.vocab);
                        wrong("the vocabulary map", format!("id {id}"), wanted)
                    }
                    None => Ok(()),
                }
            }
        }
    }

    /// The number of valid token ids, and where that limit comes from, for error messages.
    pub(super) fn ids(&self, spec: &EngramSpec) -> (u64, &'static str) {
        match self {
            Self::Map(map) => (map.len() as u64, "the length of its vocabulary map"),
            Self::Plain | Self::Compressed => (spec.vocab, "the size of its vocabulary"),
        }
    }

    /// Returns the ids to hash: `tokens` itself, or their compressed ids in `scratch`. All tokens
    /// must be below the limit of [`Vocabulary::ids`].
    pub(super) fn compress<'a>(&self, tokens: &'a [i64], scratch: &'a mut Vec<i64>) -> &'a [i64] {
        let Self::Map(map) = self else {
            return tokens;
        };
        scratch.clear();
        // `check` has verified that every entry is below the vocabulary's size, or negative.
        let compressed = |&token| usize::try_from(token).map_or(token, |at| map[at] as i64);
        scratch.extend(tokens.iter().map(compressed));
        scratch
    }
}

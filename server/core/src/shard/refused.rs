//! A part's refusal as the log stores it: a code and a text, independent of the wire format. A
//! repeated push gets the same refusal from it as the first attempt did.

use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::Quota;

use crate::limits::REFUSED_TEXT_BYTES_MAX;

/// Separates the fields of the text. It occurs in no name or message.
const BETWEEN: char = '\u{1f}';

/// A refusal that settled a sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// The kind of refusal. Codes are never reused; `docs/reference/formats.md` lists them.
    pub code: u16,
    /// The refusal's fields: numbers first, then words.
    pub text: String,
}

impl Refused {
    /// A refusal whose reason was not stored.
    #[must_use]
    pub const fn without_reason() -> Self {
        Self {
            code: 0,
            text: String::new(),
        }
    }

    fn new(code: u16, fields: &[&dyn ToString]) -> Self {
        let fields: Vec<String> = fields.iter().map(|field| field.to_string()).collect();
        let mut text = fields.join(&BETWEEN.to_string());
        text.truncate(text.floor_char_boundary(REFUSED_TEXT_BYTES_MAX));
        Self { code, text }
    }

    /// Decodes the refusal for the client. Returns `None` for a code or text that this release does
    /// not know.
    fn decode(&self) -> Option<Refusal> {
        let fields: Vec<&str> = self.text.split(BETWEEN).collect();
        let word = |at: usize| fields.get(at).map(|field| (*field).to_owned());
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        Some(match self.code {
            1 => Refusal::malformed(word(0)?),
            2 => Refusal::RowOutOfRange {
                row: number(0)?,
                rows: number(1)?,
            },
            3 => Refusal::mode(word(0)?, word(1)?),
            4 => Refusal::Shape {
                what: word(0)?,
                found: word(1)?,
                wanted: word(2)?,
            },
            5 => Refusal::NonFinite {
                key: number(0)?,
                what: word(1)?,
            },
            6 => Refusal::Limit {
                asked: number(0)?,
                used: number(1)?,
                limit: number(2)?,
                what: word(3)?,
            },
            7 => Refusal::TableLimit {
                asked: number(0)?,
                used: number(1)?,
                share: number(2)?,
                limit: number(3)?,
                option: word(4)?,
                table: word(5)?,
            },
            8 => Refusal::internal(word(0)?),
            9 => Refusal::IdCollision {
                stored: word(0)?,
                pushed: word(1)?,
            },
            10 => Refusal::OverQuota {
                asked: number(0)?,
                used: number(1)?,
                limit: number(2)?,
                tenant: word(3)?,
                quota: Quota::Bytes,
                retry_after_ms: None,
            },
            11 => Refusal::Fenced { table: word(0)? },
            _ => return None,
        })
    }
}

impl From<&Refusal> for Refused {
    fn from(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Malformed { why } => Self::new(1, &[why]),
            Refusal::RowOutOfRange { row, rows } => Self::new(2, &[row, rows]),
            Refusal::Mode { mode, why } => Self::new(3, &[mode, why]),
            Refusal::Shape {
                what,
                found,
                wanted,
            } => Self::new(4, &[what, found, wanted]),
            Refusal::NonFinite { what, key } => Self::new(5, &[key, what]),
            Refusal::Limit {
                what,
                asked,
                used,
                limit,
            } => Self::new(6, &[asked, used, limit, what]),
            Refusal::TableLimit {
                table,
                option,
                asked,
                used,
                share,
                limit,
            } => Self::new(7, &[asked, used, share, limit, option, table]),
            Refusal::Internal { why } => Self::new(8, &[why]),
            Refusal::IdCollision { stored, pushed } => {
                // Both ids must fit into the text, at up to 4 bytes per character.
                let short = |id: &str| {
                    let start = id.chars().take(REFUSED_TEXT_BYTES_MAX / 8 - 1);
                    start.collect::<String>().replace(BETWEEN, "?")
                };
                Self::new(9, &[&short(stored), &short(pushed)])
            }
            Refusal::OverQuota {
                tenant,
                quota: Quota::Bytes,
                asked,
                used,
                limit,
                ..
            } => Self::new(10, &[asked, used, limit, tenant]),
            Refusal::Fenced { table } => Self::new(11, &[table]),
            other => Self::new(0, &[other]),
        }
    }
}

impl From<&Refused> for Refusal {
    fn from(refused: &Refused) -> Self {
        refused.decode().unwrap_or_else(|| {
            let why = match refused.text.as_str() {
                "" => "the node has not kept the reason: push again to see it",
                text => text,
            };
            // Clients of every release treat this refusal as the sequence's final outcome.
            Self::mode("the push", why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-2: a repeat is refused in the same words, with the same numbers.
    #[test]
    fn a_stored_refusal_round_trips() {
        let word = || "a key, \"of\" 3\nlines".to_owned();
        let all = [
            Refusal::malformed(word()),
            Refusal::RowOutOfRange { row: 7, rows: 3 },
            Refusal::mode(word(), word()),
            Refusal::Shape {
                what: word(),
                found: word(),
                wanted: word(),
            },
            Refusal::NonFinite {
                what: word(),
                key: u64::MAX,
            },
            Refusal::Limit {
                what: word(),
                asked: 1,
                used: 2,
                limit: 3,
            },
            Refusal::TableLimit {
                table: word(),
                option: word(),
                asked: 1,
                used: 2,
                share: 3,
                limit: 4,
            },
            Refusal::internal(word()),
            Refusal::IdCollision {
                stored: word(),
                pushed: "b".into(),
            },
        ];
        for (refusal, code) in all.into_iter().zip(1..) {
            let refused = Refused::from(&refusal);
            assert_eq!(refused.code, code);
            assert_eq!(Refusal::from(&refused), refusal);
        }
    }

    #[test]
    fn unknown_codes_keep_their_text_and_long_texts_are_truncated() {
        let unknown = Refused {
            code: 999,
            text: "of a later release".into(),
        };
        let line = Refusal::from(&unknown).to_string();
        assert_eq!(line, "the push is refused: of a later release");
        let long = Refusal::malformed("ü".repeat(REFUSED_TEXT_BYTES_MAX));
        assert_eq!(Refused::from(&long).text.len(), REFUSED_TEXT_BYTES_MAX);
        let line = Refusal::from(&Refused::without_reason()).to_string();
        assert!(line.contains("has not kept the reason"), "{line}");
    }
}

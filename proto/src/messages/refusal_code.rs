//! Codes of refusals: the causes that a peer acts on, and that a refusal's variant does not show.
//!
//! A code crosses the wire as a number in a tagged field, so a peer may word its refusals as it
//! likes.
//!
//! Programs build and match the variants of [`Refusal`], which therefore cannot gain a field.
//! Within a process the phrase stands for the code: decoding adds it to a text that lacks it. No
//! other file may look into the text of a refusal.

use rkyv::Place;
use rkyv::rancor::{Fallible, ResultExt, Source};
use rkyv::ser::Writer;
use rkyv::string::{ArchivedString, StringResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};

use crate::refusal::Refusal;
use crate::tags::{SNAPSHOT_CODES, Tag, UNAVAILABLE_CODES};

/// Part of `why` in the [`Refusal::Unavailable`] of a shard that needs an operator.
pub const OUT_OF_SERVICE: &str = "out of service";
/// Part of `why` in the [`Refusal::Unavailable`] of a block on disk that stays bad.
pub const BLOCK_NOT_REPLACED: &str = "no other copy has replaced it";
/// All of `why` in the [`Refusal::Unavailable`] of a member that has never been in a Raft group.
pub const NOT_FOUNDED: &str = "the catalogue is not founded yet";
/// All of `why` in the [`Refusal::Unavailable`] of a pull that was dropped at its deadline.
pub const EXPIRED: &str = "the pull's deadline passed while it waited at the node";
/// Part of `why` in a [`Refusal::Snapshot`] whose cause is transient.
pub const TAKE_AGAIN: &str = "take the snapshot again";
/// As [`TAKE_AGAIN`], for a lane that has held pushes back for too long.
pub const PUSHES_WAITED: &str = "while pushes were waiting for it";
/// As [`TAKE_AGAIN`], for a lane that the node does not know.
pub const LANE_FORGOTTEN: &str =
    "the node has restarted, or has not heard of this client for too long";
/// Stands between a file's name and its damage in a [`Refusal::Snapshot`].
pub const IS_DAMAGED: &str = " is damaged: ";

/// A cause of a refusal. A reader skips a number that it does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The rows are unavailable until an operator acts.
    OutOfService = 1,
    /// The member has never been in a Raft group.
    NotFounded = 2,
    /// Another attempt to take the snapshot may succeed.
    SnapshotTransient = 3,
    /// A file of the snapshot is missing or has changed.
    SnapshotDamaged = 4,
    /// A block of rows on disk is bad, and no copy could replace it.
    BadBlock = 5,
    /// A pull has waited at the node for about as long as its caller would.
    Expired = 6,
}

/// Each code with the tag of its variant, and a phrase that stands for it.
const PHRASES: [(Code, u16, &str); 8] = [
    (Code::OutOfService, UNAVAILABLE_CODES, OUT_OF_SERVICE),
    (Code::NotFounded, UNAVAILABLE_CODES, NOT_FOUNDED),
    (Code::BadBlock, UNAVAILABLE_CODES, BLOCK_NOT_REPLACED),
    (Code::SnapshotTransient, SNAPSHOT_CODES, TAKE_AGAIN),
    (Code::SnapshotTransient, SNAPSHOT_CODES, PUSHES_WAITED),
    (Code::SnapshotTransient, SNAPSHOT_CODES, LANE_FORGOTTEN),
    (Code::SnapshotDamaged, SNAPSHOT_CODES, IS_DAMAGED),
    (Code::Expired, UNAVAILABLE_CODES, EXPIRED),
];

fn codes_in(why: &str, tag: u16) -> impl Iterator<Item = Code> {
    let found = move |(code, of, phrase)| (of == tag && why.contains(phrase)).then_some(code);
    PHRASES.into_iter().filter_map(found)
}

impl Refusal {
    /// Whether `code` is a cause of this refusal.
    #[must_use]
    pub fn has_code(&self, code: Code) -> bool {
        let (why, tag) = match self {
            Self::Unavailable { why } => (why, UNAVAILABLE_CODES),
            Self::Snapshot { why } => (why, SNAPSHOT_CODES),
            _ => return false,
        };
        codes_in(why, tag).any(|found| found == code)
    }
}

/// Archives the text of a refusal as any string, and its codes under `TAG`.
#[derive(Debug)]
pub struct WithCodes<const TAG: u16>;

impl<const TAG: u16> ArchiveWith<String> for WithCodes<TAG> {
    type Archived = ArchivedString;
    type Resolver = StringResolver;

    fn resolve_with(why: &String, at: StringResolver, out: Place<ArchivedString>) {
        ArchivedString::resolve_from_str(why, at, out);
    }
}

impl<S, const TAG: u16> SerializeWith<String, S> for WithCodes<TAG>
where
    S: Fallible<Error: Source> + Writer + ?Sized,
{
    fn serialize_with(why: &String, to: &mut S) -> Result<StringResolver, S::Error> {
        let numbers = Vec::from_iter(codes_in(why, TAG).map(|code| code as u8));
        Tag::<TAG>::put(&numbers).into_error()?;
        ArchivedString::serialize_from_str(why, to)
    }
}

impl<D, const TAG: u16> DeserializeWith<ArchivedString, String, D> for WithCodes<TAG>
where
    D: Fallible<Error: Source> + ?Sized,
{
    fn deserialize_with(why: &ArchivedString, _: &mut D) -> Result<String, D::Error> {
        let numbers: Vec<u8> = Tag::<TAG>::take().into_error()?;
        let mut why = why.to_string();
        for (code, tag, phrase) in PHRASES {
            let is_sent = tag == TAG && numbers.contains(&(code as u8));
            if is_sent && codes_in(&why, TAG).all(|found| found != code) {
                why = match code {
                    Code::SnapshotDamaged => format!("a file{phrase}{why}"),
                    _ => format!("{why}: {phrase}"),
                };
            }
        }
        Ok(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::tags::Section;

    fn refusal(tag: u16, why: &str) -> Refusal {
        match tag {
            UNAVAILABLE_CODES => Refusal::unavailable(why),
            _ => Refusal::Snapshot { why: why.into() },
        }
    }

    #[test]
    fn a_code_arrives_whatever_the_wording() {
        for (code, tag, phrase) in PHRASES {
            let list = |last| vec![refusal(tag, "busy"), Refusal::NoNodes, refusal(tag, last)];
            let section = Section::of(&codec::encode(&list(phrase))).unwrap();
            let reworded = section.prepend_to(codec::encode(&list("other words")));
            let read: Vec<Refusal> = codec::decode(&reworded).unwrap();
            let has_code = Vec::from_iter(read.iter().map(|refusal| refusal.has_code(code)));
            assert_eq!(has_code, [false, false, true], "{read:?}");
            assert!(read[2].to_string().contains("other words"));
        }
    }

    #[test]
    fn an_unknown_code_is_skipped() {
        let (_, section) = Section::collect(|| Tag::<UNAVAILABLE_CODES>::put(&vec![200u8]));
        let busy = Refusal::unavailable("busy");
        let message = section.prepend_to(codec::encode(&busy));
        assert_eq!(message[..15], *b"\xFFmnemetg\x01\x01\x00\x03\x00\x01\xC8");
        assert_eq!(Refusal::from_bytes(&message), Ok(busy));
    }
}

//! In this build alone, a table has one more option, and the request `ListMoves` one more field.

use proptest::prelude::*;
use rkyv::rancor::Error;

use super::*;
use crate::codec::{self, Message};
use crate::control::{CatalogueRequest, CatalogueResponse};
use crate::first_version::check_request;
use crate::frame::FrameKind;
use crate::map::TableMap;
use crate::packed::Packed;
use crate::refusal::Refusal;
use crate::translation::Server;

pub(crate) type AddedOption = Tag<60_000, 3>;
pub(crate) type AddedField = Tag<60_001>;

/// The messages of a golden file, as release 0.4.0 has encoded them.
fn released<T: Message>(mut file: &[u8]) -> Vec<T> {
    let mut messages = Vec::new();
    while let Some((length, rest)) = file.split_first_chunk() {
        let bytes;
        (bytes, file) = rest.split_at(u32::from_le_bytes(*length) as usize);
        let message: T = codec::decode(bytes).unwrap();
        assert_eq!(&codec::encode(&message)[..], bytes, "the bytes stay");
        messages.push(message);
    }
    messages
}

/// Decodes as the releases without tags do.
fn decode_as_released<T: Message>(bytes: &[u8]) -> T {
    rkyv::from_bytes::<T, Error>(&codec::align(bytes)).unwrap()
}

fn send(request: &CatalogueRequest, version: u16) -> Result<(), Refusal> {
    check_request(
        version,
        Server::Catalogue,
        FrameKind::Control,
        &[request.to_bytes()],
    )
}

#[test]
fn a_request_gains_a_field_that_older_servers_skip() {
    let requests = released(include_bytes!("../../golden/catalogue_request_v4.bin"));
    let list = |added: &str| CatalogueRequest::ListMoves {
        with_rebalance: true,
        added: added.into(),
    };
    assert!(requests.contains(&list("")));
    let bytes = list("new").to_bytes();
    assert_eq!(CatalogueRequest::from_bytes(&bytes), Ok(list("new")));
    assert_eq!(send(&list("new"), 3), Ok(()));
    assert_eq!(decode_as_released::<CatalogueRequest>(&bytes), list(""));
    assert_eq!(list("new").to_required_bytes()[..], list("").to_bytes());
}

#[test]
fn a_table_gains_an_option_that_no_older_server_is_sent() {
    let mut create = released(include_bytes!("../../golden/create_table_v4.bin")).remove(0);
    assert_eq!(send(&create, 4), Ok(()));
    let CatalogueRequest::CreateTable { options, .. } = &mut create else {
        panic!("{create:?}");
    };
    options.added = Some(7);
    assert_eq!(serde_json::to_value(options).unwrap()["added"], 7);
    assert_eq!(
        CatalogueRequest::from_bytes(&create.to_bytes()).unwrap(),
        create
    );
    assert_eq!(cluster_version(&create.to_bytes()), 3);
    assert_eq!(send(&create, 5), Ok(()));
    for version in 1..5 {
        assert!(matches!(
            send(&create, version),
            Err(Refusal::Version { .. })
        ));
    }
}

#[test]
fn every_client_reads_the_map_of_a_table_with_a_new_option() {
    let old: TableMap = released(include_bytes!("../../golden/table_map_v4.bin")).remove(0);
    let mut new = old.clone();
    new.options.added = Some(7);
    let map = new.to_bytes();
    assert_eq!(cluster_version(&map), 0);
    assert_eq!(TableMap::from_bytes(&map), Ok(new));
    assert_eq!(decode_as_released::<TableMap>(&map), old);
    let answer = CatalogueResponse::Map(map.into());
    assert_eq!(
        decode_as_released::<CatalogueResponse>(&answer.to_bytes()),
        answer
    );
    assert_eq!(
        CatalogueResponse::from_bytes(&answer.to_bytes()),
        Ok(answer)
    );
}

/// A later form of a `u32`.
#[mneme_macros::serializable]
#[derive(Debug, Clone, PartialEq)]
struct Item {
    #[rkyv(with = AddedField)]
    #[serde(with = "AddedField")]
    optional: String,
    number: u32,
    #[rkyv(with = AddedOption)]
    #[serde(with = "AddedOption")]
    required: bool,
}

fn item((optional, number, required): (String, u32, bool)) -> Item {
    Item {
        optional,
        number,
        required,
    }
}

#[test]
fn a_reader_skips_an_unknown_tag_unless_it_is_required() {
    let read = |required| codec::decode::<u32>(&codec::encode(&item(("new".into(), 7, required))));
    assert_eq!(read(false), Ok(7));
    assert!(
        read(true)
            .unwrap_err()
            .why
            .contains("newer release (tag 60000)")
    );
}

#[test]
fn bytes_of_a_user_are_never_taken_for_a_section() {
    let value = codec::encode(&item((String::new(), 7, true))).to_vec();
    assert_eq!(codec::decode(&codec::encode(&value)), Ok(value.clone()));
    let of_older_peer = Bytes::from_owner(rkyv::to_bytes::<Error>(&value).unwrap());
    assert!(of_older_peer.starts_with(MAGIC));
    assert_eq!(codec::decode(&untagged(of_older_peer)), Ok(value));
}

/// I-12.
#[test]
fn too_many_tags_are_refused() {
    let columns = |count| Section((0..count).map(|_| Column::default()).collect()).to_bytes();
    assert!(Section::split(&columns(TAGS_MAX)).is_ok());
    assert!(Section::split(&columns(TAGS_MAX + 1)).is_err());
}

#[derive(Debug, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Lists {
    archived: Vec<Item>,
    #[rkyv(with = Packed)]
    packed: Vec<Item>,
    boxed: Option<Box<Item>>,
}

fn lists() -> impl Strategy<Value = Lists> {
    let item = || ("[ab]?", any::<u32>(), any::<bool>()).prop_map(item);
    let list = || prop::collection::vec(item(), 0..6);
    let boxed = prop::option::of(item().prop_map(Box::new));
    (list(), list(), boxed).prop_map(|(archived, packed, boxed)| Lists {
        archived,
        packed,
        boxed,
    })
}

proptest! {
    #[test]
    fn each_value_returns_to_its_own_occurrence(lists in lists()) {
        prop_assert_eq!(codec::decode(&codec::encode(&lists)), Ok(lists));
    }

    #[test]
    fn a_damaged_message_does_not_affect_the_next(
        lists in lists(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let intact = codec::encode(&lists);
        let mut damaged = intact.to_vec();
        *at.get_mut(&mut damaged) = byte;
        let _ = codec::decode::<Lists>(&damaged);
        prop_assert_eq!(codec::decode(&intact), Ok(lists));
    }
}

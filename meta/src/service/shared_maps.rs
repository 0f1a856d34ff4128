//! A cache of encoded table maps. After a change, thousands of clients ask for the same map and
//! share one buffer.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_proto::ids::{Revision, TableId};

/// Encoded answers of the newest revision.
#[derive(Debug, Default)]
pub(super) struct SharedMaps(Mutex<EncodedMaps>);

#[derive(Debug, Default)]
struct EncodedMaps {
    revision: Revision,
    maps: BTreeMap<TableId, Bytes>,
}

impl SharedMaps {
    /// The answer with a table's map at `revision`, encoded once.
    pub fn get(&self, revision: Revision, table: TableId, encode: impl FnOnce() -> Bytes) -> Bytes {
        let mut kept = lock(&self.0);
        if kept.revision != revision {
            let maps = BTreeMap::new();
            *kept = EncodedMaps { revision, maps };
        }
        kept.maps.entry(table).or_insert_with(encode).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_is_encoded_once_per_revision() {
        let maps = SharedMaps::default();
        let mut encoded = 0;
        let mut get = |revision| {
            maps.get(Revision(revision), TableId(7), || {
                encoded += 1;
                Bytes::from(vec![encoded])
            })
        };
        let first = get(1);
        assert_eq!(get(1).as_ptr(), first.as_ptr());
        assert_eq!(get(2), [2][..]);
    }
}

//! A cache that is too small for its values. A value's bytes follow from its first two.

use mneme_client::{Cache, CacheOptions, Client, ClientError};

use crate::ledger::{Ledger, below};
use crate::plan::Feature;

pub const NAME: &str = "cache";
const NAMES: u64 = 48;
const PIECE_BYTES: u64 = 64 << 10;
const VALUE_BYTES_MAX: usize = 32 << 10;

pub async fn create(client: &Client) -> Result<(), ClientError> {
    let mut options = CacheOptions::new(32 * PIECE_BYTES);
    (options.piece_bytes, options.shards, options.exist_ok) = (PIECE_BYTES, Some(1), true);
    client.create_cache(NAME, &options).await.map(drop)
}

/// The value of one put, of several packets. Half of all values are too long for an inline answer.
fn value(name: u8, put: u8) -> Vec<u8> {
    [name, put].repeat(1 + usize::from(put) * 64)
}

/// A get returns all bytes of one put of its name, or a miss (I-14).
pub async fn put_or_get(cache: &Cache, ledger: &Ledger) {
    let name = below(NAMES) as u8;
    let names = [[name]];
    if below(2) == 0 {
        let value = value(name, mneme_host::random());
        let values: [&[&[u8]]; 1] = [&[&value]];
        let put = ledger.during(Feature::Cache, cache.put(&names, &values, None));
        ledger.called("cache put", put.await);
        return;
    }
    let mut found = vec![0; VALUE_BYTES_MAX];
    let got = cache.get(&names, &mut [&mut [&mut found]], None).await;
    if let Some(Some(bytes)) = ledger.called("cache get", got).map(|all| all[0]) {
        ledger.count("cache hit");
        let is_one_put = found[..bytes as usize] == value(name, found[1]);
        ledger.require(is_one_put, || format!("I-14: value {name} is not one put"));
    }
}

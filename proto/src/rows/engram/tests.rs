//! Tests of Engram specs: golden hash parameters, validation errors, and random geometries.

use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::codec;

fn golden(which: &str) -> Value {
    let text = include_str!("../../../golden/engram.json");
    let all: Value = serde_json::from_str(text).expect("golden file");
    all[which].clone()
}

fn list<T: serde::de::DeserializeOwned>(value: &Value) -> T {
    serde_json::from_value(value.clone()).expect("the wanted numbers")
}

/// The parameters yield the reference's multipliers, primes and offsets, and the reference's file
/// parses as a spec.
#[test]
fn parameters_make_the_golden_numbers() {
    for which in ["demo", "v41"] {
        let golden = golden(which);
        let spec: EngramSpec = list(&golden);
        let geometry = EngramGeometry {
            vocab: spec.vocab,
            orders: spec.orders.clone(),
            heads: spec.heads,
            sizes: list(&golden["sizes"]),
            layers: spec.layers.iter().map(|layer| layer.layer).collect(),
            pad: spec.pad,
            seed: spec.seed,
            vocabulary: None,
        };
        assert_eq!(geometry.spec().expect("legal"), spec);
        assert_eq!(spec.validate(spec.rows()), Ok(()));
    }
}

fn demo() -> EngramSpec {
    let mut spec: EngramSpec = list(&golden("demo"));
    spec.layers.truncate(1);
    spec
}

/// Inconsistent numbers are refused with an error that names the field.
#[test]
fn every_refusal_names_its_field() {
    let refused = |change: fn(&mut EngramSpec), rows: u64, says: &str| {
        let mut spec = demo();
        change(&mut spec);
        let error = spec.validate(rows).expect_err(says).to_string();
        assert!(error.contains(says), "{error}");
    };
    refused(
        |_| (),
        419,
        "rows: the primes sum to 420, the table has 419",
    );
    refused(
        |s| s.layers[0].rows = 419,
        420,
        "rows: of layer 1: 419; its primes sum to 420",
    );
    refused(
        |s| s.layers[0].offsets[2] = 203,
        420,
        "offsets: of layer 1: 203 for head 2; the primes before it sum to 204",
    );
    refused(
        |s| s.layers[0].offsets.clear(),
        420,
        "offsets: of layer 1: 0 given for 4 heads",
    );
    refused(
        |s| s.layers[0].primes.clear(),
        420,
        "primes: of layer 1: [] given",
    );
    refused(
        |s| s.layers[0].primes[1] = vec![107],
        420,
        "primes: of layer 1: [2, 1] given",
    );
    refused(
        |s| s.layers[0].primes[0][0] = 0,
        420,
        "primes: of layer 1: 0 for head 0",
    );
    refused(
        |s| s.layers[0].primes[0][1] = u64::MAX,
        420,
        "for head 1, after 101 rows",
    );
    refused(
        |s| s.layers[0].multipliers.truncate(2),
        420,
        "multipliers: of layer 1:",
    );
    refused(|s| s.layers[0].multipliers[0] = 0, 420, "nonzero numbers");
    refused(
        |s| s.layers.clear(),
        0,
        "heads: 2 for each of 2 orders in 0 layers",
    );
    refused(
        |s| s.layers.push(s.layers[0].clone()),
        840,
        "layers: layer 1 appears twice",
    );
    refused(|s| s.heads = u32::MAX, 420, "heads:");
    refused(|s| s.orders = vec![3, 2], 420, "orders: [3, 2]");
    refused(|s| s.orders = vec![2, 17], 420, "orders:");
    refused(|s| s.orders = vec![0, 3], 420, "orders:");
    refused(|s| s.vocab = 0, 420, "vocab: 0");
    refused(
        |s| s.pad = 1000,
        420,
        "pad: 1000 is outside the vocabulary's ids, 0 to 999",
    );
    refused(|s| s.pad = -1, 420, "pad: -1");
}

#[test]
fn geometries_out_of_bounds_are_refused_before_any_search() {
    let refused = |change: fn(&mut EngramGeometry), says: &str| {
        let mut geometry = EngramGeometry::new(1000, 2, vec![100, 100], vec![1], 2);
        assert_eq!(geometry.orders, [2, 3]);
        change(&mut geometry);
        let error = geometry.spec().expect_err(says).to_string();
        assert!(error.starts_with(says), "{error}");
    };
    refused(|g| g.vocab = 0, "vocab:");
    refused(|g| g.vocab = u64::MAX, "vocab:");
    refused(|g| g.pad = 1000, "pad:");
    refused(|g| g.orders = vec![2, u32::MAX], "orders:");
    refused(|g| g.orders = vec![3, 3], "orders:");
    refused(|g| g.sizes = vec![100], "sizes: 1 given for 2 orders");
    refused(
        |g| g.sizes = vec![100, u64::MAX],
        "sizes: a table has up to",
    );
    refused(|g| g.heads = u32::MAX, "heads:");
    refused(|g| g.heads = 0, "heads:");
    refused(|g| g.layers = vec![1, 1], "layers:");
    refused(|g| g.layers = vec![], "heads:");
}

/// Swapping, changing or appending entries of a vocabulary map changes its digest.
#[test]
fn vocabulary_digests_tell_maps_apart() {
    let maps: [&[u64]; 6] = [&[], &[0], &[0, 1, 2], &[1, 0, 2], &[0, 1, 3], &[0, 1, 2, 0]];
    let mut digests: Vec<u64> = maps
        .iter()
        .map(|m| VocabularyDigest::of(m).digest)
        .collect();
    digests.sort_unstable();
    digests.dedup();
    assert_eq!(digests.len(), maps.len());
    // Stored specs contain this digest, so it must never change.
    assert_eq!(
        VocabularyDigest::of(&[0, 1, 2]).digest,
        0xCA60_2276_8FD4_B106
    );
}

prop_compose! {
    fn geometries()(
        sizes in prop::collection::vec(1u64..5000, 1..5),
        first in 1u32..4,
        layers in prop::collection::btree_set(0u32..100, 1..4),
        heads in 1u32..5,
        vocab in 1..=ENGRAM_VOCAB_MAX,
        seed in any::<u64>(),
    ) -> EngramGeometry {
        EngramGeometry {
            vocab,
            orders: (first..).take(sizes.len()).collect(),
            heads,
            sizes,
            layers: layers.into_iter().collect(),
            pad: 0,
            seed,
            vocabulary: None,
        }
    }
}

proptest! {
    /// For any geometry, the heads are adjacent and have distinct primes, a token times a
    /// multiplier fits an i64, and the spec round-trips through rkyv and JSON.
    #[test]
    fn any_geometry_makes_a_valid_spec(geometry in geometries()) {
        let spec = geometry.spec().expect("within bounds");
        prop_assert_eq!(spec.validate(spec.rows()), Ok(()));
        let primes = spec.layers.iter().flat_map(|l| l.primes.iter().flatten());
        let mut primes: Vec<u64> = primes.copied().collect();
        let heads = primes.len();
        primes.sort_unstable();
        primes.dedup();
        prop_assert_eq!(primes.len(), heads);
        for multiplier in spec.layers.iter().flat_map(|l| &l.multipliers) {
            prop_assert!(multiplier.checked_mul(spec.vocab as i64 - 1).is_some());
        }
        let back: EngramSpec = codec::decode(&codec::encode(&spec)).expect("an archive");
        prop_assert_eq!(&back, &spec);
        let json = serde_json::to_string(&spec).expect("plain values");
        prop_assert_eq!(serde_json::from_str::<EngramSpec>(&json).expect("its own"), spec);
    }

    /// Changing any prime, offset or row count by one makes validation fail.
    #[test]
    fn one_wrong_number_is_refused(
        geometry in geometries(),
        which in any::<prop::sample::Index>(),
        up in any::<bool>(),
    ) {
        let mut spec = geometry.spec().expect("within bounds");
        let rows = spec.rows();
        let mut numbers: Vec<&mut u64> = Vec::new();
        for layer in &mut spec.layers {
            numbers.extend(layer.primes.iter_mut().flatten());
            numbers.extend(&mut layer.offsets);
            numbers.push(&mut layer.rows);
        }
        let at = which.index(numbers.len());
        let number = &mut *numbers[at];
        *number = if up || *number == 0 { *number + 1 } else { *number - 1 };
        prop_assert!(spec.validate(rows).is_err());
    }
}

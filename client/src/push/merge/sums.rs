//! A gradient that is given as sums of fewer rows, as that of long bags is. The terms are put in
//! order in place of the values. They are added up by the node, or when a frame is made.

use bytes::Bytes;
use mneme_proto::frame::Assigned;
use mneme_proto::limits::{FRAME_KEYS_MAX, SUMMED_BYTES_MAX};
use mneme_proto::sums::Terms;
use zerocopy::{FromBytes, IntoBytes};

use super::{Merged, PartKeys, cut, order};
use crate::error::ClientError;
use crate::limits::PART_BYTES_MAX;
use crate::router::Router;

/// Prepares a gradient of distinct `keys`, whose `terms` name `rows`.
pub(super) fn merge(
    router: &Router,
    keys: &[u64],
    rows: &[f32],
    terms: &[u32],
) -> Result<Merged, ClientError> {
    let dim = router.spec.schema.dim() as usize;
    let bounds = match Terms::parse(terms.as_bytes(), rows.len() / dim, 0) {
        Ok((terms, sums)) if sums == keys.len() && rows.len().is_multiple_of(dim) => terms.bounds(),
        _ => {
            let wanted = format!("{} sums of {dim} numbers", keys.len());
            return Err(ClientError::shape("the push", "other terms".into(), wanted));
        }
    };
    let value_bytes = dim * size_of::<f32>();
    let order = order(router, keys)?;
    let keys_max = (PART_BYTES_MAX / (8 + value_bytes)).min(FRAME_KEYS_MAX as usize);
    let (mut parts, _) = cut(&order, router.shards() as usize, keys_max, None);
    let mut ordered = Vec::with_capacity(size_of_val(terms));
    for part in &mut parts {
        let start = ordered.len();
        for run in order[part.keys.clone()].chunk_by(|a, b| a.index + 1 == b.index) {
            let first = run[0].index as usize;
            ordered.extend_from_slice(terms[bounds[first]..bounds[first + run.len()]].as_bytes());
        }
        part.terms = start..ordered.len();
    }
    let keys = Vec::from_iter(order.iter().map(|own| own.key.to_le_bytes()));
    Ok(Merged {
        keys: keys.into_flattened().into(),
        values: Bytes::copy_from_slice(rows.as_bytes()),
        value_bytes,
        assigned: Assigned::Rows,
        by_key: false,
        ids: Bytes::new(),
        terms: ordered.into(),
        parts,
    })
}

struct Floats(Vec<f32>);

impl AsRef<[u8]> for Floats {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl Merged {
    /// Whether `values` has the rows that `terms` add up.
    pub(crate) const fn has_sums(&self) -> bool {
        !self.terms.is_empty()
    }

    /// The terms of a part.
    pub(crate) fn terms_of(&self, part: &PartKeys) -> Bytes {
        self.terms.slice(part.terms.clone())
    }

    /// Whether a frame of `keys` keys should carry their terms (`terms_bytes`) instead of the sums.
    pub(crate) const fn prefers_terms(&self, keys: usize, terms_bytes: usize) -> bool {
        terms_bytes + self.values.len() < keys * self.value_bytes
            && terms_bytes / size_of::<u32>() * self.value_bytes <= SUMMED_BYTES_MAX
    }

    #[inline(never)]
    pub(super) fn added_up(&self, part: &PartKeys) -> Bytes {
        let dim = self.value_bytes / size_of::<f32>();
        let terms = FromBytes::ref_from_bytes(&self.terms[part.terms.clone()]);
        let mut sums = vec![0.0; part.keys.len() * dim];
        Terms(terms.expect("whole terms")).add_up_f32(&self.values, dim, &mut sums);
        Bytes::from_owner(Floats(sums))
    }
}

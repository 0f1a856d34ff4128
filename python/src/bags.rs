//! The arithmetic of a lookup: distinct keys, pooled rows, and the gradients of both inputs. A
//! *bag* is a group of ids whose rows are pooled into one output row, as in
//! `torch.nn.EmbeddingBag`.
//!
//! It knows neither Python nor the client. Rows are added in the order of their ids, as in torch's
//! kernels for CPUs, so a result depends on the input alone.

use std::ops::Range;

use mneme_memory::words::prefetch;
use mneme_proto::schema::TableSpec;

use crate::limits::{GRADIENTS_AHEAD, SPAN_PER_ID_MAX};

/// Returns the sorted distinct ids, and for each input id its index in that list. Padding ids are
/// not in the list, and get the list's length as their index.
pub fn distinct<K: Ord + Clone>(ids: &[K], padding: &[K]) -> (Vec<K>, Vec<usize>) {
    let numbered = ids.iter().cloned().zip(0..);
    let mut order: Vec<(K, usize)> = numbered.filter(|(id, _)| !padding.contains(id)).collect();
    order.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let runs = || order.chunk_by(|a, b| a.0 == b.0);
    let keys: Vec<K> = runs().map(|run| run[0].0.clone()).collect();
    let mut index = vec![keys.len(); ids.len()];
    for (position, run) in runs().enumerate() {
        for &(_, at) in run {
            index[at] = position;
        }
    }
    (keys, index)
}

/// [`distinct`] of integers. Ids that lie close together are marked in a bitmap, and not sorted.
pub fn distinct_numbers(ids: &[i64], padding: &[i64]) -> (Vec<i64>, Vec<usize>) {
    let own = || ids.iter().filter(|id| !padding.contains(id));
    let (Some(&first), Some(&last)) = (own().min(), own().max()) else {
        return distinct(ids, padding);
    };
    if last.abs_diff(first) / SPAN_PER_ID_MAX > ids.len() as u64 {
        return distinct(ids, padding);
    }
    let word = |id: i64| (id.abs_diff(first) / 64) as usize;
    let bit = |id: i64| 1_u64 << (id.abs_diff(first) % 64);
    let mut words = vec![0_u64; word(last) + 1];
    for &id in own() {
        words[word(id)] |= bit(id);
    }
    let mut keys = Vec::with_capacity(ids.len());
    let mut keys_before = Vec::with_capacity(words.len());
    for (at, mut bits) in words.iter().copied().enumerate() {
        keys_before.push(keys.len());
        while bits != 0 {
            keys.push(first + (at as i64 * 64 + i64::from(bits.trailing_zeros())));
            bits &= bits - 1;
        }
    }
    let position = |&id: &i64| {
        if padding.contains(&id) {
            keys.len()
        } else {
            keys_before[word(id)] + (words[word(id)] & (bit(id) - 1)).count_ones() as usize
        }
    };
    let index = ids.iter().map(position).collect();
    (keys, index)
}

/// How the rows of a bag are pooled into one output row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Each bag has one id, and is a copy of its row. Only this mode reads the padding row.
    Select,
    Sum,
    Mean,
    Max,
}

/// The rows of one table in a batch.
#[derive(Debug, Default)]
pub struct Rows {
    pub dim: usize,
    /// The number of distinct keys, and so the position of padding.
    pub keys: usize,
    /// For each id of the table's features, the position of its row in `values`.
    pub index: Vec<usize>,
    /// A row for each key, and then the padding row.
    pub values: Vec<f32>,
}

impl Rows {
    fn row(&self, position: usize) -> &[f32] {
        &self.values[position * self.dim..][..self.dim]
    }
}

/// Some rows of one table in a batch, as they are stored.
pub struct Stored<'a> {
    pub spec: &'a TableSpec,
    /// The ids of all the table's features, and those that are padding.
    pub ids: &'a [u64],
    pub padding: &'a [u64],
    /// The position in `ids` of the first of `rows`.
    pub first: usize,
    pub rows: &'a [u8],
}

/// The bags of one feature.
#[derive(Debug)]
pub struct Bags {
    pub mode: Mode,
    /// Where its ids are in [`Rows::index`].
    pub ids: Range<usize>,
    /// The start of each bag within the feature's ids, followed by the end of the last bag.
    bounds: Vec<usize>,
    weights: Option<Vec<f32>>,
}

impl Bags {
    /// Divides `ids` into `count` bags. `offsets` has the start of each, and perhaps the end of the
    /// last. Without it the bags are equally long.
    ///
    /// # Errors
    /// What is wrong with the offsets or the weights.
    pub fn new(
        mode: Mode,
        ids: Range<usize>,
        count: usize,
        offsets: Option<&[u64]>,
        weights: Option<Vec<f32>>,
    ) -> Result<Self, String> {
        let len = ids.len();
        let mut bounds: Vec<usize> = match offsets {
            Some(offsets) => offsets.iter().map(|&offset| offset as usize).collect(),
            None => (0..count).map(|bag| bag * (len / count)).collect(),
        };
        if bounds.len() == count {
            bounds.push(len);
        }
        let ascend = bounds.first() == Some(&0) && bounds.is_sorted();
        if !ascend || bounds.len() - 1 != count || bounds[count] > len {
            return Err(format!("offsets must ascend from 0 to at most {len}"));
        }
        match &weights {
            Some(_) if mode != Mode::Sum => Err("weights need the mode 'sum'".into()),
            Some(weights) if weights.len() != len => Err(format!(
                "it has {} weights: give one weight for each of its {len} ids",
                weights.len()
            )),
            _ => Ok(Self {
                mode,
                ids,
                bounds,
                weights,
            }),
        }
    }

    pub const fn count(&self) -> usize {
        self.bounds.len() - 1
    }

    /// For each id of a bag, except padding: its index in the feature, and its row's position.
    fn members(&self, bag: usize, rows: &Rows) -> impl Iterator<Item = (usize, usize)> + Clone {
        let own = self.bounds[bag]..self.bounds[bag + 1];
        let positions = &rows.index[self.ids.clone()][own.clone()];
        let members = own.zip(positions.iter().copied());
        members.filter(|&(_, position)| position < rows.keys)
    }

    /// What the sum of a bag is divided by for its mean.
    fn divisor(&self, bag: usize, rows: &Rows) -> f32 {
        self.members(bag, rows).count().max(1) as f32
    }

    /// Adds `row` to `sum`, with the weight of id number `id`.
    fn add(&self, sum: &mut [f32], row: &[f32], id: usize) {
        let pairs = sum.iter_mut().zip(row);
        match &self.weights {
            None => pairs.for_each(|(sum, &value)| *sum += value),
            // The product is exact in f64. So this rounds like torch's fused multiply-add, which
            // the baseline instruction set lacks.
            Some(weights) => {
                let weight = f64::from(weights[id]);
                pairs.for_each(|(sum, &value)| {
                    *sum = (f64::from(*sum) + weight * f64::from(value)) as f32;
                });
            }
        }
    }

    /// Writes the element-wise maximum of a bag's rows to `largest`, and the position of the first
    /// row with each maximum to `from`. Returns false if the bag is empty.
    fn maximum(&self, bag: usize, rows: &Rows, largest: &mut [f32], from: &mut [usize]) -> bool {
        let mut members = self.members(bag, rows);
        let Some((_, first)) = members.next() else {
            return false;
        };
        largest.copy_from_slice(rows.row(first));
        from.fill(first);
        for (_, position) in members {
            let elements = largest.iter_mut().zip(&mut *from);
            for ((largest, from), &value) in elements.zip(rows.row(position)) {
                let is_larger = value > *largest;
                *largest = if is_larger { value } else { *largest };
                *from = if is_larger { position } else { *from };
            }
        }
        true
    }

    /// Writes a row for each bag to `out`. An empty bag gives zeros.
    pub fn pool(&self, rows: &Rows, out: &mut [f32]) {
        let mut from = vec![0; rows.dim];
        for (bag, out) in out.chunks_exact_mut(rows.dim).enumerate() {
            match self.mode {
                Mode::Select => out.copy_from_slice(rows.row(rows.index[self.ids.start + bag])),
                Mode::Max => {
                    if !self.maximum(bag, rows, out, &mut from) {
                        out.fill(0.0);
                    }
                }
                Mode::Sum | Mode::Mean => {
                    out.fill(0.0);
                    for (id, position) in self.members(bag, rows) {
                        self.add(out, rows.row(position), id);
                    }
                    if self.mode == Mode::Mean {
                        let divisor = self.divisor(bag, rows);
                        out.iter_mut().for_each(|sum| *sum /= divisor);
                    }
                }
            }
        }
    }

    /// Pools one piece of a table's stored rows into `out`, which begins as zeros. All pieces, in
    /// their order, give the same bits as [`Bags::pool`].
    /// It is not for [`Mode::Max`], or for [`Mode::Select`] with padding.
    pub fn pool_stored(&self, piece: &Stored<'_>, out: &mut [f32]) {
        let Stored {
            spec,
            ids,
            padding,
            first,
            rows,
        } = *piece;
        let dim = spec.schema.dim() as usize;
        let row_bytes = spec.row_bytes() as usize;
        let ids = &ids[self.ids.clone()];
        let own = |at: usize| at.saturating_sub(self.ids.start).min(ids.len());
        let held = own(first)..own(first + rows.len() / row_bytes);
        let rows = |of: Range<usize>| {
            &rows[(self.ids.start + of.start - first) * row_bytes..][..of.len() * row_bytes]
        };
        if held.is_empty() {
            return;
        } else if self.mode == Mode::Select {
            return spec.widen_rows(
                rows(held.clone()),
                &mut out[held.start * dim..held.end * dim],
            );
        }
        let mut add_rows = spec.row_adder();
        let mut row = vec![0.0; dim];
        let is_member = |id: &usize| !padding.contains(&ids[*id]);
        let begun = self.bounds.partition_point(|start| *start <= held.start) - 1;
        for bag in (begun..self.count()).take_while(|bag| self.bounds[*bag] < held.end) {
            let all = self.bounds[bag]..self.bounds[bag + 1];
            let here = all.start.max(held.start)..all.end.min(held.end);
            let sum = &mut out[bag * dim..][..dim];
            if self.weights.is_some() {
                for id in here.filter(is_member) {
                    spec.widen_rows(rows(id..id + 1), &mut row);
                    self.add(sum, &row, id);
                }
            } else if padding.is_empty() {
                add_rows(rows(here), sum);
            } else {
                here.filter(is_member)
                    .for_each(|id| add_rows(rows(id..id + 1), sum));
            }
            if self.mode == Mode::Mean && all.end <= held.end {
                let divisor = all.filter(is_member).count().max(1) as f32;
                sum.iter_mut().for_each(|sum| *sum /= divisor);
            }
        }
    }

    /// Adds the gradient of each bag to `sums`, which has a row for each key. Only [`Mode::Max`]
    /// reads the rows' values.
    pub fn sum(&self, rows: &Rows, gradients: &[&[f32]], sums: &mut [f32]) {
        let dim = rows.dim;
        let mut scratch = vec![0.0; dim];
        let mut from = vec![0; dim];
        for (bag, mut gradient) in gradients.iter().copied().enumerate() {
            // The rows of a part of `torch.cat` are too far apart for the processor to foresee.
            if let Some(later) = gradients.get(bag + GRADIENTS_AHEAD) {
                prefetch(later.as_ptr().cast(), size_of_val(*later));
            }
            if self.mode == Mode::Max {
                if self.maximum(bag, rows, &mut scratch, &mut from) {
                    for (at, (position, value)) in from.iter().zip(gradient).enumerate() {
                        sums[position * dim + at] += value;
                    }
                }
                continue;
            }
            if self.mode == Mode::Mean {
                let divisor = self.divisor(bag, rows);
                for (share, value) in scratch.iter_mut().zip(gradient) {
                    *share = value / divisor;
                }
                gradient = &scratch;
            }
            for (id, position) in self.members(bag, rows) {
                self.add(&mut sums[position * dim..][..dim], gradient, id);
            }
        }
    }

    /// The gradient of each id's weight: the dot product of its row and its bag's gradient.
    pub fn weight_gradients(&self, rows: &Rows, gradients: &[&[f32]]) -> Vec<f32> {
        let mut found = vec![0.0; self.ids.len()];
        for (bag, gradient) in gradients.iter().enumerate() {
            for (id, position) in self.members(bag, rows) {
                let pairs = rows.row(position).iter().zip(*gradient);
                let products = pairs.map(|(&a, &b)| f64::from(a) * f64::from(b));
                found[id] = products.sum::<f64>() as f32;
            }
        }
        found
    }
}

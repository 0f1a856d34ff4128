//! The arithmetic of a lookup: distinct keys, pooled rows, and the gradients of both inputs. A
//! *bag* is a group of ids whose rows are pooled into one output row, as in
//! `torch.nn.EmbeddingBag`.
//!
//! It knows neither Python nor the client. Rows are added in the order of their ids, as in torch's
//! kernels for CPUs, so a result depends on the input alone.

use std::ops::Range;

use fearless_simd::{Level, dispatch};
use mneme_client::large::{for_bags, sum};
use mneme_memory::words::prefetch_line;
use mneme_proto::pooling::{Format, Piece, Sums};
use mneme_proto::schema::Dtype;
use mneme_proto::sums::FIRST;
use zerocopy::IntoBytes;

use crate::limits::{LONG_BAG_IDS_MIN, SPAN_PER_ID_MAX};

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
    let ranked = dispatch!(Level::new(), _ => if padding.is_empty() {
        rank_in_bitmap(ids, |_| false)
    } else {
        rank_in_bitmap(ids, |id| padding.contains(&id))
    });
    ranked.unwrap_or_else(|| distinct(ids, padding))
}

#[inline(always)]
fn rank_in_bitmap(ids: &[i64], is_padding: impl Fn(i64) -> bool) -> Option<(Vec<i64>, Vec<usize>)> {
    let (mut first, mut last) = (i64::MAX, i64::MIN);
    for &id in ids.iter().filter(|id| !is_padding(**id)) {
        first = first.min(id);
        last = last.max(id);
    }
    if last.abs_diff(first) / SPAN_PER_ID_MAX > ids.len() as u64 {
        return None;
    }
    let word = |id: i64| (id.wrapping_sub(first) as u64 / 64) as usize;
    let bit = |id: i64| 1_u64 << (id.wrapping_sub(first) as u64 % 64);
    let mut words = vec![0_u64; word(last) + 1];
    for &id in ids.iter().filter(|id| !is_padding(**id)) {
        words[word(id)] |= bit(id);
    }
    let mut count = 0;
    let keys_before = Vec::from_iter(words.iter().map(|bits| {
        let before = count;
        count += bits.count_ones() as usize;
        before
    }));
    let mut keys = vec![0; count];
    let mut index = vec![keys.len(); ids.len()];
    for (position, &id) in index.iter_mut().zip(ids).filter(|own| !is_padding(*own.1)) {
        let lower = words[word(id)] & (bit(id) - 1);
        *position = keys_before[word(id)] + lower.count_ones() as usize;
        keys[*position] = id;
    }
    Some((keys, index))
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

/// The gradient of each bag of a feature.
#[derive(Debug, Clone, Copy)]
pub struct Gradients<'a> {
    /// The gradients, from the first bag's on.
    pub values: &'a [f32],
    /// The elements from the start of one bag's gradient to the next.
    pub stride: usize,
}

impl<'a> Gradients<'a> {
    /// Replaces the gradients by the result of [`Bags::shares`], unless that is empty.
    const fn or_shares(self, values: &'a [f32], stride: usize) -> Self {
        if values.is_empty() {
            self
        } else {
            Self { values, stride }
        }
    }

    fn row(self, bag: usize, dim: usize) -> &'a [f32] {
        &self.values[bag * self.stride..][..dim]
    }
}

/// Puts each item at the `next` place in `sorted` for its position.
#[inline]
fn place<T>(
    positions: &[usize],
    items: impl Iterator<Item = T>,
    next: &mut [usize],
    sorted: &mut [T],
) {
    for (&position, item) in positions.iter().zip(items) {
        let at = &mut next[position];
        sorted[*at] = item;
        *at += 1;
    }
}

/// Counts the ids of each key for a counting sort, which keeps the order of a key's ids. The ids of
/// key `k` go to `bounds[k + 1]` and on, and padding comes last.
fn count_by_key(rows: &Rows, features: &[(&Bags, Gradients<'_>)]) -> Vec<usize> {
    let mut bounds = vec![0; rows.keys + 3];
    for (bags, _) in features {
        (bags.positions(rows).iter()).for_each(|position| bounds[position + 2] += 1);
    }
    let mut total = 0;
    for bound in &mut bounds {
        total += *bound;
        *bound = total;
    }
    bounds
}

/// The number of bags, if they are so long that [`terms_by_key`] pays.
pub fn long_bags(features: &[(&Bags, Gradients<'_>)]) -> Option<usize> {
    let all = || features.iter().map(|own| own.0);
    let bags = all().map(Bags::count).sum();
    let ids: usize = all().map(|own| own.ids.len()).sum();
    (ids >= bags * LONG_BAG_IDS_MIN && all().all(Bags::is_plain_sum)).then_some(bags)
}

/// Describes the result of [`sum_by_key`] as [terms](mneme_proto::sums) of a row for each bag,
/// which it writes to `values`. Returns `None` if a key is in no bag, or a sum may not be finite.
#[inline(never)]
pub fn terms_by_key(
    rows: &Rows,
    features: &[(&Bags, Gradients<'_>)],
    values: &mut [f32],
) -> Option<Vec<u32>> {
    let dim = rows.dim;
    let mut bounds = count_by_key(rows, features);
    let mut terms = vec![0; bounds[rows.keys + 2]];
    let mut numbered = values.chunks_exact_mut(dim).zip(0..);
    for &(bags, gradients) in features {
        let (positions, shares) = (bags.positions(rows), bags.shares(rows, gradients));
        let gradients = gradients.or_shares(&shares, dim);
        for ((bag, own), (row, term)) in bags.bounds.windows(2).enumerate().zip(&mut numbered) {
            row.copy_from_slice(gradients.row(bag, dim));
            let each = std::iter::repeat(term);
            place(
                &positions[own[0]..own[1]],
                each,
                &mut bounds[1..],
                &mut terms,
            );
        }
    }
    terms.truncate(bounds[rows.keys]);
    for own in bounds[..=rows.keys].windows(2) {
        *terms[own[0]..own[1]].first_mut()? |= FIRST;
    }
    // Rounding at most doubles a term.
    let largest = f32::MAX / 4.0 / terms.len() as f32;
    let are_small = (values.iter()).fold(true, |all, own| all & (own.abs() <= largest));
    (are_small && !terms.is_empty()).then_some(terms)
}

/// Writes a row for each key to `values`: the sum of what its ids in these features get of their
/// gradients. That is pooling too, with a bag for each key. Only [`Mode::Max`] reads the rows.
#[inline(never)]
pub fn sum_by_key(rows: &Rows, features: &[(&Bags, Gradients<'_>)], values: &mut [f32]) {
    let dim = rows.dim;
    let bounds = &mut count_by_key(rows, features)[..];
    let total = bounds[rows.keys + 2];
    let shares = Vec::from_iter(features.iter().map(|(bags, own)| bags.shares(rows, *own)));
    let is_weighted = features.iter().any(|(bags, _)| bags.weights.is_some());
    let mut weights = vec![1.0; if is_weighted { total } else { 0 }];
    let mut sorted: Vec<&[u8]> = vec![&[]; total];
    for (&(bags, gradients), shares) in features.iter().zip(&shares) {
        let gradients = gradients.or_shares(shares, dim);
        let positions = bags.positions(rows);
        if let Some(own) = &bags.weights {
            let mut next = bounds[1..].to_vec();
            place(positions, own.iter().copied(), &mut next, &mut weights);
        }
        let row = |at: usize| gradients.row(at, dim).as_bytes();
        let next = &mut bounds[1..];
        if bags.mode == Mode::Max || bags.are_single {
            place(positions, (0..positions.len()).map(row), next, &mut sorted);
        } else {
            for (bag, own) in bags.bounds.windows(2).enumerate() {
                let each = std::iter::repeat(row(bag));
                place(&positions[own[0]..own[1]], each, next, &mut sorted);
            }
        }
    }
    let stride = dim;
    let out = Sums {
        values,
        dim,
        stride,
    };
    for_bags(&bounds[..=rows.keys], out, |keys, out| {
        let piece = Piece {
            rows: &sorted[bounds[keys.start]..bounds[keys.end]],
            first: bounds[keys.start],
            bounds: &bounds[keys.start..=keys.end],
            weights: is_weighted.then_some(&weights),
        };
        sum(Format::Plain(Dtype::F32), piece, out);
    });
}

/// Takes some rows, with the position of the first among their table's ids.
pub type Take<'a> = &'a mut dyn FnMut(usize, &[&[u8]]);

/// The bags of one feature.
#[derive(Debug)]
pub struct Bags {
    pub mode: Mode,
    /// Where its ids are in [`Rows::index`].
    pub ids: Range<usize>,
    /// The start of each bag within the feature's ids, followed by the end of the last bag.
    bounds: Vec<usize>,
    /// Whether each bag is known to have one id.
    are_single: bool,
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
            None => Vec::from_iter((0..count + 1).map(|bag| bag * (len / count.max(1)))),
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
                are_single: offsets.is_none() && len == count,
                weights,
            }),
        }
    }

    pub const fn count(&self) -> usize {
        self.bounds.len() - 1
    }

    /// About the working memory of its backward pass.
    pub fn backward_bytes(&self, dim: usize) -> usize {
        let shares = match self.mode {
            Mode::Max => self.ids.len(),
            Mode::Mean => self.count(),
            Mode::Select | Mode::Sum => 0,
        };
        shares * dim * size_of::<f32>() + self.ids.len() * crate::limits::LOOKUP_BYTES_PER_ID
    }

    /// Whether a bag is the sum of its rows, or their mean.
    pub const fn is_plain_sum(&self) -> bool {
        matches!(self.mode, Mode::Sum | Mode::Mean) && self.weights.is_none()
    }

    /// Its ids without padding, and the offset of each bag among them. `ids` are its table's.
    pub fn without_padding(&self, ids: &[u64], padding: &[u64]) -> (Vec<u64>, Vec<usize>) {
        let ids = &ids[self.ids.start..][..self.bounds[self.count()]];
        if padding.is_empty() {
            return (ids.to_vec(), self.bounds[..self.count()].to_vec());
        }
        let mut kept = Vec::with_capacity(ids.len());
        let offsets = Vec::from_iter(self.bounds.windows(2).map(|own| {
            let offset = kept.len();
            kept.extend(
                ids[own[0]..own[1]]
                    .iter()
                    .filter(|id| !padding.contains(id)),
            );
            offset
        }));
        (kept, offsets)
    }

    /// For each id of a bag, except padding: its index in the feature, and its row's position.
    fn members(&self, bag: usize, rows: &Rows) -> impl Iterator<Item = (usize, usize)> + Clone {
        let own = self.bounds[bag]..self.bounds[bag + 1];
        let positions = &rows.index[self.ids.clone()][own.clone()];
        let members = own.zip(positions.iter().copied());
        members.filter(|&(_, position)| position < rows.keys)
    }

    /// What the sum of a bag is divided by for its mean. `is_member` takes a position among the
    /// table's ids.
    fn divisor(&self, bag: usize, is_member: impl Fn(usize) -> bool) -> f32 {
        let own = self.bounds[bag]..self.bounds[bag + 1];
        let members = own.filter(|id| is_member(self.ids.start + id));
        members.count().max(1) as f32
    }

    /// Writes the element-wise maximum of a bag's rows to `largest`, and the index of the first id
    /// with each maximum to `from`. Returns false if the bag is empty.
    fn maximum(&self, bag: usize, rows: &Rows, largest: &mut [f32], from: &mut [usize]) -> bool {
        let mut members = self.members(bag, rows);
        let Some((first, position)) = members.next() else {
            return false;
        };
        largest.copy_from_slice(rows.row(position));
        from.fill(first);
        for (id, position) in members {
            let elements = largest.iter_mut().zip(&mut *from);
            for ((largest, from), &value) in elements.zip(rows.row(position)) {
                let is_larger = value > *largest;
                *largest = if is_larger { value } else { *largest };
                *from = if is_larger { id } else { *from };
            }
        }
        true
    }

    /// Writes a row for each bag to `out`, from pulled rows. An empty bag gives zeros.
    pub fn pool(&self, rows: &Rows, mut out: Sums<'_>) {
        if self.mode == Mode::Max {
            let mut from = vec![0; rows.dim];
            for bag in 0..self.count() {
                if !self.maximum(bag, rows, out.row(bag), &mut from) {
                    out.row(bag).fill(0.0);
                }
            }
            return;
        }
        let is_read = |position| position < rows.keys || self.mode == Mode::Select;
        let row = |&at: &usize| {
            if is_read(at) {
                rows.row(at).as_bytes()
            } else {
                &[]
            }
        };
        let read = |ids: Range<usize>, take: Take<'_>| {
            take(ids.start, &Vec::from_iter(rows.index[ids].iter().map(row)));
        };
        let is_member = |id: usize| rows.index[id] < rows.keys;
        self.pool_stored(Format::Plain(Dtype::F32), &read, &is_member, out);
    }

    /// Pools rows as they are stored. `read` gives those of a range of the table's ids in pieces,
    /// in which padding is empty. It is not for [`Mode::Max`] or a [`Mode::Select`] with padding.
    pub fn pool_stored(
        &self,
        format: Format<'_>,
        read: &(dyn Fn(Range<usize>, Take<'_>) + Sync),
        is_member: &(impl Fn(usize) -> bool + Sync),
        out: Sums<'_>,
    ) {
        for_bags(&self.bounds, out, |bags, mut out| {
            let (bounds, start) = (&self.bounds[bags.start..=bags.end], self.ids.start);
            // Ids after the last bag are checked, and may get rows, as in a pull.
            let is_last = bags.end == self.count();
            let end = [start + bounds[bags.len()], self.ids.end][usize::from(is_last)];
            read(start + bounds[0]..end, &mut |first, rows| {
                let piece = Piece {
                    rows,
                    first: first - start,
                    bounds,
                    weights: self.weights.as_deref(),
                };
                let out = Sums {
                    values: out.values,
                    ..out
                };
                if self.mode == Mode::Select {
                    let first = piece.first - bags.start;
                    let piece = Piece { first, ..piece };
                    dispatch!(Level::new(), _ => format.select(piece, out, prefetch_line));
                } else {
                    sum(format, piece, out);
                }
            });
            for (row, bag) in bags.enumerate().take_while(|_| self.mode == Mode::Mean) {
                let divisor = self.divisor(bag, is_member);
                out.row(row).iter_mut().for_each(|sum| *sum /= divisor);
            }
        });
    }

    /// The ids' shares of the gradients: a row for each bag of [`Mode::Mean`], and for each id of
    /// [`Mode::Max`]. It is empty in other modes, where each id gets its bag's whole gradient.
    fn shares(&self, rows: &Rows, gradients: Gradients<'_>) -> Vec<f32> {
        let dim = rows.dim;
        let mut shares = Vec::new();
        if self.mode == Mode::Mean {
            shares.reserve(self.count() * dim);
            for bag in 0..self.count() {
                let divisor = self.divisor(bag, |id| rows.index[id] < rows.keys);
                shares.extend(gradients.row(bag, dim).iter().map(|value| value / divisor));
            }
        } else if self.mode == Mode::Max {
            shares = vec![0.0; self.ids.len() * dim];
            let mut largest = vec![0.0; dim];
            let mut from = vec![0; dim];
            for bag in 0..self.count() {
                if self.maximum(bag, rows, &mut largest, &mut from) {
                    for (at, (id, value)) in from.iter().zip(gradients.row(bag, dim)).enumerate() {
                        shares[id * dim + at] = *value;
                    }
                }
            }
        }
        shares
    }

    /// The position of the row of each id that is in a bag.
    fn positions<'a>(&self, rows: &'a Rows) -> &'a [usize] {
        &rows.index[self.ids.start..][..self.bounds[self.count()]]
    }
}

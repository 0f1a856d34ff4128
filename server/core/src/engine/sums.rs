//! Turns the answer to a pull into the sums of its rows, for a pull that has terms.

use bytes::Bytes;
use mneme_proto::frame::{PULL_WITH_SLOTS, PULL_WITH_STATE, PullView};
use mneme_proto::pooling::{Format, Sums};
use mneme_proto::refusal::Refusal;
use mneme_proto::sums::Terms;
use zerocopy::FromBytes;

use super::pull::Layout;
use super::replies::Reply;
use crate::tables::Table;

/// The sums that a pull asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    terms: Terms<'a>,
    layout: Layout,
    /// The size of the answer.
    pub(crate) bytes: usize,
    /// The total size of the rows that are added up.
    pub(crate) added_bytes: usize,
}

impl<'a> Wanted<'a> {
    /// Checks the `terms` of a pull whose rows have this `layout`.
    pub(crate) fn of(
        table: &Table,
        view: &PullView<'_>,
        terms: &'a [u8],
        layout: Layout,
    ) -> Result<Self, Refusal> {
        if view.header.flags & (PULL_WITH_STATE | PULL_WITH_SLOTS) != 0 {
            return Err(Refusal::malformed("sums have neither state nor slots"));
        }
        let sum_bytes = table.spec.schema.dim() as usize * size_of::<f32>();
        let (terms, sums) = Terms::parse(terms, view.keys.len(), sum_bytes)
            .map_err(|error| Refusal::malformed(error.to_string()))?;
        Ok(Self {
            terms,
            layout,
            bytes: layout.rows_at + sums * sum_bytes,
            added_bytes: terms.0.len() * sum_bytes,
        })
    }

    /// Writes the answer to `reply`, from the ordinary answer `pulled`.
    pub(crate) fn answer(self, table: &Table, pulled: &[u8], mut reply: Reply) -> Bytes {
        let (head, rows) = pulled.split_at(self.layout.rows_at);
        let (own_head, sums) = reply.bytes_mut().split_at_mut(head.len());
        own_head.copy_from_slice(head);
        let dim = table.spec.schema.dim() as usize;
        let out = Sums {
            values: FromBytes::mut_from_bytes(sums).expect("a reply and its head are aligned"),
            dim,
            stride: dim,
        };
        (self.terms).add_up(Format::of(&table.spec), rows, self.layout.row_bytes, out);
        Bytes::from_owner(reply)
    }
}

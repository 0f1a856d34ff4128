//! What the shard engine needs of the memory under it. `memory`'s mutable store is the one that
//! serves; simulations and property tests put a plain map in its place.

use mneme_memory::{Slot, StringIds};
use mneme_proto::refusal::Refusal;

/// Takes a place with its row and state.
pub type TakeRow<'a> = dyn FnMut(u64, &[u8], &[u8]) + 'a;

/// Rows with their optimizer state, in slots that never move. One writer.
///
/// A *place* is what a row is looked up by: the key in a hashed shard, the local row in a dense
/// one, which has every row. Setting and removing say what a place becomes, not what is done to
/// it: doing either again changes nothing.
pub trait Rows {
    /// The string ids of the rows.
    fn ids(&self) -> &StringIds;

    /// The same, to be changed with the rows.
    fn ids_mut(&mut self) -> &mut StringIds;

    /// The slot of each place, in order; `slots` is cleared first.
    fn locate_each(&self, places: &[u64], slots: &mut Vec<Option<Slot>>);

    /// Asks the processor for the row and state of a slot that will be read soon.
    fn prefetch(&self, slot: Slot);

    /// Copies row and state of a slot that [`Rows::locate_each`] gave, before anything changed.
    fn read(&self, slot: Slot, row: &mut [u8], state: &mut [u8]);

    /// Makes sure that `rows` places without a row can be given one (I-12). Counted from the rows
    /// that are there: whoever has promised room before must ask for that again.
    ///
    /// # Errors
    /// [`Refusal::Limit`] with the pool's figures; nothing has changed.
    fn reserve(&mut self, rows: u64) -> Result<(), Refusal>;

    /// Sets a place's row and state, whole for every reader (I-5). `hint` is where its row stood
    /// when it was last located. Memory for a new row was reserved.
    fn set(&mut self, place: u64, hint: Option<Slot>, row: &[u8], state: &[u8]);

    /// Sees to it that a place has no row; a dense shard keeps it.
    fn remove(&mut self, place: u64);

    /// Gives place, row and state of `most` rows at most, from `cursor` on, in an order of the
    /// store's own; the first cursor is 0. Answers the next one; none at the end. Of rows that
    /// change between two calls, those behind the cursor are not given again.
    fn each_from(&self, cursor: u64, most: usize, give: &mut TakeRow<'_>) -> Option<u64>;
}

//! Engram serving: from the last tokens of a text to the rows of its n-grams.
//!
//! ```no_run
//! use std::time::Duration;
//! use mneme_client::{ClientSettings, Tokens, Vocabulary, blocking::Client};
//!
//! # fn main() -> Result<(), mneme_client::ClientError> {
//! let client = Client::connect_with_settings(ClientSettings::from_env()?)?;
//! let engram = client.table("engram")?.engram(Vocabulary::Plain)?;
//! let text = [5, 9, 2];
//! // The rows of the newest token in all layers; they travel while the model computes.
//! let ticket = engram.prefetch(&[Tokens::last(&text, 1)], None)?;
//! let mut rows = vec![0; ticket.shape().bytes()]; // (layers, tokens, heads, row)
//! ticket.wait_into(&mut rows, Some(Duration::from_millis(1)))?;
//! # Ok(())
//! # }
//! ```
//!
//! The hash parameters come with the table's map ([`mneme_proto::engram`]), and `hash` applies
//! them. The rows are then pulled like any others: a row that several tokens share is transferred
//! once and copied to each. Buffers are reused between calls, so nothing is allocated per row.

mod hash;
mod ticket;
mod vocabulary;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_proto::engram::EngramSpec;
use mneme_proto::frame::Status;
use mneme_proto::refusal::Refusal;

pub use ticket::Ticket;
pub use vocabulary::Vocabulary;

use crate::buffers::RowBuffer;
use crate::error::ClientError;
use crate::limits::{PREFETCH_BYTES_KEPT, PREFETCHES_KEPT};
use crate::options::PullOptions;
use crate::table::Table;
use hash::Hash;
use vocabulary::is_unknown;

/// The tokens of one text whose rows are wanted, preceded by the context for their n-grams.
///
/// Ids beyond the table's vocabulary are refused. A negative id marks a position without a token,
/// such as an image. No n-gram extends across it, and it gets the rows of the pad id.
/// In a table of Qwen4-Exp, n-grams also
/// [begin anew after the pad id](crate::TableOptions::pad_ends_text).
#[derive(Debug, Clone, Copy)]
pub struct Tokens<'a> {
    ids: &'a [i64],
    first: usize,
}

impl<'a> Tokens<'a> {
    /// All tokens of a text, as a prefill needs them.
    #[must_use]
    pub const fn all(ids: &'a [i64]) -> Self {
        Self { ids, first: 0 }
    }

    /// The last `count` tokens of a text, as a decoding step needs them. The earlier tokens are
    /// context. Only as many as the longest n-gram needs are read, so `ids` may be the whole text.
    #[must_use]
    pub const fn last(ids: &'a [i64], count: usize) -> Self {
        Self {
            ids,
            first: ids.len().saturating_sub(count),
        }
    }

    const fn count(&self) -> usize {
        self.ids.len() - self.first
    }
}

/// The layout of rows in a buffer: by layer, then by token, then by head (shorter n-grams first).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shape {
    /// Layers that were asked for, in the table's order.
    pub layers: usize,
    /// Tokens of all texts, in the order of the texts.
    pub tokens: usize,
    /// Hash heads per token and layer, over all n-gram lengths.
    pub heads: usize,
    /// Bytes of a row.
    pub row_bytes: usize,
}

impl Shape {
    /// The total number of rows.
    #[must_use]
    pub const fn rows(&self) -> usize {
        self.layers * self.tokens * self.heads
    }

    /// The total number of bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.rows() * self.row_bytes
    }
}

/// Looks up a table's rows by the tokens of a text. Clones are cheap and share their buffers.
#[derive(Debug, Clone)]
pub struct Engram {
    table: Table,
    hash: Arc<Hash>,
    vocabulary: Vocabulary,
    /// The number of valid token ids, and where that limit comes from, for error messages.
    known: (u64, &'static str),
    spare: Arc<Mutex<Vec<Buffers>>>,
}

/// The working buffers of one lookup. They are reused by later lookups.
#[derive(Debug, Default)]
struct Buffers {
    compressed: Vec<i64>,
    ids: Vec<u64>,
    statuses: Vec<Status>,
}

#[mneme_macros::blocking]
impl Table {
    /// Returns a handle that looks up this table's rows by tokens. `vocabulary` says how the
    /// caller's token ids are to be interpreted.
    ///
    /// # Errors
    /// If the table has no Engram hash parameters, or was created with another vocabulary map.
    pub fn engram(&self, vocabulary: Vocabulary) -> Result<Engram, ClientError> {
        let spec = self.spec();
        let numbers: &EngramSpec = spec.engram.as_ref().ok_or_else(|| {
            let why = format!(
                "table '{}' has no multipliers, primes and offsets: create one with `mneme engram`",
                spec.full_name()
            );
            Refusal::schema("engram", why)
        })?;
        // Validate again: the hash relies on these bounds, whatever the catalogue has sent.
        numbers.validate(numbers.rows()).map_err(Refusal::from)?;
        vocabulary.check(numbers)?;
        Ok(Engram {
            table: self.clone(),
            hash: Arc::new(Hash::new(numbers, self.map().options.pad_ends_text)),
            known: vocabulary.ids(numbers),
            vocabulary,
            spare: Arc::default(),
        })
    }
}

#[mneme_macros::blocking]
impl Engram {
    /// The table.
    #[must_use]
    #[blocking(skip)]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// How token ids are interpreted.
    #[must_use]
    pub fn vocabulary(&self) -> Vocabulary {
        self.vocabulary.clone()
    }

    /// The layout of these tokens' rows in a buffer. `layer` selects one layer by its number in the
    /// model; `None` selects all.
    ///
    /// # Errors
    /// The table has no such layer.
    pub fn shape(&self, texts: &[Tokens<'_>], layer: Option<u32>) -> Result<Shape, ClientError> {
        let layers = self.hash.layers(layer).ok_or_else(|| {
            let own: Vec<String> = self.hash.names().map(|l| l.to_string()).collect();
            let found = format!("layer {}", layer.unwrap_or_default());
            ClientError::shape("the call", found, format!("one of {}", own.join(", ")))
        })?;
        Ok(Shape {
            layers: layers.len(),
            tokens: texts.iter().map(Tokens::count).sum(),
            heads: self.hash.heads_per_layer(),
            row_bytes: self.table.pulled_row_bytes(&PullOptions::default()),
        })
    }

    /// The table's row ids of these tokens, in the order of [`Shape`].
    ///
    /// # Errors
    /// As [`Engram::shape`]; a token id that is not in the table's vocabulary.
    pub fn row_ids(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
    ) -> Result<Vec<u64>, ClientError> {
        let mut buffers = Buffers::default();
        self.hash_into(texts, layer, &mut buffers)?;
        Ok(buffers.ids)
    }

    /// Pulls the rows of these tokens into `out`, which must be [`Shape::bytes`] long. Use this
    /// instead of `prefetch` if the caller has nothing else to do meanwhile.
    ///
    /// # Errors
    /// As [`Engram::row_ids`] and [`Table::pull`].
    #[blocking(same_body)]
    pub async fn pull_into(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
        out: &mut [u8],
        deadline: Option<Duration>,
    ) -> Result<Shape, ClientError> {
        let mut buffers = self.buffers();
        let shape = self.hash_into(texts, layer, &mut buffers)?;
        let Buffers { ids, statuses, .. } = &mut buffers;
        let options = PullOptions {
            deadline,
            ..PullOptions::default()
        };
        let pulled = self.pull_ids(ids, out, statuses, &options).await;
        self.keep(buffers);
        pulled.map(|()| shape)
    }

    /// Starts fetching the rows of these tokens and returns at once. The ticket delivers the rows;
    /// dropping it cancels the fetch.
    ///
    /// # Errors
    /// As [`Engram::row_ids`]. Errors of the fetch itself are returned by the ticket.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[blocking(skip)]
    pub fn prefetch(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
    ) -> Result<Ticket, ClientError> {
        let mut buffers = self.buffers();
        let shape = self.hash_into(texts, layer, &mut buffers)?;
        let rows = RowBuffer::new(shape.rows().saturating_mul(shape.row_bytes))?;
        Ok(Ticket::begin(self.clone(), shape, buffers, rows))
    }

    async fn pull_ids(
        &self,
        ids: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        self.table.pull_into(ids, out, statuses, options).await
    }

    /// Puts the row ids of these tokens into the buffers, and makes room for their statuses.
    fn hash_into(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
        buffers: &mut Buffers,
    ) -> Result<Shape, ClientError> {
        let shape = self.shape(texts, layer)?;
        // Only the context that the n-grams need is read, so a long text costs nothing extra.
        let past = |text: &Tokens<'_>| text.first.min(self.hash.past());
        for (number, text) in texts.iter().enumerate() {
            self.check(text, text.first - past(text), number)?;
        }
        crate::check_room(shape.rows(), size_of::<u64>() + 1)?;
        buffers.ids.clear();
        buffers.ids.reserve(shape.rows());
        for at in self.hash.layers(layer).unwrap_or_default() {
            for text in texts {
                let past = past(text);
                let tokens = &text.ids[text.first - past..];
                let tokens = self.vocabulary.compress(tokens, &mut buffers.compressed);
                self.hash.append(at, tokens, past, &mut buffers.ids);
            }
        }
        buffers.statuses.resize(buffers.ids.len(), Status::Missing);
        Ok(shape)
    }

    /// Refuses ids outside the vocabulary. They would hash to a row that was not trained for them.
    fn check(&self, text: &Tokens<'_>, from: usize, number: usize) -> Result<(), ClientError> {
        let (known, why) = self.known;
        let mut ids = text.ids[from..].iter();
        let Some(at) = ids.position(|&id| is_unknown(id, known)) else {
            return Ok(());
        };
        let at = from + at;
        let what = format!("token {at} of text {number} (both from 0)");
        let found = text.ids[at];
        let wanted = format!("ids below {known}, {why}");
        Err(ClientError::shape(&what, format!("id {found}"), wanted))
    }

    fn buffers(&self) -> Buffers {
        lock(&self.spare).pop().unwrap_or_default()
    }

    /// Keeps buffers for the next lookup, unless they have grown large or there are enough.
    fn keep(&self, buffers: Buffers) {
        let bytes = buffers.ids.capacity() * size_of::<u64>();
        let mut spare = lock(&self.spare);
        if spare.len() < PREFETCHES_KEPT && bytes <= PREFETCH_BYTES_KEPT {
            spare.push(buffers);
        }
    }
}

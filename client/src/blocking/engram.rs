//! [`crate::Engram`] for blocking callers.
//!
//! A blocking client's runtime is idle for a while after a call, but a prefetch must make progress
//! while its caller computes. A background thread therefore drives the runtime until each prefetch
//! that was not answered at once has ended.

use std::time::Duration;

use super::Table;
use crate::engram::{Shape, Tokens, Vocabulary};
use crate::error::ClientError;

/// [`crate::Engram`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Engram {
    inner: crate::Engram,
    table: Table,
}

/// [`crate::Ticket`] for blocking callers.
#[derive(Debug)]
pub struct Ticket {
    inner: crate::Ticket,
    table: Table,
}

impl Table {
    /// See [`crate::Table::engram`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn engram(&self, vocabulary: Vocabulary) -> Result<Engram, ClientError> {
        Ok(Engram {
            inner: self.inner.engram(vocabulary)?,
            table: self.clone(),
        })
    }
}

impl Engram {
    /// See [`crate::Engram::table`].
    #[must_use]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// See [`crate::Engram::shape`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn shape(&self, texts: &[Tokens<'_>], layer: Option<u32>) -> Result<Shape, ClientError> {
        self.inner.shape(texts, layer)
    }

    /// See [`crate::Engram::row_ids`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn row_ids(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
    ) -> Result<Vec<u64>, ClientError> {
        self.inner.row_ids(texts, layer)
    }

    /// See [`crate::Engram::pull_into`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_into(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
        out: &mut [u8],
        deadline: Option<Duration>,
    ) -> Result<Shape, ClientError> {
        let pull = self.inner.pull_into(texts, layer, out, deadline);
        self.table.wait(pull)
    }

    /// See [`crate::Engram::prefetch`]. The rows travel while this thread does something else.
    ///
    /// # Errors
    /// The same as the async method.
    pub fn prefetch(
        &self,
        texts: &[Tokens<'_>],
        layer: Option<u32>,
    ) -> Result<Ticket, ClientError> {
        let mut inner = {
            let _within = self.table.drive.runtime.enter();
            self.inner.prefetch(texts, layer)?
        };
        if let Some(ended) = inner.take_ended() {
            self.table.drive.go_on_until(async {
                // The channel carries no value. It closes when the fetch has ended.
                let _ = ended.await;
            });
        }
        Ok(Ticket {
            inner,
            table: self.table.clone(),
        })
    }
}

impl Ticket {
    /// See [`crate::Ticket::shape`].
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.inner.shape()
    }

    /// See [`crate::Ticket::wait_into`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn wait_into(self, out: &mut [u8], within: Option<Duration>) -> Result<(), ClientError> {
        self.table.wait(self.inner.wait_into(out, within))
    }
}

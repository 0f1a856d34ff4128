//! Gives a table one version in a call that names it several times (I-8). Each pull takes its own
//! map, so such a call is repeated if that table has switched meanwhile, which is rare.

use mneme_proto::refusal::Refusal;

use crate::error::ClientError;
use crate::limits::CALL_REPEATS_MAX;
use crate::switches::Mark;
use crate::table::Table;

/// The attempts of one call.
pub(crate) struct Attempts {
    mark: Mark,
    left: u32,
}

impl Attempts {
    /// `any` is one of the call's tables.
    #[inline]
    pub(crate) fn begin(any: Option<&Table>) -> Self {
        Self {
            mark: any.map_or_else(Mark::default, |own| own.cluster().switches.mark()),
            left: CALL_REPEATS_MAX,
        }
    }

    /// Whether the attempt that has just ended must be repeated.
    ///
    /// # Errors
    /// It may have mixed versions, and it was the last.
    #[inline]
    pub(crate) fn must_repeat<'t>(
        &mut self,
        tables: impl Iterator<Item = &'t Table> + Clone,
    ) -> Result<bool, Refusal> {
        let Some(any) = tables.clone().next() else {
            return Ok(false);
        };
        let now = any.cluster().switches.mark();
        if now.is_quiet_since(self.mark) {
            return Ok(false);
        }
        self.review(&Vec::from_iter(tables), now)
    }

    #[cold]
    fn review(&mut self, tables: &[&Table], now: Mark) -> Result<bool, Refusal> {
        let began = std::mem::replace(&mut self.mark, now);
        let is_twice = |table: &Table| tables.iter().filter(|t| t.id() == table.id()).count() > 1;
        let is_mixed =
            |table: &&&Table| table.cached().has_switched_since(began) && is_twice(table);
        let Some(table) = tables.iter().find(is_mixed) else {
            return Ok(false);
        };
        self.left -= 1;
        if self.left > 0 {
            return Ok(true);
        }
        Err(Refusal::unavailable(format!(
            "table '{}' has switched versions during each attempt: name it once in a call",
            table.name()
        )))
    }
}

/// The same error for each pull of a call.
pub(crate) fn all_failed<T>(count: usize, why: &Refusal) -> Vec<Result<T, ClientError>> {
    (0..count).map(|_| Err(why.clone().into())).collect()
}

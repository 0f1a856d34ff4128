//! Pulls and pushes of several tables in one call.

mod sums;
mod versions;

use std::cmp::Reverse;
use std::iter::once_with;

use mneme_host::pieces::share;
use mneme_proto::frame::{Missing, PushMode, Status};
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;

use self::sums::Bags;
use crate::buffers::RowBuffer;
use crate::client::Client;
use crate::error::ClientError;
use crate::limits::TABLES_SHARED_FROM_KEYS;
use crate::options::{Keys, PullOptions, PushReport, Values};
use crate::paths::frames::together::{in_steps, together};
use crate::pull::Failure;
use crate::pull::call::{self, Slot};
use crate::pull::widen::Widening;
use crate::room::check_room;
use crate::settings::PushSettings;
use crate::table::Table;
use crate::table::gate::{Refused, admit};
use crate::table::strings::with_string_ids;
pub(crate) use versions::Attempts;
use versions::all_failed;

#[derive(Debug)]
enum Buffer<'a> {
    Rows(&'a mut [u8]),
    F32(&'a mut [f32]),
}

/// One table's pull in [`Client::pull_many`]. `T` is [`Table`] or [`crate::blocking::Table`].
#[derive(Debug)]
#[must_use]
pub struct TablePull<'a, T = Table> {
    pub(crate) table: &'a T,
    keys: Keys<'a>,
    out: Buffer<'a>,
    options: PullOptions,
    converted: Option<Box<Converted>>,
}

/// What a pull by string ids, of sums, or of other dtypes into f32, needs besides its buffers.
#[derive(Debug, Default)]
struct Converted {
    keys: Vec<u64>,
    widening: Option<Widening>,
    /// The rows as they are stored, if there is a `widening`.
    stored: RowBuffer,
    /// The bags of a pull of sums.
    bags: Option<Bags>,
}

impl<'a, T> TablePull<'a, T> {
    /// A pull of rows in the table's own dtypes, as by [`Table::pull`].
    pub fn new(table: &'a T, keys: impl Into<Keys<'a>>, out: &'a mut [u8]) -> Self {
        Self::into_buffer(table, keys.into(), Buffer::Rows(out))
    }

    /// A pull of rows as f32, as by [`Table::pull_f32`].
    pub fn f32(table: &'a T, keys: impl Into<Keys<'a>>, out: &'a mut [f32]) -> Self {
        Self::into_buffer(table, keys.into(), Buffer::F32(out))
    }

    /// A pull of the sum of each *bag* of rows, as f32. A bag has the keys from its offset to the
    /// next, so `offsets` ascend from 0. `out` takes `dim` numbers for each, and an empty bag gives
    /// zeros. The result has the status of each key.
    ///
    /// Nodes on other hosts add up their rows of a bag, in the order of its keys, and send one row
    /// for it. The client adds those. With several nodes the last bits can therefore differ from
    /// those of one sum in order. The client computes that sum itself in place, after a fault, and
    /// where the nodes' sums would save less than 16 KiB.
    pub fn sums(
        table: &'a T,
        keys: impl Into<Keys<'a>>,
        offsets: &[usize],
        out: &'a mut [f32],
    ) -> Self {
        let keys = keys.into();
        let bags = Bags::new(offsets, keys.len(), out.len());
        let mut pull = Self::f32(table, keys, out);
        pull.converted.get_or_insert_default().bags = Some(bags);
        pull
    }

    fn into_buffer(table: &'a T, keys: Keys<'a>, out: Buffer<'a>) -> Self {
        let options = PullOptions::default();
        Self {
            table,
            keys,
            out,
            options,
            converted: None,
        }
    }

    /// Sets the policy for missing keys, the deadline and the path.
    pub const fn options(mut self, options: PullOptions) -> Self {
        self.options = options;
        self
    }

    /// Whether the pull needs several steps: nodes add up its rows, or it may create rows with
    /// string ids, which takes a push between two pulls. It is for bindings.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_steps(&self) -> bool {
        let bags = self.converted.as_ref().and_then(|own| own.bags.as_ref());
        self.creates_ids() || bags.is_some_and(|bags| bags.is_for_nodes || self.options.with_state)
    }

    #[inline]
    fn creates_ids(&self) -> bool {
        self.options.missing == Missing::Init && matches!(self.keys, Keys::Strings(_))
    }

    /// Makes pulls of which some have several steps. `handle` returns a table's async handle.
    pub(crate) async fn run_all(
        mut all: Vec<Self>,
        handle: impl Fn(&'a T) -> Result<&'a Table, Refusal>,
    ) -> Vec<Result<Vec<Status>, ClientError>> {
        let tables = Vec::from_iter(
            all.iter()
                .map(|own| Ok(handle(own.table)?.clone().admitted())),
        );
        if let Err(call) = Self::admit(&all, &|table| Ok(handle(table)?)) {
            return Vec::from_iter(all.iter().map(|_| Err(call.clone().into())));
        }
        let size = |own: &Self| Some(handle(own.table).ok()?.puller().bytes_of(own.len()));
        let bytes = all.iter().filter_map(size).sum();
        // The last sums are answered last.
        let mut bags = (all.iter_mut()).filter_map(|own| own.converted.as_mut()?.bags.as_mut());
        if let Some(last) = bags.rfind(|own| own.is_for_nodes) {
            last.call_bytes = Some(bytes);
        }
        let creates = all.iter().any(Self::creates_ids);
        let mut attempts = Attempts::begin(tables.iter().flatten().next());
        loop {
            let mut calls = Vec::with_capacity(all.len());
            for (pull, table) in all.iter_mut().zip(&tables) {
                calls.push(pull.run(table.as_ref().map_err(Refusal::clone)));
            }
            let results = if creates {
                in_steps(together(calls)).await
            } else {
                together(calls).await
            };
            match attempts.must_repeat(tables.iter().flatten()) {
                Ok(true) => {}
                Ok(false) => return results,
                Err(why) => return all_failed(all.len(), &why),
            }
        }
    }

    /// Whether an attempt of [`TablePull::begin`] has the call's result. If not, it is repeated.
    #[inline]
    pub(crate) fn is_final(
        all: &[Self],
        attempts: &mut Attempts,
        failures: &mut Failures,
        handle: impl Fn(&'a T) -> &'a Table + Clone,
    ) -> bool {
        if failures.iter().any(|own| own.1.is_interrupt()) {
            return true;
        }
        match attempts.must_repeat(all.iter().map(move |own| handle(own.table))) {
            Ok(false) => return true,
            Ok(true) => failures.clear(),
            Err(why) => {
                let failed = |index| (index, ClientError::from(why.clone()).into());
                *failures = (0..all.len()).rev().map(failed).collect();
            }
        }
        !failures.is_empty()
    }

    async fn run(&mut self, table: Result<&Table, Refusal>) -> Result<Vec<Status>, ClientError> {
        let (table, options) = (table?, &self.options);
        let bags = self.converted.as_mut().and_then(|own| own.bags.as_mut());
        match (self.keys, &mut self.out) {
            (keys, Buffer::F32(out)) if let Some(bags) = bags => {
                Box::pin(table.pull_sums(keys, bags, out, options)).await
            }
            (Keys::Numbers(keys), Buffer::Rows(out)) => table.pull(keys, out, options).await,
            (Keys::Numbers(keys), Buffer::F32(out)) => table.pull_f32(keys, out, options).await,
            (Keys::Strings(ids), Buffer::Rows(out)) => table.pull_strings(ids, out, options).await,
            (Keys::Strings(ids), Buffer::F32(out)) => {
                table.pull_strings_f32(ids, out, options).await
            }
        }
    }

    const fn len(&self) -> usize {
        self.keys.len()
    }

    /// Reads what is in place, and returns the tables that need a call. `handle` returns the async
    /// handle of a table.
    #[inline]
    pub(crate) fn begin<'p>(
        all: &'p mut [Self],
        statuses: &'p mut Vec<Status>,
        failures: &mut Failures,
        handle: impl Fn(&'a T) -> Result<&'a Table, ClientError>,
    ) -> Vec<Slot<'p>> {
        if (all.first()).is_some_and(|own| handle(own.table).is_ok_and(Table::is_shedding))
            && let Err(call) = Self::admit(all, &handle)
        {
            let refused = |index| (index, Failure::Refused(call.node.clone()));
            failures.extend((0..all.len()).rev().map(refused));
            return Vec::new();
        }
        let keys = all.iter().map(Self::len).sum();
        if check_room(keys, 1).is_err() {
            let failed = |index| {
                (
                    index,
                    ClientError::OutOfMemory { bytes: keys as u64 }.into(),
                )
            };
            failures.extend((0..all.len()).map(failed));
            return Vec::new();
        }
        statuses.resize(keys, Status::Missing);
        let mut statuses = &mut statuses[..];
        let (mut tables, count, mut clock_ns) = (Vec::new(), all.len(), None);
        let is_shared =
            keys >= TABLES_SHARED_FROM_KEYS && all.iter().all(|own| own.len() <= keys / 4);
        for (index, own) in all.iter_mut().enumerate() {
            let own_statuses;
            (own_statuses, statuses) = statuses.split_at_mut(own.len());
            let begun = handle(own.table).and_then(|table| {
                let (keys, rows, options) = own.buffers(table)?;
                if !is_shared && (tables.capacity() == 0 || table.mapped().was_mapped()) {
                    let mut args = table.pull_args(keys, rows, own_statuses, options);
                    if let Some(outcome) = args.read_in_place(&mut clock_ns) {
                        // After a complete read it owns nothing, so skip its drop code.
                        debug_assert!(args.read.is_none());
                        std::mem::forget(args);
                        return outcome;
                    }
                    tables.reserve_exact(count - index);
                    tables.push(Slot::new(args, index));
                } else {
                    // Building the slot in the vector saves a copy.
                    tables.extend(once_with(move || {
                        Slot::new(table.pull_args(keys, rows, own_statuses, options), index)
                    }));
                }
                Ok(())
            });
            if let Err(error) = begun {
                failures.push((index, error.into()));
            }
        }
        if is_shared {
            read_side_by_side(&mut tables, failures);
        }
        tables
    }

    #[cold]
    fn admit(
        all: &[Self],
        handle: &impl Fn(&'a T) -> Result<&'a Table, ClientError>,
    ) -> Result<(), Refused> {
        admit(
            (all.iter()).filter_map(|own| Some((handle(own.table).ok()?, own.keys, &own.options))),
        )
    }

    /// Its integer keys, the buffer for its rows as they are stored, and its options.
    #[inline(always)]
    fn buffers(&mut self, table: &Table) -> Result<(&[u64], &mut [u8], &PullOptions), ClientError> {
        let options = &self.options;
        match (self.keys, &mut self.out) {
            (Keys::Numbers(keys), Buffer::Rows(rows)) => Ok((keys, rows, options)),
            (keys, out) => {
                let (keys, rows) =
                    Converted::buffers(&mut self.converted, table, keys, out, options)?;
                Ok((keys, rows, options))
            }
        }
    }

    /// Ends the pulls of a call, and returns the statuses or the error of each.
    #[inline]
    pub(crate) fn finish(
        all: Vec<Self>,
        mut failures: Failures,
        mut statuses: &[Status],
        handle: impl Fn(&'a T) -> &'a Table,
    ) -> impl Iterator<Item = Result<&[Status], PullFailure<'a>>> {
        all.into_iter().enumerate().map(move |(index, own)| {
            let own_statuses;
            // There are none if the call has had no memory for them.
            (own_statuses, statuses) = statuses.split_at_checked(own.len()).unwrap_or_default();
            if let Some((_, failure)) = failures.pop_if(|(failed, _)| *failed == index) {
                return Err(own.failed(failure, handle(own.table)));
            }
            // Moving it out saves a call of drop code for the pulls that have none.
            if let Some(mut converted) = own.converted {
                converted.convert_into(own.out);
            }
            Ok(own_statuses)
        })
    }

    #[inline]
    fn failed(&self, failure: Failure, table: &'a Table) -> PullFailure<'a> {
        let of = |failure, keys| PullFailure {
            failure,
            table,
            keys,
            options: self.options,
        };
        match self.keys {
            Keys::Numbers(keys) => of(failure, keys),
            Keys::Strings(ids) => {
                let keys = self.converted.as_ref().map_or(&[][..], |own| &own.keys);
                let args = table.pull_args(keys, &mut [], &mut [], &self.options);
                of(with_string_ids(failure.into_error(&args), ids).into(), &[])
            }
        }
    }
}

impl Converted {
    fn convert_into(&mut self, out: Buffer<'_>) {
        let Buffer::F32(out) = out else { return };
        if let Some(widening) = &self.widening {
            let floats = self.bags.as_mut().map_or(&mut *out, |bags| &mut bags.rows);
            widening.widen(&self.stored, floats);
        }
        if let Some(bags) = &self.bags {
            bags.add_up(out);
        }
    }

    /// The keys and the buffer of a pull by string ids, into f32 or of sums.
    fn buffers<'p>(
        own: &'p mut Option<Box<Self>>,
        table: &Table,
        keys: Keys<'p>,
        out: &'p mut Buffer<'_>,
        options: &PullOptions,
    ) -> Result<(&'p [u64], &'p mut [u8]), ClientError> {
        let count = match keys {
            Keys::Numbers(keys) => keys.len(),
            Keys::Strings(ids) => {
                own.get_or_insert_default().keys = table.keys_of(ids)?;
                ids.len()
            }
        };
        let rows = match out {
            Buffer::Rows(rows) => rows,
            Buffer::F32(out) => {
                let mut numbers = out.len();
                if let Some(bags) = own.as_mut().and_then(|own| own.bags.as_mut()) {
                    bags.check(table, numbers)?;
                    numbers = bags.make_room(table)?.len();
                }
                if let Some(widening) = table.widening(count, numbers, options)? {
                    let own = own.get_or_insert_default();
                    (own.stored, own.widening) = (widening.rows()?, Some(widening));
                }
                out.as_mut_bytes()
            }
        };
        let (hashed, rows) = match own.as_deref_mut() {
            None => (&[][..], rows),
            Some(own) => match (&own.widening, &mut own.bags) {
                (Some(_), _) => (&own.keys[..], &mut own.stored[..]),
                (None, Some(bags)) => (&own.keys[..], bags.rows.as_mut_bytes()),
                (None, None) => (&own.keys[..], rows),
            },
        };
        Ok(match keys {
            Keys::Numbers(keys) => (keys, rows),
            Keys::Strings(_) => (hashed, rows),
        })
    }
}

/// Reads a large call of many tables in place, and leaves those that need more.
#[cold]
fn read_side_by_side(tables: &mut Vec<Slot<'_>>, failures: &mut Failures) {
    let mut outcomes = Vec::from_iter(tables.iter().map(|_| None));
    let mapped = tables
        .iter()
        .filter(|own| own.args.puller.mapped.was_mapped());
    let bytes = mapped.map(|own| own.args.out.rows.len()).sum();
    share(
        bytes,
        tables.iter_mut().zip(&mut outcomes),
        |(own, outcome)| {
            *outcome = own.args.read_in_place(&mut None);
        },
    );
    let mut outcomes = outcomes.into_iter();
    tables.retain(|own| {
        let Some(outcome) = outcomes.next().flatten() else {
            return true;
        };
        failures.extend(outcome.err().map(|error| (own.index, error.into())));
        false
    });
}

/// A call's failed pulls, with their indexes. [`add_failures`] sorts them in descending order.
type Failures = Vec<(usize, Failure)>;

#[inline]
pub(crate) fn add_failures(mut tables: Vec<Slot<'_>>, failures: &mut Failures) {
    if tables.iter().all(Slot::has_all_rows) {
        // These slots own nothing, which the compiler cannot know, so skip their drop code.
        tables.into_iter().for_each(std::mem::forget);
    } else {
        failures.reserve(tables.len());
        let failed = |own: &mut Slot<'_>| Some((own.index, own.result().err()?));
        failures.extend(tables.iter_mut().rev().filter_map(failed));
    }
    if failures.len() > 1 {
        failures.sort_unstable_by_key(|(index, _)| Reverse(*index));
    }
}

/// The error of one table in a call, whose text is made only by `ClientError::from`. It is for
/// bindings.
#[doc(hidden)]
#[derive(Debug)]
pub struct PullFailure<'a> {
    failure: Failure,
    table: &'a Table,
    keys: &'a [u64],
    options: PullOptions,
}

impl PullFailure<'_> {
    /// Whether the error is known to be one for which [`ClientError::is_deadline`] is true.
    #[must_use]
    pub const fn is_late(&self) -> bool {
        matches!(self.failure, Failure::Late | Failure::Refused(_))
    }
}

impl From<PullFailure<'_>> for ClientError {
    fn from(own: PullFailure<'_>) -> Self {
        let args = (own.table).pull_args(own.keys, &mut [], &mut [], &own.options);
        own.failure.into_error(&args)
    }
}

/// One table's push in [`Client::push_many`]. `T` is [`Table`] or [`crate::blocking::Table`].
#[derive(Debug)]
#[must_use]
pub struct TablePush<'a, T = Table> {
    pub(crate) table: &'a T,
    mode: PushMode,
    keys: Keys<'a>,
    values: Values<'a>,
    settings: PushSettings,
}

impl<'a, T> TablePush<'a, T> {
    /// A push as by [`Table::push`].
    pub fn new(
        table: &'a T,
        mode: PushMode,
        keys: impl Into<Keys<'a>>,
        values: impl Into<Values<'a>>,
    ) -> Self {
        Self {
            table,
            mode,
            keys: keys.into(),
            values: values.into(),
            settings: PushSettings::default(),
        }
    }

    /// Sets the learning rate, the step's number, the deadline and the path.
    pub fn settings(mut self, settings: impl Into<PushSettings>) -> Self {
        self.settings = settings.into();
        self
    }

    pub(crate) async fn run(self, table: &Table) -> Result<PushReport, ClientError> {
        let mode = self.mode;
        let values = self.values;
        let settings = &self.settings;
        match self.keys {
            Keys::Numbers(keys) => table.push_with_settings(mode, keys, values, settings).await,
            Keys::Strings(ids) => {
                table
                    .push_strings_with_settings(mode, ids, values, settings)
                    .await
            }
        }
    }
}

/// [`Client::pull_many`] for bindings that have only the tables' handles.
#[doc(hidden)]
pub async fn pull_many(pulls: Vec<TablePull<'_>>) -> Vec<Result<Vec<Status>, ClientError>> {
    if pulls.iter().any(TablePull::has_steps) {
        return TablePull::run_all(pulls, Ok).await;
    }
    let statuses = &mut Vec::new();
    let results = pull_many_into(pulls, statuses).await;
    results.map(|own| Ok(own?.to_vec())).collect()
}

/// [`pull_many`] by integer keys, without an allocation for each table. It is for bindings.
#[doc(hidden)]
pub async fn pull_many_into<'t, 's>(
    mut pulls: Vec<TablePull<'t>>,
    statuses: &'s mut Vec<Status>,
) -> impl Iterator<Item = Result<&'s [Status], PullFailure<'t>>> + use<'t, 's> {
    let mut failures = Vec::new();
    let mut attempts = Attempts::begin(pulls.first().map(|own| own.table));
    loop {
        let mut tables = TablePull::begin(&mut pulls, statuses, &mut failures, Ok);
        if !tables.is_empty() {
            call::run(&mut tables).await;
        }
        add_failures(tables, &mut failures);
        if TablePull::is_final(&pulls, &mut attempts, &mut failures, |table| table) {
            break;
        }
    }
    tokio::task::coop::consume_budget().await;
    TablePull::finish(pulls, failures, statuses, |table| table)
}

impl Client {
    /// Pulls from several tables at once. Their requests to one node share frames. Returns what
    /// [`Table::pull`] returns for each pull, in order; one that fails does not fail the others.
    /// A node answers a frame as a whole, so its tables wait for the slowest of them. All pulls
    /// of one sealed table read the same version. In an overload, a call is sent or
    /// [refused](ClientError::Overloaded) as a whole.
    pub async fn pull_many(
        &self,
        pulls: Vec<TablePull<'_>>,
    ) -> Vec<Result<Vec<Status>, ClientError>> {
        pull_many(pulls).await
    }

    /// Pushes to several tables at once. Their requests to one node share frames, and the tables of
    /// a frame share one wait for the node's disk. Returns what [`Table::push`] returns for each
    /// push, in order.
    ///
    /// The call is not atomic: a push that fails leaves the others applied, and
    /// [`Table::resume`] finishes it. Pushes to the same table take effect in their order.
    ///
    /// ```no_run
    /// # use mneme_client::{Client, ClientError, PushMode, PushSettings, Table, TablePush};
    /// # async fn step(client: &Client, users: &Table, items: &Table) -> Result<(), ClientError> {
    /// let settings = PushSettings::default().with_lr(Some(0.05));
    /// let pushes = vec![
    ///     TablePush::new(users, PushMode::Gradient, &[7], &[0.5_f32; 4]).settings(settings),
    ///     TablePush::new(items, PushMode::Gradient, &[1, 2], &[0.5_f32; 8]),
    /// ];
    /// for pushed in client.push_many(pushes).await {
    ///     println!("{} rows", pushed?.rows);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn push_many(
        &self,
        pushes: Vec<TablePush<'_>>,
    ) -> Vec<Result<PushReport, ClientError>> {
        let mut calls = Vec::with_capacity(pushes.len());
        for push in pushes {
            let table = push.table;
            calls.push(push.run(table));
        }
        together(calls).await
    }
}

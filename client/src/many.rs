//! Pulls and pushes of several tables in one call.

use mneme_proto::frame::{Missing, PushMode, Status};
use zerocopy::IntoBytes;

use crate::client::Client;
use crate::error::ClientError;
use crate::options::{PullOptions, PushReport, Values};
use crate::paths::frames::together::together;
use crate::pull::call::Call;
use crate::pull::widen::Widening;
use crate::pull::{Outcome, PullArgs};
use crate::settings::PushSettings;
use crate::table::Table;
use crate::table::strings::with_string_ids;

/// The keys of one table in a call.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Keys<'a> {
    /// Integer keys, or the row ids of a dense table.
    Numbers(&'a [u64]),
    /// The ids of a table of [`crate::KeyType::String`].
    Strings(&'a [String]),
}

impl<'a> From<&'a [u64]> for Keys<'a> {
    fn from(keys: &'a [u64]) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a> From<&'a Vec<u64>> for Keys<'a> {
    fn from(keys: &'a Vec<u64>) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a, const N: usize> From<&'a [u64; N]> for Keys<'a> {
    fn from(keys: &'a [u64; N]) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a> From<&'a [String]> for Keys<'a> {
    fn from(ids: &'a [String]) -> Self {
        Self::Strings(ids)
    }
}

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
    /// The keys of string ids.
    hashed: Vec<u64>,
    /// The rows as they are stored, if they must be converted.
    stored: Option<Box<(Widening, Vec<u8>)>>,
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

    fn into_buffer(table: &'a T, keys: Keys<'a>, out: Buffer<'a>) -> Self {
        let options = PullOptions::default();
        Self {
            table,
            keys,
            out,
            options,
            hashed: Vec::new(),
            stored: None,
        }
    }

    /// Sets the policy for missing keys, the deadline and the path.
    pub const fn options(mut self, options: PullOptions) -> Self {
        self.options = options;
        self
    }

    /// Whether it may create rows with string ids, which takes a push between two pulls.
    pub(crate) fn pushes(&self) -> bool {
        self.options.missing == Missing::Init && matches!(self.keys, Keys::Strings(_))
    }

    pub(crate) async fn run(self, table: &Table) -> Result<Vec<Status>, ClientError> {
        let options = &self.options;
        match (self.keys, self.out) {
            (Keys::Numbers(keys), Buffer::Rows(out)) => table.pull(keys, out, options).await,
            (Keys::Numbers(keys), Buffer::F32(out)) => table.pull_f32(keys, out, options).await,
            (Keys::Strings(ids), Buffer::Rows(out)) => table.pull_strings(ids, out, options).await,
            (Keys::Strings(ids), Buffer::F32(out)) => {
                table.pull_strings_f32(ids, out, options).await
            }
        }
    }

    const fn len(&self) -> usize {
        match self.keys {
            Keys::Numbers(keys) => keys.len(),
            Keys::Strings(ids) => ids.len(),
        }
    }

    /// Begins the call of all pulls. `handle` returns the async handle of a table.
    pub(crate) fn call<'p>(
        all: &'p mut [Self],
        statuses: &'p mut Vec<Status>,
        handle: impl Fn(&'a T) -> Result<&'a Table, ClientError>,
    ) -> Call<'p> {
        statuses.resize(all.iter().map(Self::len).sum(), Status::Missing);
        let mut statuses = &mut statuses[..];
        let mut call = Call::new(all.len());
        for own in all {
            let statuses = statuses.split_off_mut(..own.len()).unwrap_or_default();
            match handle(own.table).and_then(|table| own.args(table, statuses)) {
                Ok(mut args) => match args.read_in_place() {
                    Some(result) => call.add_ended(result),
                    None => call.add(args),
                },
                Err(error) => call.add_ended(Err(error)),
            }
        }
        call
    }

    fn args<'p>(
        &'p mut self,
        table: &'a Table,
        statuses: &'p mut [Status],
    ) -> Result<PullArgs<'p>, ClientError> {
        let options = &self.options;
        let keys = match self.keys {
            Keys::Numbers(keys) => keys,
            Keys::Strings(ids) => {
                self.hashed = table.keys_of(ids)?;
                &self.hashed
            }
        };
        let rows = match &mut self.out {
            Buffer::Rows(rows) => rows,
            Buffer::F32(out) => match table.widening(keys.len(), out.len(), options)? {
                None => out.as_mut_bytes(),
                Some(widening) => {
                    let rows = widening.rows();
                    &mut self.stored.insert(Box::new((widening, rows))).1
                }
            },
        };
        Ok(table.pull_args(keys, rows, statuses, options))
    }

    /// Ends the pulls of a call, and returns the statuses or the error of each.
    pub(crate) fn finish(
        all: Vec<Self>,
        outcomes: Vec<Outcome>,
        mut statuses: &[Status],
    ) -> impl Iterator<Item = Result<&[Status], ClientError>> {
        all.into_iter().zip(outcomes).map(move |(own, outcome)| {
            let statuses = statuses.split_off(..own.len()).unwrap_or_default();
            outcome.map_err(|error| match own.keys {
                Keys::Strings(ids) => with_string_ids(error, ids),
                Keys::Numbers(_) => error,
            })?;
            if let (Some(stored), Buffer::F32(out)) = (own.stored, own.out) {
                stored.0.widen(&stored.1, out);
            }
            Ok(statuses)
        })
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
pub async fn pull_many(mut pulls: Vec<TablePull<'_>>) -> Vec<Result<Vec<Status>, ClientError>> {
    if pulls.iter().any(TablePull::pushes) {
        let mut calls = Vec::with_capacity(pulls.len());
        for pull @ TablePull { table, .. } in pulls {
            calls.push(pull.run(table));
        }
        return together(calls).await;
    }
    let mut statuses = Vec::new();
    let mut call = TablePull::call(&mut pulls, &mut statuses, Ok);
    call.run().await;
    let outcomes = Vec::from_iter(call.outcomes());
    drop(call);
    tokio::task::coop::consume_budget().await;
    let results = TablePull::finish(pulls, outcomes, &statuses);
    results.map(|own| own.map(Vec::from)).collect()
}

impl Client {
    /// Pulls from several tables at once. Their requests to one node share frames. Returns what
    /// [`Table::pull`] returns for each pull, in order; one that fails does not fail the others.
    /// A node answers a frame as a whole, so its tables wait for the slowest of them.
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

//! Pulls and pushes by string ids. A pull sends only their hashes; a push sends the strings too,
//! for the node to keep.

use mneme_host::clock;
use mneme_proto::frame::{Assigned, Missing, PushMode, Status};
use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::string_ids::{KeyType, string_key};
use zerocopy::IntoBytes;

use super::{Table, extras};
use crate::error::ClientError;
use crate::options::{PullOptions, PushOptions, PushReport, Values};
use crate::push::merge::Extras;
use crate::room::check_room;
use crate::settings::PushSettings;

/// Checks the lengths of ids that will be stored, and returns the ids with their keys.
///
/// # Errors
/// [`Refusal::Shape`] if an id is too long.
pub(crate) fn to_store(ids: &[impl AsRef<str>]) -> Result<(Vec<&str>, Vec<u64>), ClientError> {
    check_room(ids.len(), size_of::<(&str, u64)>())?;
    let ids: Vec<&str> = ids.iter().map(AsRef::as_ref).collect();
    if let Some(id) = ids.iter().find(|id| id.len() > ID_BYTES_MAX) {
        let what = format!("id '{id:.20}...'");
        let found = format!("{} B", id.len());
        let wanted = format!("at most {ID_BYTES_MAX} B");
        return Err(ClientError::shape(&what, found, wanted));
    }
    let keys = ids.iter().copied().map(string_key).collect();
    Ok((ids, keys))
}

/// Converts an error about missing keys into one that names their string ids.
pub(crate) fn with_string_ids(error: ClientError, ids: &[impl AsRef<str>]) -> ClientError {
    let ClientError::Refused(Refusal::MissingKeys { keys, total }) = error else {
        return error;
    };
    let id = |key| {
        ids.iter()
            .map(AsRef::as_ref)
            .find(|id| string_key(id) == key)
    };
    let ids = keys.into_iter().filter_map(id).map(str::to_owned).collect();
    ClientError::MissingIds { ids, total }
}

#[mneme_macros::blocking]
impl Table {
    /// Hashes string ids to keys. Fails if the table does not have string ids.
    pub(crate) fn keys_of(&self, ids: &[impl AsRef<str>]) -> Result<Vec<u64>, ClientError> {
        self.spec().key_type.check(KeyType::String)?;
        check_room(ids.len(), size_of::<u64>())?;
        Ok(ids.iter().map(|id| string_key(id.as_ref())).collect())
    }

    /// [`Table::pull`] from a table of [`KeyType::String`].
    ///
    /// # Errors
    /// As `Table::pull`, with [`ClientError::MissingIds`] for ids without a row.
    #[blocking(same_body)]
    pub async fn pull_strings(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let keys = &self.keys_of(ids)?;
        let pulled = match options.missing {
            Missing::Init => self.pull_creating(ids, keys, out, options).await,
            _ => self.pull(keys, out, options).await,
        };
        pulled.map_err(|error| with_string_ids(error, ids))
    }

    /// Pulls, and creates the rows that are missing by a push, which stores their ids.
    #[blocking(hidden)]
    async fn pull_creating(
        &self,
        ids: &[impl AsRef<str>],
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let until = self.cluster().deadline(options.deadline);
        let left = || Some(until.saturating_duration_since(clock::now()));
        let plain = || PullOptions {
            missing: Missing::Default,
            deadline: left(),
            ..*options
        };
        let current = self.without_staleness().admitted();
        let statuses = current.pull(keys, out, &plain()).await?;
        let absent = (0..ids.len()).filter(|at| statuses[*at] != Status::Found);
        let absent: Vec<&str> = absent.map(|at| ids[at].as_ref()).collect();
        if absent.is_empty() {
            return Ok(statuses);
        }
        let (absent, new_keys) = to_store(&absent)?;
        let push = PushOptions {
            deadline: left(),
            path: options.path,
            ..PushOptions::default()
        };
        let initial = Extras {
            assigned: Assigned::Initial,
            ids: Some(&absent),
            ..Extras::default()
        };
        self.push_with(PushMode::Assign, &new_keys, Values::None, initial, &push)
            .await?;
        current.pull(keys, out, &plain()).await
    }

    /// [`Table::pull_f32`] from a table of [`KeyType::String`].
    ///
    /// # Errors
    /// As [`Table::pull_strings`].
    #[blocking(same_body)]
    pub async fn pull_strings_f32(
        &self,
        ids: &[impl AsRef<str>],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let Some(widening) = self.widening(ids.len(), out.len(), options)? else {
            return self.pull_strings(ids, out.as_mut_bytes(), options).await;
        };
        let mut rows = widening.rows()?;
        let statuses = self.pull_strings(ids, &mut rows, options).await?;
        widening.widen(&rows, out);
        Ok(statuses)
    }

    /// [`Table::push`] to a table of [`KeyType::String`].
    ///
    /// # Errors
    /// As `Table::push`; [`Refusal::IdCollision`] if an id has the same hash as another id.
    #[blocking(push)]
    pub async fn push_strings<'v>(
        &self,
        mode: PushMode,
        ids: &[impl AsRef<str>],
        values: impl Into<Values<'v>>,
        options: &PushOptions,
    ) -> Result<PushReport, ClientError> {
        self.push_strings_with_settings(mode, ids, values, &(*options).into())
            .await
    }

    /// Like [`Table::push_strings`], but takes `PushSettings`, which can also set a learning rate.
    ///
    /// # Errors
    /// As [`Table::push_strings`].
    #[blocking(push)]
    pub async fn push_strings_with_settings<'v>(
        &self,
        mode: PushMode,
        ids: &[impl AsRef<str>],
        values: impl Into<Values<'v>>,
        settings: &PushSettings,
    ) -> Result<PushReport, ClientError> {
        let (ids, keys) = to_store(ids)?;
        self.push_with(
            mode,
            &keys,
            values.into(),
            extras(settings, Some(&ids)),
            &settings.options,
        )
        .await
    }
}

//! The errors of client calls. Each message is one line that says what failed, where, and what to
//! do.

use std::any::Any;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use mneme_net::{CatalogueError, CertError, NetError};
use mneme_proto::codec::kind_of;
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;
use mneme_proto::refusal::Refusal;

use crate::config::ConfigError;
use crate::router::{MapError, NodeRoute};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The identity's files cannot be used.
    #[error(transparent)]
    Identity(#[from] CertError),
    /// The client's socket could not be opened.
    #[error(transparent)]
    Socket(NetError),
    /// A request to the catalogue failed.
    #[error("{0}")]
    Catalogue(CatalogueError),
    /// The catalogue sent an invalid table map.
    #[error("the catalogue sent {0}")]
    Map(#[from] MapError),
    /// Refused by the catalogue, by a node, or before anything was sent. Nothing changed, unless
    /// the message says otherwise.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Nodes did not answer in time, or cannot be reached.
    #[error(transparent)]
    Unavailable(Unavailable),
    /// A pull was not sent, because it would have missed its deadline in an overload. All
    /// pulls of its call have this error, for which [`ClientError::is_deadline`] is true.
    #[error(
        "node '{node}' or this client is overloaded: the pull would miss its deadline, and was not \
         sent"
    )]
    Overloaded {
        /// The node's name.
        node: Arc<str>,
    },
    /// A value, or a sum of values of one key, is not finite. Nothing was sent.
    #[error("{what} at index {index} (key {key}) is not finite: nothing of this push was sent")]
    NonFinite {
        /// `the gradient`, `the value` or `the sum`.
        what: &'static str,
        /// The key.
        key: u64,
        /// Its (first) index in the push.
        index: usize,
    },
    /// String ids without a row, in a pull with [`crate::Missing::Error`].
    #[error("no row for {total} of the ids: {ids:?}")]
    MissingIds {
        /// The first ten of them.
        ids: Vec<String>,
        /// The number of missing ids.
        total: u64,
    },
    /// Some parts of a push may or may not have taken effect.
    #[error(transparent)]
    InDoubt(PushFailure),
    /// Some parts of a push were refused or not delivered, and none is in doubt. The others were
    /// applied.
    #[error(transparent)]
    PartlyRefused(PushFailure),
    /// The caller interrupted the call ([`crate::Interrupt`]). A pull returned no rows. Each part
    /// of a push was applied once or not at all.
    #[error("the call was interrupted")]
    Interrupted,
    /// Prefetched rows had not arrived when they were needed.
    #[error("table '{table}': {why}")]
    Prefetch {
        /// The table.
        table: String,
        /// Why the node did not serve the rows.
        why: NodeFault,
    },
    /// A peer's response does not match the request.
    #[error("{from} answered {what}: is it another version?")]
    Unexpected {
        /// The peer that answered.
        from: String,
        /// The kind of response that arrived.
        what: String,
    },
    /// A call that is about one node, and no table, has failed.
    #[error("node '{node}': {why}")]
    Node {
        /// The node's name.
        node: String,
        /// What went wrong.
        why: NodeFault,
    },
    /// The rows of a pull into device memory cannot come by RDMA READ. Nothing was written.
    #[error("table '{table}' cannot be read into device memory: {why}: pull into host memory")]
    NotDirect {
        /// The table.
        table: String,
        /// What the pull needs besides READs, or why READs do not reach a node.
        why: String,
    },
    /// This process cannot allocate the memory that the call needs. No push was sent.
    #[error("this process cannot allocate {bytes} B for the call: make several smaller calls")]
    OutOfMemory {
        /// The size that could not be allocated.
        bytes: u64,
    },
}

impl ClientError {
    /// Whether the error was caused by a deadline.
    #[must_use]
    pub fn is_deadline(&self) -> bool {
        match self {
            Self::Unavailable(all) => all.faults.iter().any(|f| f.why.is_deadline()),
            Self::Catalogue(CatalogueError::Unreachable { .. }) | Self::Overloaded { .. } => true,
            Self::Prefetch { why, .. } => why.is_deadline(),
            Self::InDoubt(failure) => failure
                .parts
                .iter()
                .any(|p| matches!(&p.fate, Fate::InDoubt(w) if w.is_deadline())),
            _ => false,
        }
    }

    pub(crate) const fn is_interrupt(&self) -> bool {
        matches!(self, Self::Interrupted)
    }

    /// The refusal, if the error is one.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// The [`Refusal::OverQuota`] behind the error, if there is one. A push that was stopped by a
    /// quota may have been applied in part: see [`ClientError::push_failure`].
    #[must_use]
    pub fn over_quota(&self) -> Option<&Refusal> {
        let is_quota = |refusal: &&Refusal| matches!(refusal, Refusal::OverQuota { .. });
        match self {
            Self::Refused(refusal) => Some(refusal).filter(is_quota),
            Self::Unavailable(all) => all.faults.iter().find_map(|f| f.why.throttled()),
            Self::Prefetch { why, .. } => why.throttled(),
            Self::InDoubt(failure) | Self::PartlyRefused(failure) => {
                failure.parts.iter().find_map(|part| match &part.fate {
                    Fate::Applied { .. } => None,
                    Fate::Refused(refusal) => Some(refusal).filter(is_quota),
                    Fate::NotSent(why) | Fate::InDoubt(why) => why.throttled(),
                })
            }
            _ => None,
        }
    }

    /// What became of each part, if this is the error of a push that may be resumed
    /// ([`Table::resume`](crate::Table::resume)). That is any push that was not refused as a whole.
    #[must_use]
    pub fn push_failure(&self) -> Option<&PushFailure> {
        match self {
            Self::InDoubt(failure) | Self::PartlyRefused(failure) => Some(failure),
            Self::Unavailable(unavailable) => unavailable.push.as_deref(),
            _ => None,
        }
    }

    /// Puts the table's name into a refusal. Requests and refusals identify tables only by id.
    #[must_use]
    pub(crate) fn of_table(self, name: &str) -> Self {
        match self {
            Self::Refused(refusal) => Self::Refused(refusal.of_table(name)),
            other => other,
        }
    }

    /// The error for a response that does not match the request. It names the response's kind and
    /// omits its contents.
    pub(crate) fn unexpected(from: String, answer: &impl fmt::Debug) -> Self {
        let what = format!("'{}'", kind_of(answer));
        Self::Unexpected { from, what }
    }

    /// Builds the error for an argument whose size or type does not match the table.
    pub(crate) fn shape(what: &str, found: String, wanted: String) -> Self {
        Self::Refused(Refusal::Shape {
            what: what.into(),
            found,
            wanted,
        })
    }
}

impl From<CatalogueError> for ClientError {
    fn from(error: CatalogueError) -> Self {
        match error {
            CatalogueError::Refused(refusal) => Self::Refused(refusal),
            other => Self::Catalogue(other),
        }
    }
}

/// Why a node did not answer.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFault {
    /// The deadline passed. The field says what the call was waiting for.
    #[error("deadline exceeded while waiting for {0}")]
    Deadline(&'static str),
    /// The node cannot be reached.
    #[error("{0}")]
    Unreachable(String),
    /// The path that the caller requires does not reach this node.
    #[error("no `{path}` path: {why}")]
    NoPath {
        /// The path's name.
        path: &'static str,
        /// Why the path is unavailable, and what to do.
        why: String,
    },
    /// The node's lease at the catalogue has expired. Its mutable rows survive as long as its
    /// process does.
    #[error(
        "it is dead: its rows return with its process, or on a restart if they are sealed \
         or their durability is `disk` (see `mneme node list`)"
    )]
    Dead,
    /// The link was lost while the call was under way.
    #[error("{0}")]
    Lost(String),
    /// The node's response is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The node refused for a reason that a newer map or a short wait may resolve, but retries
    /// failed.
    #[error("{0}")]
    Refused(Refusal),
    /// The handshake failed because of a certificate or a version. Waiting does not help.
    #[error("{0}")]
    Rejected(String),
    /// The shard cannot tell whether it applied a part of a push: its push session has expired, or
    /// the node is of a release that does not report outcomes.
    #[error(
        "the node no longer knows whether it applied this part: pull the keys to find out, or \
         assign them"
    )]
    Forgotten,
    /// The node holds its lease but did not confirm a change of options or grants. The field is the
    /// cause.
    #[error(
        "the change is stored, but the node has not confirmed it ({0}): repeat the call to wait"
    )]
    Unconfirmed(Box<Self>),
    /// The client was closed before the node answered a pull.
    #[error("the client was closed during the call")]
    ClientClosed,
}

impl NodeFault {
    /// Whether a deadline passed.
    #[must_use]
    pub const fn is_deadline(&self) -> bool {
        match self {
            Self::Unconfirmed(why) => why.is_deadline(),
            other => matches!(other, Self::Deadline(_)),
        }
    }

    /// Puts the table's name into a refusal.
    pub(crate) fn of_table(self, name: &str) -> Self {
        match self {
            Self::Refused(refusal) => Self::Refused(refusal.of_table(name)),
            other => other,
        }
    }

    /// The refusal, if the node has refused because of a rate limit of the client's tenant.
    pub(crate) fn throttled(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => refusal.retry_after().map(|_| refusal),
            _ => None,
        }
    }

    /// Whether the fault is final, which it is if the path that the caller requires does not exist.
    pub(crate) const fn is_final(&self) -> bool {
        matches!(self, Self::NoPath { .. })
    }
}

/// Keys that one node did not serve.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct UnavailableKeys {
    /// The node's name.
    pub node: String,
    /// The node's address.
    pub address: String,
    /// Indices into the call's keys, ascending.
    pub positions: Vec<u32>,
    /// Why the node did not serve them.
    pub why: NodeFault,
}

impl UnavailableKeys {
    /// `node` is `None` for keys whose shard has no primary.
    pub(crate) fn new(node: Option<&NodeRoute>, positions: Vec<u32>, why: NodeFault) -> Self {
        Self {
            node: node.map_or("none".into(), |node| node.name.to_string()),
            address: node.map_or("no address".into(), |node| node.address.to_string()),
            positions,
            why,
        }
    }
}

/// Keys of a table that were not served.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Unavailable {
    /// The table.
    pub table: String,
    /// The keys that were not served, grouped by node and reason.
    pub faults: Vec<UnavailableKeys>,
    /// The parts, if the call was a push.
    pub(crate) push: Option<Box<PushFailure>>,
}

impl Unavailable {
    pub(crate) const fn new(table: String, faults: Vec<UnavailableKeys>) -> Self {
        Self {
            table,
            faults,
            push: None,
        }
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table '{}':", self.table)?;
        let mut rest = Vec::from_iter(&self.faults);
        for at in 0..ERROR_KEYS_NAMED_MAX {
            let Some(&fault) = rest.first() else { break };
            if fault.why == NodeFault::ClientClosed {
                // All keys of the call have this cause, and no node is at fault.
                return write!(f, " {}", fault.why);
            }
            let comma = if at == 0 { "" } else { ";" };
            write!(f, "{comma} node '{}' ({})", fault.node, fault.address)?;
            let same = rest.extract_if(.., |it| it.node == fault.node && it.why == fault.why);
            match same.map(|it| it.positions.len()).sum::<usize>() {
                0 => {}
                1 => write!(f, ", 1 key")?,
                keys => write!(f, ", {keys} keys")?,
            }
            write!(f, ": {}", fault.why)?;
        }
        Ok(())
    }
}

impl std::error::Error for Unavailable {}

/// What became of one part of a push.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Fate {
    /// Applied; it stays applied.
    Applied {
        /// Rows changed, inserted or removed.
        rows: u32,
    },
    /// Refused; nothing of it was applied.
    Refused(Refusal),
    /// Never sent, or cancelled at the node before it arrived; nothing of it was applied.
    NotSent(NodeFault),
    /// Sent without an answer: it is applied once or not at all, and never after a later push of
    /// this client to one of its keys.
    InDoubt(NodeFault),
}

impl Fate {
    const fn is_not_applied(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::NotSent(_))
    }

    const fn is_in_doubt(&self) -> bool {
        matches!(self, Self::InDoubt(_))
    }

    /// The outcome's name in reports: `applied`, `refused`, `not sent` or `in doubt`.
    #[must_use]
    pub const fn word(&self) -> &'static str {
        match self {
            Self::Applied { .. } => "applied",
            Self::Refused(_) => "refused",
            Self::NotSent(_) => "not sent",
            Self::InDoubt(_) => "in doubt",
        }
    }

    /// Why the part was not applied or is in doubt; `None` if it was applied.
    #[must_use]
    pub fn why(&self) -> Option<String> {
        match self {
            Self::Applied { .. } => None,
            Self::Refused(why) => Some(why.to_string()),
            Self::NotSent(why) | Self::InDoubt(why) => Some(why.to_string()),
        }
    }
}

/// One part of a push: keys of one shard.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PartFate {
    /// The shard.
    pub shard: u32,
    /// Keys in the part.
    pub keys: u32,
    /// What became of it.
    pub fate: Fate,
}

/// A push that was not applied as a whole: what became of every part.
///
/// [`Table::resume`](crate::Table::resume) finishes the push. For that the failure and its clones
/// keep the push's keys and values in memory.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PushFailure {
    /// The table.
    pub table: String,
    /// The outcome of each part, ordered by shard.
    pub parts: Vec<PartFate>,
    source: RetainedPush,
}

/// The push behind a [`PushFailure`].
pub(crate) trait PushSource: Any + Send + Sync {
    /// The keys of the part with this index.
    fn keys(&self, part: usize) -> Vec<u64>;
    /// The string ids of the keys of the part with this index, if the table has string ids.
    fn ids(&self, part: usize) -> Vec<String>;
}

/// The failed push, kept for resuming it. Comparing and printing a failure ignore it.
#[derive(Clone)]
struct RetainedPush(Option<Arc<dyn PushSource>>);

impl PartialEq for RetainedPush {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for RetainedPush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

// The shared state is behind locks, so errors may cross `catch_unwind`.
impl UnwindSafe for RetainedPush {}
impl RefUnwindSafe for RetainedPush {}

impl PartFate {
    /// What became of `keys` keys of a shard.
    #[must_use]
    pub const fn new(shard: u32, keys: u32, fate: Fate) -> Self {
        Self { shard, keys, fate }
    }
}

impl PushFailure {
    /// Creates the failure of a push to `table` from its parts' outcomes, ordered by shard.
    #[must_use]
    pub const fn new(table: String, parts: Vec<PartFate>) -> Self {
        Self {
            table,
            parts,
            source: RetainedPush(None),
        }
    }

    pub(crate) fn with_source(mut self, source: Arc<dyn PushSource>) -> Self {
        self.source = RetainedPush(Some(source));
        self
    }

    pub(crate) const fn push_source(&self) -> Option<&Arc<dyn PushSource>> {
        self.source.0.as_ref()
    }

    /// The keys that are known not to be applied, each once, ordered by shard and key.
    #[must_use]
    pub fn keys_not_applied(&self) -> Vec<u64> {
        self.collect(Fate::is_not_applied, |push, part| push.keys(part))
    }

    /// The keys that may or may not be applied, each once, ordered by shard and key.
    #[must_use]
    pub fn keys_in_doubt(&self) -> Vec<u64> {
        self.collect(Fate::is_in_doubt, |push, part| push.keys(part))
    }

    /// The string ids of [`PushFailure::keys_not_applied`]; none if the table has integer keys.
    #[must_use]
    pub fn ids_not_applied(&self) -> Vec<String> {
        self.collect(Fate::is_not_applied, |push, part| push.ids(part))
    }

    /// The string ids of [`PushFailure::keys_in_doubt`]; none if the table has integer keys.
    #[must_use]
    pub fn ids_in_doubt(&self) -> Vec<String> {
        self.collect(Fate::is_in_doubt, |push, part| push.ids(part))
    }

    fn collect<T>(
        &self,
        wanted: fn(&Fate) -> bool,
        of: fn(&dyn PushSource, usize) -> Vec<T>,
    ) -> Vec<T> {
        let Some(push) = self.push_source() else {
            return Vec::new();
        };
        let parts = (0..self.parts.len()).filter(|&part| wanted(&self.parts[part].fate));
        parts.flat_map(|part| of(&**push, part)).collect()
    }

    /// Why shards refused their parts.
    pub fn refusals(&self) -> impl Iterator<Item = &Refusal> {
        self.parts.iter().filter_map(|part| match &part.fate {
            Fate::Refused(refusal) => Some(refusal),
            _ => None,
        })
    }
}

impl fmt::Display for PushFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |of: fn(&Fate) -> bool| self.parts.iter().filter(|p| of(&p.fate)).count();
        write!(
            f,
            "push to table '{}': {} parts applied, {} refused, {} not sent, {} in doubt",
            self.table,
            count(|fate| matches!(fate, Fate::Applied { .. })),
            count(|fate| matches!(fate, Fate::Refused(_))),
            count(|fate| matches!(fate, Fate::NotSent(_))),
            count(Fate::is_in_doubt),
        )?;
        // A node gives the same reason for all its shards, so print each reason once.
        let mut reasons: Vec<(String, Vec<u32>)> = Vec::new();
        for part in &self.parts {
            let Some(why) = part.fate.why() else {
                continue;
            };
            match reasons.iter_mut().find(|(known, _)| *known == why) {
                Some((_, shards)) => shards.push(part.shard),
                None => reasons.push((why, vec![part.shard])),
            }
        }
        for (why, mut shards) in reasons.into_iter().take(ERROR_KEYS_NAMED_MAX) {
            shards.dedup();
            match &shards[..] {
                [shard] => write!(f, "; shard {shard}: {why}")?,
                [first, .., last] => {
                    let count = shards.len();
                    write!(f, "; {count} shards from {first} to {last}: {why}")?;
                }
                [] => {}
            }
        }
        Ok(())
    }
}

impl std::error::Error for PushFailure {}

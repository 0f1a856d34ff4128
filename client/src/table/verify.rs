//! Compares the copies of a table's shards by their digests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;
use mneme_proto::map::TableMap;
use mneme_proto::recovery::{CopyDigest, LogPosition};

use super::Table;
use crate::error::ClientError;
use crate::limits::{VERIFY_PAUSE, VERIFY_ROUNDS_MAX};
use crate::maps::nodes::unexpected;
use crate::maps::patience::Patience;
use crate::router::{NodeRoute, Router};

/// The result of [`Table::verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// All shards, in order.
    pub shards: Vec<VerifiedShard>,
}

/// The copies of one shard, and whether they agree.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedShard {
    /// The shard.
    pub shard: ShardIndex,
    /// What the comparison found.
    pub verdict: Verdict,
    /// The live copies. Copies that are lost, not loaded or on dead nodes are not compared.
    pub copies: Vec<VerifiedCopy>,
}

/// One copy as its node described it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedCopy {
    /// The name of its node.
    pub node: String,
    /// The index of its last committed log entry; 0 for sealed rows.
    pub index: u64,
    /// The number of its rows.
    pub rows: u64,
    /// The digest of its keys, rows, optimizer state and string ids. `None` if the copy moved while
    /// it was read, or its node does not serve it.
    pub digest: Option<u64>,
}

/// What the comparison of a shard's copies found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// All live copies have the same contents.
    Equal,
    /// Copies at the same log position have different contents.
    Different,
    /// No copy is live, or the copies were never read at the same log position before the deadline.
    Undecided,
}

impl Verdict {
    /// The verdict's name in JSON and in printed tables.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Different => "different",
            Self::Undecided => "undecided",
        }
    }

    fn of(copies: &[VerifiedCopy]) -> Self {
        let read = || copies.iter().filter(|copy| copy.digest.is_some());
        let contents = |copy: &VerifiedCopy| (copy.rows, copy.digest);
        if read().any(|a| read().any(|b| a.index == b.index && contents(a) != contents(b))) {
            return Self::Different;
        }
        match copies.first() {
            Some(first) if read().filter(|c| c.index == first.index).count() == copies.len() => {
                Self::Equal
            }
            _ => Self::Undecided,
        }
    }
}

impl VerifyReport {
    /// Whether the live copies of every shard are equal.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.shards.iter().all(|s| s.verdict == Verdict::Equal)
    }
}

#[mneme_macros::blocking]
impl Table {
    /// Compares the live copies of each shard: keys, rows, optimizer state and string ids.
    ///
    /// Nodes read all their mutable rows for this. Copies can be compared only at the same log
    /// position, so the call repeats until that was so for each shard, or until `deadline`. Nodes
    /// keep their digests current for a while, so that works during pushes too. Without a deadline,
    /// the call waits while the nodes make progress. Sealed copies are compared by the digests that
    /// their nodes checked when they loaded them.
    ///
    /// # Errors
    /// [`Refusal::TableLost`](crate::Refusal::TableLost); [`ClientError::Unavailable`] if a node
    /// that is not dead does not answer; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn verify(&self, deadline: Option<Duration>) -> Result<VerifyReport, ClientError> {
        let cached = self.cached();
        let patience = &Patience::new(self.cluster(), deadline, Duration::ZERO);
        let fetch = || cached.fetch(patience.until().min(self.cluster().deadline(None)));
        let mut router = fetch().await?;
        let undecided = |shard| VerifiedShard {
            shard: ShardIndex(shard),
            verdict: Verdict::Undecided,
            copies: Vec::new(),
        };
        let mut shards: Vec<_> = (0..router.shards()).map(undecided).collect();
        let mut rounds = 0;
        loop {
            rounds += 1;
            router.check_served()?;
            let began = clock::now();
            let mut found = self.read_copies(&router, patience).await?;
            // Copies get the state of a new optimizer one by one and without a log entry, so some
            // may have been read before that, and others after it.
            let differs = |copies: &Vec<_>| Verdict::of(copies) == Verdict::Different;
            if found.values().any(differs)
                && fetch().await?.spec.state_bytes() != router.spec.state_bytes()
            {
                let copies = found.values_mut().flatten();
                copies.for_each(|copy| copy.digest = None);
            }
            let is_undecided = |shard: &VerifiedShard| shard.verdict == Verdict::Undecided;
            for shard in shards.iter_mut().filter(|shard| is_undecided(shard)) {
                shard.copies = found.remove(&shard.shard).unwrap_or_default();
                shard.verdict = Verdict::of(&shard.copies);
            }
            let is_open = |shard: &VerifiedShard| is_undecided(shard) && !shard.copies.is_empty();
            // Another round needs about as long as this one took.
            let is_late = clock::now() + VERIFY_PAUSE + 2 * clock::since(began) >= patience.until();
            let is_late = if patience.is_default {
                rounds == VERIFY_ROUNDS_MAX || is_late && rounds > 2
            } else {
                is_late
            };
            if is_late || !shards.iter().any(is_open) {
                return Ok(VerifyReport { shards });
            }
            tokio::time::sleep(VERIFY_PAUSE).await;
            router = cached.router();
        }
    }

    /// Asks all nodes at once for the digests of their live copies.
    async fn read_copies(
        &self,
        router: &Router,
        patience: &Patience<'_>,
    ) -> Result<BTreeMap<ShardIndex, Vec<VerifiedCopy>>, ClientError> {
        let is_sealed = router.generation.0 != 0;
        let mut nodes = router.copies_by_node(|node, copy| {
            !node.dead && !copy.lost && (!is_sealed || copy.region.is_some())
        });
        nodes.retain(|(route, _)| !route.dead);
        let sealed = is_sealed.then(|| router.map());
        let mut asking = Vec::new();
        for (route, _) in &nodes {
            let digests = self.digests(route, sealed.as_ref(), patience);
            asking.push(self.cached().while_alive(route, digests));
        }
        let mut copies = BTreeMap::<_, Vec<_>>::new();
        let answers = try_join_all(asking).await?;
        // A node may list several positions of a shard. Take the last of those that most copies
        // have.
        let mut counts = BTreeMap::<_, u32>::new();
        for copy in answers.iter().flatten().flatten() {
            *counts.entry((copy.shard, copy.position.index)).or_default() += 1;
        }
        for ((route, shards), digests) in nodes.iter().zip(answers) {
            let mut digests = digests.unwrap_or_default();
            digests.shared_sort_by_key(|copy| counts[&(copy.shard, copy.position.index)]);
            let digests: BTreeMap<_, _> =
                digests.into_iter().map(|copy| (copy.shard, copy)).collect();
            for shard in shards {
                let found = digests.get(shard);
                copies.entry(*shard).or_default().push(VerifiedCopy {
                    node: route.name.to_string(),
                    index: found.map_or(0, |copy| copy.position.index.0),
                    rows: found.map_or(0, |copy| copy.rows),
                    digest: found.and_then(|copy| copy.digest),
                });
            }
        }
        Ok(copies)
    }

    /// The digests of one node's copies. `sealed` is the table's map if the table is sealed.
    async fn digests(
        &self,
        route: &Arc<NodeRoute>,
        sealed: Option<&TableMap>,
        patience: &Patience<'_>,
    ) -> Result<Vec<CopyDigest>, ClientError> {
        if let Some(map) = sealed {
            let served = self.inspect(route, patience.until()).await?.served;
            // Around a publish or a rollback, a node may serve another version than the map's.
            let served = served.into_iter().filter(|(shard, region)| {
                let sets = map.shards.get(shard.0 as usize).into_iter();
                let copies = sets.flat_map(|set| &set.replicas);
                let mut listed = copies.flat_map(|copy| &copy.region);
                listed.any(|listed| listed.generation == region.generation)
            });
            return Ok(Vec::from_iter(served.map(|(shard, region)| CopyDigest {
                shard,
                position: LogPosition::default(),
                rows: region.rows,
                digest: Some(region.digest),
            })));
        }
        let request = NodeRequest::Digests { table: self.id() };
        let cached = self.cached();
        let answer = cached.ask_node_patiently(route, &request, false, patience);
        match answer.await? {
            NodeResponse::Digests(digests) => Ok(digests),
            other => Err(unexpected(route, &other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(copies: &[(u64, Option<u64>)]) -> Verdict {
        let copy = |&(index, digest): &(u64, Option<u64>)| VerifiedCopy {
            node: "n".into(),
            index,
            rows: 1,
            digest,
        };
        Verdict::of(&copies.iter().map(copy).collect::<Vec<_>>())
    }

    #[test]
    fn only_copies_at_one_position_are_compared() {
        assert_eq!(verdict(&[(7, Some(1)), (7, Some(1))]), Verdict::Equal);
        assert_eq!(verdict(&[(7, Some(1)), (7, Some(2))]), Verdict::Different);
        assert_eq!(verdict(&[(7, Some(1)), (8, Some(2))]), Verdict::Undecided);
        assert_eq!(verdict(&[(7, Some(1)), (7, None)]), Verdict::Undecided);
        assert_eq!(verdict(&[]), Verdict::Undecided);
        let one_lags = [(6, Some(3)), (7, Some(1)), (7, Some(2))];
        assert_eq!(verdict(&one_lags), Verdict::Different);
    }
}

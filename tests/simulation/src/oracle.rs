//! The invariants, checked against every answer that any actor receives.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_meta::state::State;
use mneme_proto::control::TableRef;
use mneme_proto::ids::{
    Epoch, Generation, Incarnation, RegionId, ShardId, TableGeneration, TableId,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::group::{Group, MEMBERS};
use crate::memory::Header;
use crate::node::Nodes;
use crate::pushes::Found;
use crate::regions::{MUTABLE, Rows};
use crate::world::{Dice, Host, World};

/// The state of a table according to the last answer that its client got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The table exists.
    There(TableId),
    /// The table was dropped.
    Gone,
    /// The request had no definite answer, so the table may or may not exist.
    Unknown,
}

/// The loads that were begun for a table.
#[derive(Debug, Default)]
struct Loads {
    given: BTreeSet<TableGeneration>,
    /// Requests without an answer: each may have allocated one.
    unknown: u64,
}

#[derive(Debug, Default)]
struct Known {
    generations: BTreeSet<Generation>,
    incarnations: BTreeSet<Incarnation>,
    /// The newest incarnation of each node that has served.
    serving: BTreeMap<String, Incarnation>,
    /// The newest region in which each mutable shard was served, and since when.
    owners: BTreeMap<ShardId, (RegionId, Instant)>,
    /// The epoch in which each region's rows began.
    began: BTreeMap<RegionId, Epoch>,
    tables: BTreeMap<String, Fate>,
    loads: BTreeMap<String, Loads>,
    /// A digest of all events so far, messages included.
    history: u64,
    /// What the run is waiting for, to be reported on a timeout.
    awaited: String,
}

/// Records what every actor was told, and checks the invariants.
pub struct Oracle {
    start: Instant,
    known: Mutex<Known>,
    rule: watch::Sender<Option<String>>,
    group: Mutex<Option<Group>>,
}

impl std::fmt::Debug for Oracle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Oracle({:?})", self.known)
    }
}

impl Known {
    /// A sort key for the regions of one shard, oldest first. Region ids alone are ordered only
    /// within one node.
    fn age(&self, region: RegionId) -> (Option<Epoch>, RegionId) {
        (self.began.get(&region).copied(), region)
    }
}

impl Oracle {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            known: Mutex::default(),
            rule: watch::Sender::new(None),
            group: Mutex::default(),
        }
    }

    /// Registers the catalogue group.
    pub(crate) fn know(&self, group: &Group) {
        *self.group.lock().unwrap_or_else(PoisonError::into_inner) = Some(group.clone());
    }

    /// The catalogue group.
    ///
    /// # Panics
    /// If none was founded.
    #[must_use]
    pub fn group(&self) -> Group {
        let group = self.group.lock().unwrap_or_else(PoisonError::into_inner);
        group.clone().expect("founded first")
    }

    /// Closes the group, which breaks the reference cycle between it and the world.
    pub(crate) fn forget_group(&self) {
        let group = self
            .group
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(group) = group {
            group.close();
        }
    }

    /// Notes an event, for the fingerprint of this history.
    fn note(&self, event: impl Hash) -> MutexGuard<'_, Known> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let mut hasher = DefaultHasher::new();
        (known.history, self.start.elapsed(), event).hash(&mut hasher);
        known.history = hasher.finish();
        known
    }

    /// Records a message's arrival time, even if the message was lost.
    pub fn message(&self, from: Host, to: Host, message: u64) {
        drop(self.note((from, to, message)));
    }

    /// Records what the run is waiting for, to be reported on a timeout.
    pub fn awaits(&self, what: impl Into<String>) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.awaited = what.into();
    }

    /// Fails the run because its time is up.
    pub fn gives_up(&self) {
        let awaited = self.note("end").awaited.clone();
        self.broken(&format!("it does not recover: it waits for {awaited}"));
    }

    /// Fails the run with the violated `rule`. Only the first violation is kept.
    pub fn broken(&self, rule: &str) {
        let after = self.start.elapsed();
        self.rule.send_if_modified(|first| {
            let new = first.is_none();
            first.get_or_insert_with(|| format!("after {after:?}: {rule}"));
            new
        });
    }

    /// Resolves with the first rule that does not hold.
    pub async fn rule_broken(&self) -> String {
        let mut rule = self.rule.subscribe();
        let broken = rule.wait_for(Option::is_some).await;
        match broken.map(|rule| rule.clone()) {
            Ok(Some(rule)) => rule,
            _ => std::future::pending().await,
        }
    }

    /// The fingerprint of a history in which every rule held.
    pub(crate) fn verdict(&self) -> Result<u64, String> {
        match self.rule.borrow().clone() {
            Some(rule) => Err(rule),
            None => Ok(self.note("end").history),
        }
    }

    /// I-6: checks that a region's generation has never been used before.
    pub fn generation(&self, generation: Generation) {
        if !self.note(generation.0).generations.insert(generation) {
            self.broken(&format!("I-6: generation {generation} is used twice"));
        }
    }

    /// I-6: checks that an incarnation has never been used before.
    pub fn incarnation(&self, incarnation: Incarnation) {
        if !self.note(incarnation.0).incarnations.insert(incarnation) {
            self.broken(&format!("I-6: incarnation {incarnation} is given twice"));
        }
    }

    /// I-3: checks that an incarnation does not serve mutable rows after a newer one of its node
    /// has.
    pub fn serves(&self, node: &str, incarnation: Incarnation) {
        let mut known = self.note((node, incarnation.0));
        let newest = known.serving.entry(node.into()).or_default();
        if *newest > incarnation {
            let rule = format!("I-3: {node} serves as {incarnation}, after {newest} did");
            drop(known);
            return self.broken(&rule);
        }
        *newest = incarnation;
    }

    /// Records that `region` holds rows that were created in epoch `began`.
    pub fn begins(&self, region: RegionId, began: Epoch) {
        self.note((region, began.0)).began.insert(region, began);
    }

    /// I-3: checks that a mutable shard is not served from `region` after a newer region has served
    /// it.
    pub fn owns(&self, shard: ShardId, region: RegionId) {
        let mut known = self.note((shard, region));
        let new = (region, Instant::now());
        let (newest, _) = *known.owners.entry(shard).or_insert(new);
        if known.age(newest) > known.age(region) {
            drop(known);
            let rule = format!("I-3: shard {shard} is served in {region}, after {newest} was");
            return self.broken(&rule);
        }
        if newest != region {
            known.owners.insert(shard, new);
        }
    }

    /// I-3: checks that a read which started at `begun` did not return mutable rows from a region
    /// that had already been superseded by then.
    pub fn returned(&self, rows: Rows, region: RegionId, begun: Instant) {
        let known = self.note((rows, region));
        let owner = known.owners.get(&rows.shard).copied();
        let newer = owner
            .filter(|(newest, since)| known.age(*newest) > known.age(region) && *since < begun);
        drop(known);
        if let Some((newest, since)) = newer.filter(|_| rows.generation == MUTABLE) {
            let ago = begun - since;
            let shard = rows.shard;
            self.broken(&format!(
                "I-3: a read of shard {shard} is answered from {region}, but {newest} was served \
                 {ago:?} before it began"
            ));
        }
    }

    /// I-6, I-7: checks that the memory from which a client returns a direct read still belongs to
    /// `region`. `now` is the memory's current header.
    pub fn returned_in_place(&self, region: RegionId, now: Option<Header>) {
        if now.is_none_or(|header| header.region != region) {
            let now = now.map(|header| header.region);
            self.broken(&format!(
                "I-6, I-7: a client returns what it read in place of {region}, whose memory was \
                 released and is {now:?}'s"
            ));
        }
    }

    /// I-9: fails the run because a pull waited although its node served the rows all along.
    pub fn waited(&self, rows: Rows, waited: Duration) {
        let shard = rows.shard;
        self.broken(&format!(
            "I-9: a pull of shard {shard} took {waited:?}, though its node served it all along"
        ));
    }

    /// I-2: checks the rows after a push was answered as applied. Each push adds 1 to its own key
    /// and 1 to a key that all pushes share.
    pub fn pushed(&self, shard: ShardId, key: u64, found: Found) {
        drop(self.note((shard, key)));
        if found.own != Some(1.0) || found.shared != Some(found.pushes as f32) {
            self.broken(&format!(
                "I-2: a push of 1 to key {key} of shard {shard} is answered as applied: {found:?}"
            ));
        }
    }

    /// Picks a random existing table.
    #[must_use]
    pub fn any_table(&self, dice: &Dice) -> Option<TableId> {
        let known = self.note("any table");
        let there = known.tables.values().filter_map(|fate| match fate {
            Fate::There(table) => Some(*table),
            _ => None,
        });
        let there: Vec<TableId> = there.collect();
        drop(known);
        let at = dice.below(there.len().max(1) as u64);
        there.get(at as usize).copied()
    }

    /// A client was told what became of a table.
    pub fn fate(&self, name: &str, fate: Fate) {
        self.note(name).tables.insert(name.into(), fate);
    }

    /// Records a load with its generation, or with `None` if the request got no answer.
    pub fn load(&self, name: &str, generation: Option<TableGeneration>) {
        let mut known = self.note(name);
        let loads = known.loads.entry(name.into()).or_default();
        let new = match generation {
            Some(generation) => loads.given.insert(generation),
            None => {
                loads.unknown += 1;
                true
            }
        };
        drop(known);
        if !new {
            self.broken(&format!("{name}: {generation:?} is given to two loads"));
        }
    }

    /// Checks the catalogue's state against what was acknowledged.
    fn check(&self, state: &State) {
        let known = self.note(state.revision().0);
        let mut wrong = Vec::new();
        for (name, fate) in &known.tables {
            let named = TableRef::Name {
                tenant: "default".into(),
                name: name.clone(),
            };
            let table = state.table(&named).ok();
            let holds = match fate {
                Fate::There(id) => table.is_some_and(|table| table.id == *id),
                Fate::Gone => table.is_none(),
                Fate::Unknown => true,
            };
            if !holds {
                wrong.push(format!(
                    "{name} was {fate:?}, found is {:?}",
                    table.map(|t| t.id)
                ));
            }
            if let (Some(table), Some(loads)) = (table, known.loads.get(name)) {
                let given = loads.given.len() as u64;
                let allocated = table.allocated.0;
                if !(given..=given + loads.unknown).contains(&allocated) {
                    let asked = loads.unknown;
                    wrong.push(format!(
                        "{name}: {allocated} loads took effect, {given} were acknowledged, of \
                         {asked} nothing is known"
                    ));
                }
            }
        }
        drop(known);
        if let Some(wrong) = wrong.first() {
            self.broken(wrong);
        }
    }
}

/// Waits until all members hold the same state and all nodes follow it, then checks what is in it.
pub async fn check_convergence(world: &Arc<World>, group: &Group, nodes: &Nodes) {
    loop {
        sleep(Duration::from_secs(1)).await;
        let states: Vec<State> = MEMBERS
            .iter()
            .filter_map(|id| Some(group.running(*id)?.view().read(State::clone)))
            .collect();
        if states.len() < MEMBERS.len() || states.windows(2).any(|s| s[0] != s[1]) {
            let revisions: Vec<_> = states.iter().map(|state| state.revision().0).collect();
            world
                .oracle
                .awaits(format!("members at revisions {revisions:?}"));
            continue;
        }
        let followed = nodes.followed();
        let Some((node, _)) = followed.iter().find(|node| !follows(&states[0], node)) else {
            return world.oracle.check(&states[0]);
        };
        world.oracle.awaits(format!("{node} to follow its tables"));
    }
}

/// Whether a node follows the tables that are on it, and no others.
fn follows(state: &State, (name, followed): &(String, BTreeSet<TableId>)) -> bool {
    let node = state.nodes().find(|node| node.entry.name == *name);
    node.is_some_and(|node| {
        let on_node = state.tables().filter(|t| t.is_on(node.entry.node));
        on_node.map(|table| table.id).collect::<BTreeSet<_>>() == *followed
    })
}

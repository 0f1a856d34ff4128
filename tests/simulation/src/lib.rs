//! A deterministic simulation of a catalogue, its nodes and its clients, with a virtual clock, a
//! lossy network and disks that lose power. A seed determines the faults and their times, the fate
//! of each message, and the order in which tokio wakes tasks, so it gives the same history in every
//! run.
//!
//! * [`world`]: hosts, clocks and what the network does to messages.
//! * [`disk`]: storage that forgets what was not synced when its host dies.
//! * [`group`]: catalogue members, which run the production code from requests down to the log
//!   store.
//! * [`caller`], [`node`], [`client`]: the actors that send requests to the catalogue.
//! * [`memory`], [`regions`]: what nodes hold, and who may read it in place.
//! * [`links`], [`reader`]: clients that read rows, in place and by asking nodes.
//! * [`pushes`], [`pusher`]: logs of mutable shards, and clients that push to them.
//! * [`chaos`]: fault injection.
//! * [`oracle`]: the invariants that must hold under all faults.
//!
//! Its tables have one copy. [`sets`] is a second simulation, of a shard with several.
//!
//! The oracle sees every answer and checks that acknowledged changes, including pushes, persist and
//! take effect once (I-2), revisions never decrease, no generation or incarnation is reused (I-6),
//! only a node's newest incarnation serves (I-3), and watchers miss no change. It also tracks the
//! owner of each piece of memory and checks that no reader returns data from a released region
//! (I-6, I-7), and that no reader waits for the catalogue while its node serves the rows (I-9).

#![forbid(unsafe_code)]

#[cfg(not(tokio_unstable))]
compile_error!("run cargo in tests/simulation, or `make sim`: its configuration seeds tokio");

pub mod caller;
pub mod chaos;
pub mod client;
pub mod disk;
pub mod group;
pub mod links;
pub mod memory;
pub mod node;
pub mod oracle;
pub mod pusher;
pub mod pushes;
pub mod reader;
pub mod regions;
pub mod sets;
pub mod world;

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::RngSeed;
use tokio::time::timeout;

use crate::world::World;

/// A deliberately planted bug, used to show that the simulation detects bugs of its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A node checks its lease, is paused, and then serves without checking again.
    LeaseNotChecked,
    /// A node reuses the generations of its previous incarnation.
    GenerationReused,
    /// A node's watch drops a change now and then.
    ChangeDropped,
    /// A client does not check its lease after reading a region directly.
    ReadersLeaseIgnored,
    /// A client whose lease is renewed during a read applies the new lease to regions that the node
    /// has recalled.
    NewLeaseForOldRegions,
    /// A node releases a region's memory without waiting for its readers.
    ReadersNotAwaited,
    /// A pull asks the catalogue whether its map still holds.
    MapAskedFirst,
    /// A push session is named by the index of the entry that opens it.
    SessionsCounted,
    /// A push that is repeated while its entry waits for its commit is ordered again.
    RepeatOrdered,
    /// Each uncommitted push is computed from the committed rows, ignoring the other uncommitted
    /// pushes.
    GroupUnseen,
    /// A client whose session has expired resends a push that may already have taken effect.
    DoubtForgotten,
}

/// How long faults are injected, in virtual time.
const STORM: Duration = Duration::from_secs(12);

/// The virtual time within which the run must finish and the cluster must recover.
const RECOVERY: Duration = Duration::from_secs(120);

/// Runs the history of `seed`, with `fault` planted if given, and returns its fingerprint.
///
/// # Errors
/// The broken rule, with the virtual time.
///
/// # Panics
/// If the runtime cannot be made.
pub fn run(seed: u64, fault: Option<Fault>) -> Result<u64, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime without I/O");
    let world = runtime.block_on(async { Arc::new(World::new(seed, fault)) });
    let ended = runtime.block_on(async {
        let history = async {
            world.oracle.awaits("three members");
            let group = group::Group::found(&world).await;
            let nodes = node::Nodes::start(&world);
            let clients = client::Clients::start(&world, nodes.links());
            let readers = reader::Readers::start(&world, nodes.links());
            let pushers = pusher::Pushers::start(&world, nodes.links());
            world.oracle.awaits("the last fault to be over");
            chaos::storm(&world, &group, &nodes, STORM).await;
            group.heal().await;
            nodes.end_replaced();
            world.oracle.awaits("the last answers to clients");
            clients.finish().await;
            readers.finish().await;
            pushers.finish().await;
            oracle::check_convergence(&world, &group, &nodes).await;
        };
        let history = async {
            if timeout(RECOVERY, history).await.is_err() {
                world.oracle.gives_up();
            }
        };
        tokio::select! {
            biased;
            rule = world.oracle.rule_broken() => Err(rule),
            () = history => world.oracle.verdict(),
        }
    });
    drop(runtime);
    world.oracle.forget_group();
    ended
}

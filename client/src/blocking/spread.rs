//! A large pull over the network, on several threads. Each plans, receives and decrypts its own
//! tables, or its own range of the keys of one.

use std::pin::pin;
use std::sync::Mutex;

use futures::FutureExt;
use futures::future::select;
use mneme_host::clock;
use mneme_host::pieces::Helpers;
use mneme_host::sync::lock;
use tokio::sync::{RwLock, oneshot};

use super::driver::Driver;
use crate::limits::NETWORK_THREADS_MAX;
use crate::pull::call::{self, Slot};

impl Driver {
    /// Pulls tables that have so many `bytes` of rows. Returns false if nothing was pulled, or if
    /// the pull must be repeated.
    #[cold]
    pub(super) fn spread(&self, tables: &mut [Slot<'_>], bytes: usize) -> bool {
        if !tables.iter().all(|own| own.args.may_spread()) {
            return false;
        }
        let helpers = Helpers::take(bytes, NETWORK_THREADS_MAX);
        let threads = helpers.count() + 1;
        match tables {
            _ if threads == 1 => false,
            [table] => self.spread_keys(table, helpers),
            _ => {
                let (mut before, mut group) = (0, 0);
                let groups = tables.chunk_by_mut(|last, _| {
                    before += last.args.out.rows.len();
                    let own = before * threads / bytes;
                    std::mem::replace(&mut group, own) == own
                });
                self.run_side_by_side(groups.collect(), helpers);
                true
            }
        }
    }

    fn spread_keys(&self, table: &mut Slot<'_>, helpers: Helpers) -> bool {
        let (map, begun) = (&table.args.puller.map, clock::now());
        let switches = map.switches();
        let Some(pieces) = table.args.split(helpers.count() + 1) else {
            return false;
        };
        let mut pieces = Vec::from_iter(pieces.map(|(first, args)| Slot::new(args, first)));
        self.run_side_by_side(pieces.chunks_mut(1).collect(), helpers);
        let outcomes = Vec::from_iter(pieces.into_iter().map(|mut own| (own.index, own.outcome())));
        let (outcome, took) = (table.args.join(outcomes), clock::since(begun));
        // I-8: each piece has taken its own map.
        let is_final =
            map.switches() == switches || outcome.as_ref().is_err_and(|own| own.is_interrupt());
        if is_final {
            table.args.count_joined(took, outcome.is_err());
            table.end(outcome);
        } else {
            table.args.within = table.args.within.saturating_sub(took);
        }
        is_final
    }

    /// Makes a call of each group. An interrupt of this thread ends them all.
    fn run_side_by_side(&self, groups: Vec<&mut [Slot<'_>]>, helpers: Helpers) {
        // Each thread holds `working` for reading while it may have a group.
        let (groups, working) = (Mutex::new(groups), RwLock::new(()));
        let begun = clock::now();
        let next = || lock(&groups).pop();
        let work_off = async || {
            let _working = working.read().await;
            while let Some(group) = next() {
                // A helper may begin late, or never.
                let waited = clock::since(begun);
                for own in &mut *group {
                    own.args.within = own.args.within.saturating_sub(waited);
                }
                call::run(group).await;
            }
        };
        let (goes_on, ended) = oneshot::channel::<()>();
        let (mut goes_on, ended) = (Some(goes_on), ended.shared());
        let help = || self.uninterrupted(select(pin!(work_off()), ended.clone()).map(drop));
        helpers.run(&help, &mut || {
            let _goes_on = goes_on.take();
            // After an interrupt, the outcomes say so.
            let _ = self.call(async {
                work_off().await;
                drop(working.write().await);
                Ok(())
            });
        });
    }
}

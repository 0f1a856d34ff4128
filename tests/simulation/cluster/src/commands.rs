//! An operator who gives random commands on a sealed table, between faults that it causes itself.
//! It thus knows whether a command or a fault has taken rows away. Two rules must hold:
//!
//! * A command that succeeds leaves every row served that was served before, unless its purpose is
//!   to remove it.
//! * Every row that a client gets is of the table that it opened.

use std::collections::BTreeSet;
use std::time::Duration;

use mneme_client::{
    Client, ClientError, CreateOptions, LoadAt, LoadRows, Loader, Refusal, Table, TierChoice,
};
use tokio::time::sleep;

use crate::ledger::{below, pause};
use crate::plan::Fault;
use crate::scenario::Scene;
use crate::work::{KEYS, numbers, row, spec, until_alive};

const NAME: &str = "managed";
const STEPS: u32 = 24;

/// The time within which the catalogue has heard of a sick disk.
const NOTICED: Duration = Duration::from_secs(8);

/// The time within which the nodes have acted on a command, and surplus copies are gone.
const ACTED: Duration = Duration::from_secs(3);

const DISK_FAULTS: [Fault; 3] = [Fault::HungDisk, Fault::FailedDisk, Fault::BadBlock];
const FAULTS: [Fault; 8] = {
    use Fault::*;
    [
        Kill, Kill, Kill, Pause, HungDisk, FullDisk, FailedDisk, BadBlock,
    ]
};

#[derive(Debug, Clone, Copy)]
enum Command {
    Import,
    Stage,
    Publish,
    Rollback,
    ReleasePrevious,
    ReleaseStaged,
    SetReplicas,
    SetTier,
    StopNode,
}

struct Operator<'a> {
    scene: &'a Scene,
    client: Client,
    /// Every table that has had the name. The rows of each hold its position, counted from 1.
    tables: Vec<Table>,
    /// The machines that have a fault, the earliest first.
    struck: Vec<String>,
}

pub async fn run(scene: &Scene) {
    use Command::*;
    let mut operator = Operator {
        scene,
        client: scene.client.clone(),
        tables: Vec::new(),
        struck: Vec::new(),
    };
    operator.create().await;
    for _ in 0..STEPS {
        match below(24) {
            0 => operator.replace_table().await,
            1..=2 => operator.strike(&FAULTS).await,
            3..=4 => {
                operator.strike(&DISK_FAULTS).await;
                operator.check(StopNode).await;
                operator.check(StopNode).await;
            }
            5 => operator.mend().await,
            // The copies differ after this, and the next fault may take the better one.
            6..=8 => {
                operator.strike(&FAULTS).await;
                let [load, switch] =
                    [[Stage, Publish], [Stage, Publish], [Import, Rollback]][below(3) as usize];
                operator.check(load).await;
                operator.strike(&FAULTS).await;
                operator.mend().await;
                operator.check(switch).await;
            }
            _ => {
                let commands = [
                    Import,
                    Stage,
                    Publish,
                    Publish,
                    Rollback,
                    Rollback,
                    ReleasePrevious,
                    ReleaseStaged,
                    SetReplicas,
                    SetReplicas,
                    SetTier,
                    StopNode,
                    StopNode,
                ];
                operator
                    .check(commands[below(commands.len() as u64) as usize])
                    .await;
            }
        }
    }
}

fn some_tier() -> TierChoice {
    [TierChoice::Disk, TierChoice::Disk, TierChoice::Auto][below(3) as usize]
}

fn some_node() -> String {
    format!("node{}", 1 + below(3))
}

impl Operator<'_> {
    fn table(&self) -> &Table {
        self.tables.last().expect("one is created first")
    }

    async fn create(&mut self) {
        let mut spec = spec(NAME, false, 2);
        spec.tier = some_tier();
        let options = CreateOptions::default()
            .to_load(true)
            .exist_ok(true)
            .replicas(2);
        self.scene
            .within(120, "a new table", async || {
                self.client
                    .create_table_with(spec.clone(), options)
                    .await
                    .is_ok()
            })
            .await;
        self.tables
            .push(self.client.table(NAME).await.expect("it was created"));
        self.check(Command::Import).await;
    }

    /// Drops the table, or loses the whole cluster, and creates it again. Then uses the old
    /// handles.
    async fn replace_table(&mut self) {
        while !self.struck.is_empty() {
            self.mend().await;
        }
        until_alive(&self.client, &self.scene.ledger).await;
        if below(2) == 0 {
            self.client
                .drop_table(NAME)
                .await
                .expect("there is no fault");
        } else {
            self.scene.strike("member1", Fault::LostCluster).await;
            sleep(NOTICED).await;
            self.client = Client::connect(self.client.config().clone())
                .await
                .expect("the cluster is founded");
            until_alive(&self.client, &self.scene.ledger).await;
        }
        self.create().await;
        for (table, number) in self.tables.iter().zip(1..) {
            self.served(table, number).await;
        }
    }

    async fn strike(&mut self, faults: &[Fault]) {
        use Fault::*;
        while self.struck.len() >= 2 {
            self.mend().await;
        }
        if below(8) == 0 {
            let member = format!("member{}", 1 + below(self.scene.ledger.plan.members.into()));
            return self.scene.strike(&member, Restart).await;
        }
        let node = some_node();
        if self.struck.contains(&node) {
            return;
        }
        let fault = faults[below(faults.len() as u64) as usize];
        self.scene.strike(&node, fault).await;
        self.struck.push(node);
        match fault {
            Kill | Pause => pause(4000).await,
            // Commands can only heed damage that is known.
            BadBlock => {
                let _ = self.table().scrub(None).await;
                sleep(ACTED).await;
            }
            _ => sleep(NOTICED).await,
        }
    }

    async fn mend(&mut self) {
        if !self.struck.is_empty() {
            self.scene.mend(&self.struck.remove(0)).await;
            pause(4000).await;
        }
    }

    /// The shards that serve their rows, which must hold `number`.
    async fn served(&self, table: &Table, number: u32) -> BTreeSet<usize> {
        let ledger = &self.scene.ledger;
        let mut served = BTreeSet::new();
        for shard in 0..2 {
            let keys = Vec::from_iter((0..KEYS).filter(|key| {
                table
                    .rows_per_shard([key])
                    .is_ok_and(|rows| rows[shard] > 0)
            }));
            if let Some(found) = ledger.called("sealed pull", numbers(table, &keys, ledger).await) {
                let rule = || format!("wrong row: a handle of table {number} has read {found:?}");
                ledger.require(found.iter().all(|found| *found == number), rule);
                served.insert(shard);
            }
        }
        served
    }

    async fn check(&mut self, command: Command) {
        let ledger = &self.scene.ledger;
        let number = self.tables.len() as u32;
        let before = self.served(self.table(), number).await;
        tracing::warn!("{command:?} while the shards {before:?} are served");
        if ledger
            .called(&format!("{command:?}"), self.give(command).await)
            .is_some()
        {
            sleep(ACTED).await;
            let after = self.served(self.table(), number).await;
            let rule = || format!("{command:?} has left {after:?} of the shards {before:?} served");
            ledger.require(after.is_superset(&before), rule);
        }
    }

    async fn give(&mut self, command: Command) -> Result<(), ClientError> {
        let table = self.table();
        let set = async |option: &str, value| {
            self.client.set_table(NAME, &[(option.into(), value)]).await
        };
        match command {
            Command::Import => self.load().await?.publish().await.map(drop),
            Command::Stage => self.load().await?.stage().await.map(drop),
            Command::Publish => table.publish(None).await.map(drop),
            Command::Rollback => table.rollback(None).await.map(drop),
            Command::ReleasePrevious => table.release_previous().await,
            Command::ReleaseStaged => table.release_staged().await,
            Command::SetReplicas => set("replicas", (1 + below(3)).to_string()).await,
            Command::SetTier => set("tier", some_tier().to_string()).await,
            Command::StopNode => {
                let well = (0..8)
                    .map(|_| some_node())
                    .find(|node| !self.struck.contains(node));
                let node = well.unwrap_or_else(some_node);
                if !self.client.stop_obstacles(&node).await?.is_empty() {
                    return Err(Refusal::unavailable(format!("{node} is needed")).into());
                }
                self.scene.strike(&node, Fault::Kill).await;
                self.struck.retain(|other| *other != node);
                self.struck.push(node);
                Ok(())
            }
        }
    }

    async fn load(&self) -> Result<Loader, ClientError> {
        let keys = Vec::from_iter(0..KEYS);
        let values = keys
            .iter()
            .flat_map(|key| row(self.tables.len() as u32, *key));
        let rows = Vec::from_iter(values.flat_map(f32::to_le_bytes));
        let mut loader = self.table().load(LoadRows::Keys(&keys), None).await?;
        loader.put(LoadAt::Keys(&keys), &rows).await?;
        Ok(loader)
    }
}

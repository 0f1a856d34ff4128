//! mneme as a user runs it: `mneme dev` as a process of its own, one blocking client here.

use anyhow::{Context, Result};
use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientSettings, LoadAt, LoadRows, PathChoice, PullOptions, PushOptions, TcpMode,
};
use mneme_proto::frame::{PushMode, Status};
use mneme_proto::schema::{Dtype, Durability, Optimizer, RowSchema, TableKind, TableSpec};
use mneme_tests::{Dev, Fleet};

use super::{Peer, Reader};
use crate::cores::start_server;
use crate::report::{Figure, measure_at};
use crate::workload::{Keys, fill_row};

/// Rows in one `put` while a table is loaded.
const LOAD_ROWS: u64 = 8192;

/// The number of distinct keys in the tables that are pushed to.
pub const PUSH_ROWS: u64 = 262_144;

/// The table that is read.
const TABLE: &str = "sealed";

/// A cluster of one node, on the servers' cores.
#[must_use]
pub fn start(pool: &str) -> Fleet {
    start_with(pool, &[])
}

/// Like [`start`], with further options of `mneme dev`.
#[must_use]
pub fn start_with(pool: &str, options: &[&str]) -> Fleet {
    let own = ["--nodes", "1", "--memory", pool, "--tcp", "clear"];
    start_server(|| Dev::start_with(&[&own, options].concat()))
}

/// A table of the default tenant, with durability `memory` to match the peers.
#[must_use]
pub fn spec(name: &str, kind: TableKind, schema: RowSchema, optimizer: Optimizer) -> TableSpec {
    TableSpec {
        optimizer,
        tenant: "default".into(),
        durability: Durability::Memory,
        ..TableSpec::new(name, kind, schema)
    }
}

/// Makes a dense table of bytes, loads it as one sealed generation and publishes it.
///
/// # Errors
/// If the cluster refuses to create, load or publish the table.
pub fn sealed_table(client: &Client, rows: u64, row_bytes: usize) -> Result<()> {
    let schema = RowSchema::single(Dtype::U8, row_bytes as u32);
    let kind = TableKind::Dense { rows };
    let table = client.create_table_to_load(spec(TABLE, kind, schema, Optimizer::None))?;
    let mut loader = table.load(LoadRows::Dense, None)?;
    let mut portion = Vec::new();
    for first in (0..rows).step_by(LOAD_ROWS as usize) {
        let count = LOAD_ROWS.min(rows - first);
        portion.resize(count as usize * row_bytes, 0);
        for (key, row) in (first..).zip(portion.chunks_exact_mut(row_bytes)) {
            fill_row(key, row);
        }
        loader.put(LoadAt::Row(first), &portion)?;
    }
    loader.finish()?;
    loader.publish()?;
    Ok(())
}

/// A running `mneme dev` with one sealed table of all rows, read by one path.
pub struct Mneme<'a> {
    dev: &'a Fleet,
    name: &'static str,
    path: PathChoice,
    tcp: TcpMode,
    cache_bytes: u64,
    polls: bool,
}

impl<'a> Mneme<'a> {
    /// One peer for each path of the client. All read the table that [`sealed_table`] creates.
    #[must_use]
    pub fn paths(dev: &'a Fleet) -> Vec<Self> {
        vec![
            Self::by(dev, "mneme quic", PathChoice::Quic),
            Self::by(dev, "mneme tcp", PathChoice::Tcp),
            Self::by(dev, "mneme local", PathChoice::Local),
        ]
    }

    /// The peer whose clients take `path`, with default settings otherwise.
    #[must_use]
    pub const fn by(dev: &'a Fleet, name: &'static str, path: PathChoice) -> Self {
        Self {
            dev,
            name,
            path,
            tcp: TcpMode::Tls,
            cache_bytes: 0,
            polls: true,
        }
    }

    /// Sets what the clients allow over TCP.
    #[must_use]
    pub const fn allowing(self, tcp: TcpMode) -> Self {
        Self { tcp, ..self }
    }

    /// Gives each client a cache of hot rows.
    #[must_use]
    pub const fn caching(self, cache_bytes: u64) -> Self {
        Self {
            cache_bytes,
            ..self
        }
    }

    /// Whether a client polls for its answers.
    #[must_use]
    pub const fn polling(self, polls: bool) -> Self {
        Self { polls, ..self }
    }

    /// Makes a hashed f32 table with adagrad and times gradient pushes of `batch` random keys.
    ///
    /// # Errors
    /// A failed push.
    pub fn run_push(&self, dim: u32, batch: usize, seconds: f64) -> Result<Figure> {
        let (client, name) = (self.client()?, format!("push-{batch}"));
        let schema = RowSchema::single(Dtype::F32, dim);
        let optimizer = Optimizer::from_options("adagrad", &[])?;
        let table = client.create_table(spec(&name, TableKind::Hashed, schema, optimizer))?;
        let (mut keys, mut batch_keys) = (Keys::new(PUSH_ROWS, 7), vec![0; batch]);
        let (gradients, options) = (vec![0.01f32; batch * dim as usize], PushOptions::default());
        let figure = measure_at(self.server(), batch, seconds, || {
            keys.fill(&mut batch_keys);
            let pushed = table.push(PushMode::Gradient, &batch_keys, &gradients, &options);
            pushed.map(drop)
        });
        client.drop_table(&name)?;
        figure.context("a push failed")
    }

    fn client(&self) -> Result<Client> {
        let mut settings = ClientSettings::load(self.dev.config())?;
        settings.config.path = self.path;
        settings.config.busy_poll_us *= u64::from(self.polls);
        (settings.tcp, settings.cache_bytes) = (self.tcp, self.cache_bytes);
        Ok(Client::connect_with_settings(settings)?)
    }
}

impl Peer for Mneme<'_> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn server(&self) -> Option<u32> {
        Some(self.dev.meta.pid())
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        let client = self.client()?;
        Ok(Box::new(Pulls {
            table: client.table(TABLE)?,
            _client: client,
            statuses: Vec::new(),
        }))
    }
}

struct Pulls {
    table: Table,
    _client: Client,
    statuses: Vec<Status>,
}

impl Reader for Pulls {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        self.statuses.resize(keys.len(), Status::Missing);
        let statuses = &mut self.statuses;
        Ok(self
            .table
            .pull_into(keys, out, statuses, &PullOptions::default())?)
    }
}

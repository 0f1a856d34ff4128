//! `mneme doctor --gpu-test`: tries and times each way of a lookup on each GPU of this host, with a
//! cluster of its own.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use mneme_client::blocking::Client;
use mneme_client::{
    ClientConfig, Dtype, LoadAt, LoadRows, PathChoice, PullOptions, Rdma, RowSchema, TableKind,
    TableSpec,
};
use mneme_gpu::{DeviceReport, Lookup, LookupOptions, Source, Way, time_replays};
use mneme_proto::mix64::mix64;
use mneme_server::limits::BUSY_POLL_US_DEFAULT;

use super::finding::Finding;
use super::host::Host;
use crate::commands::temporary::with_cluster;
use crate::output::{bytes, of};
use crate::serving::ServingArgs;

const CHECK: &str = "gpu-test";
const TABLE: &str = "gpu-test";

/// The table has the rows of an Engram model, but few of them.
const ROWS: u64 = 1 << 17;
const ROW_BYTES: u32 = 264;
const ROWS_PER_TOKEN: usize = 48;

/// The tokens of a lookup, and how many such lookups with other rows are timed together.
const SIZES: [(usize, usize); 2] = [(1, 100), (256, 2)];
const REPLAYS: usize = 2;

/// Each way, with the path of its pulls.
const CASES: [(Way, PathChoice); 4] = [
    (Way::Direct, PathChoice::Auto),
    (Way::Ordered, PathChoice::Local),
    (Way::Ordered, PathChoice::Tcp),
    (Way::Host, PathChoice::Local),
];

pub(super) fn check() -> anyhow::Result<Vec<Finding>> {
    let devices = mneme_gpu::devices()?;
    let mut serving = ServingArgs {
        busy_poll_us: BUSY_POLL_US_DEFAULT,
        ..ServingArgs::default()
    };
    serving.rdma.rdma = Rdma::Off;
    with_cluster(CHECK, 1, serving, |_, config| {
        let client = Client::connect(config.clone())?;
        let schema = RowSchema::single(Dtype::U8, ROW_BYTES);
        let table = client.create_table_to_load(TableSpec::new(
            TABLE,
            TableKind::Dense { rows: ROWS },
            schema,
        ))?;
        let mut loader = table.load(LoadRows::Dense, None)?;
        let words = 0..ROWS * u64::from(ROW_BYTES) / 8;
        loader.put(
            LoadAt::Row(0),
            &Vec::from_iter(words.flat_map(|at| mix64(at).to_le_bytes())),
        )?;
        loader.publish()?;
        client.close();
        let mut findings = Vec::new();
        let mut works = false;
        for (ordinal, device) in (0..).zip(&devices) {
            findings.push(identify(ordinal, device));
            for (way, path) in CASES {
                let config = ClientConfig {
                    path,
                    ..config.clone()
                };
                works |= findings
                    .push_mut(test(ordinal, way, config))
                    .remedy
                    .is_none();
            }
        }
        if !works {
            let lines = findings
                .iter()
                .flat_map(Finding::lines)
                .map(|(_, line)| line);
            bail!(
                "no GPU of this host can look rows up: pull them on the host instead, and attach \
                 this report to a bug\n{}",
                Vec::from_iter(lines).join("\n")
            );
        }
        Ok(findings)
    })
}

/// Describes a GPU, its driver and its host, for bug reports.
fn identify(ordinal: u32, device: &DeviceReport) -> Finding {
    let yes = |is: bool| if is { "yes" } else { "no" };
    let ([major, minor], [cuda, cuda_minor]) = (device.capability, device.driver);
    let linux = Host::at("/")
        .text("/proc/sys/kernel/osrelease")
        .unwrap_or_default();
    Finding::ok(CHECK, format!("GPU {ordinal} is {}", device.name))
        .detail(format!(
            "compute capability {major}.{minor}, {} multiprocessors, driver for CUDA \
             {cuda}.{cuda_minor}, Linux {linux}, mneme {}",
            device.multiprocessors,
            env!("CARGO_PKG_VERSION")
        ))
        .detail(format!(
            "registers read-only memory: {}; uses the host's page tables: {}",
            yes(device.registers_read_only),
            yes(device.uses_host_page_tables)
        ))
        .detail(format!(
            "a token has {ROWS_PER_TOKEN} rows of {ROW_BYTES} B, from a table of {}",
            bytes(ROWS * u64::from(ROW_BYTES))
        ))
}

fn test(ordinal: u32, way: Way, config: ClientConfig) -> Finding {
    let pulls = match config.path {
        PathChoice::Auto => "",
        PathChoice::Tcp => ", pulls over TCP",
        _ => ", pulls in place",
    };
    let found = Finding::ok(CHECK, format!("GPU {ordinal}, {}{pulls}", way.word()));
    match measure(ordinal, way, config) {
        Ok(lines) => lines.into_iter().fold(found, Finding::detail),
        Err(why) => found.warn(
            format!("this way does not work: {why}"),
            "lookups take the next way that does; attach this report to a bug",
        ),
    }
}

/// A line with the times of each size.
fn measure(ordinal: u32, way: Way, config: ClientConfig) -> anyhow::Result<Vec<String>> {
    let client = Client::connect(config)?;
    let table = client.table(TABLE)?;
    let options = LookupOptions::default()
        .device(ordinal)
        .way(way)
        .checked(true);
    let most = SIZES[SIZES.len() - 1].0 * ROWS_PER_TOKEN;
    let lookup = Lookup::new(&client, vec![Source::new(&table, most)], &options)?;
    ensure!(
        lookup.ways()? == [way],
        lookup.fallback_reason().unwrap_or_default()
    );
    let mut lines = Vec::new();
    for (tokens, lookups) in SIZES {
        let batch = tokens * ROWS_PER_TOKEN;
        let keys = Vec::from_iter((0..(batch * lookups) as u64).map(|at| mix64(at) % ROWS));
        let (lookup_time, rows) = time_replays(&lookup, &keys, batch, REPLAYS)?;
        let mut pulled = vec![1; rows.len()];
        let begun = Instant::now();
        for (keys, rows) in keys
            .chunks(batch)
            .zip(pulled.chunks_mut(batch * ROW_BYTES as usize))
        {
            table.pull(keys, rows, &PullOptions::default())?;
        }
        let pull_time = begun.elapsed() / lookups as u32;
        ensure!(rows == pulled, "the GPU has got other rows than a pull");
        let [lookup_us, pull_us] =
            [lookup_time, pull_time].map(|time: Duration| time.as_secs_f64() * 1e6);
        let size = of(tokens as u64, "token");
        lines.push(format!(
            "{size}: {lookup_us:.1} us; a pull to the host takes {pull_us:.1} us"
        ));
    }
    Ok(lines)
}

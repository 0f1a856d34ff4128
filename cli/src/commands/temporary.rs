//! A cluster that lasts for one command, in a temporary directory.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context;
use mneme_client::ClientConfig;
use mneme_memory::PoolSpec;

use super::runtime;
use crate::cluster::{Cluster, ClusterOptions};
use crate::serving::ServingArgs;
use crate::settings::ConfigFile;

/// Memory of each node: the tables of these commands take about 100 MiB.
const NODE_BYTES: u64 = 1 << 30;

/// A temporary directory that is removed on drop.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // What cannot be removed is left to the system's cleaning of its temporary directory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs `work` with the directory of a new cluster, and the configuration of its client.
pub(super) fn with_cluster<T>(
    command: &str,
    nodes: u32,
    serving: ServingArgs,
    work: impl FnOnce(&Path, ClientConfig) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let dir = std::env::temp_dir().join(format!("mneme-{command}-{}", std::process::id()));
    mneme_net::private::directory(&dir, |_| true).with_context(|| dir.display().to_string())?;
    let dir = Temporary(dir);
    let runtime = runtime()?;
    let options = ClusterOptions {
        dir: dir.0.clone(),
        nodes: Some(nodes),
        members: None,
        listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        memory: vec![PoolSpec::dram(NODE_BYTES)],
        http: None,
        serving,
    };
    let cluster = runtime.block_on(async {
        let cluster = Cluster::start(options).await?;
        cluster.served().await?;
        anyhow::Ok(cluster)
    })?;
    let run = || work(&dir.0, ConfigFile::load(cluster.config())?.client()?.config);
    let result = run();
    runtime.block_on(cluster.shutdown());
    result
}

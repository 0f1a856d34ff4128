//! The node that `make bench-counts ONLY=node` counts, so that it need not build the `mneme`
//! binary. It has the settings that `benches/counts.py` gives to `mneme server`.
//!
//! Its argument is the catalogue's addresses, joined by commas. It runs until it is killed.

#![forbid(unsafe_code)]

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use mneme_allocator as _;
use mneme_net::rdma::Rdma;
use mneme_net::{Identity, LinkOptions};
use mneme_server::{Node, NodeOptions};

const READY_POLL: Duration = Duration::from_millis(10);

fn main() -> Result<(), Box<dyn Error>> {
    let members = std::env::args().nth(1);
    let members = members.ok_or("usage: counted-node HOST:PORT,...")?;
    let node = Node::start(NodeOptions {
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        catalogue: members
            .split(',')
            .map(str::parse)
            .collect::<Result<_, _>>()?,
        pools: vec!["dram:256MiB".parse()?],
        data: "node".into(),
        checkpoint_after: None,
        identity: Identity::load(Path::new("cert"))?,
        domain: "default".into(),
        http: None,
        metrics_names: true,
        threads: 1,
        busy_poll: Duration::ZERO,
        local: false,
        rdma: Rdma::Off,
        links: LinkOptions::default(),
    })?;
    while !node.ready() {
        std::thread::sleep(READY_POLL);
    }
    println!("ready");
    loop {
        std::thread::park();
    }
}

//! What the machines run: catalogue members, nodes and clients, started as their commands start
//! them.

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use mneme_client::{Client, ClientConfig, ClientSettings, HostPort, Rdma};
use mneme_memory::spec::PoolSpec;
use mneme_meta::{Catalogue, CatalogueOptions, Clock};
use mneme_net::cert::issue_in_tenant;
use mneme_net::{CatalogueLink, Endpoint, Identity, LinkOptions, Principal, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::member::MemberRole;
use mneme_server::{NodeOptions, NodeSettings};

use crate::ledger::{Ledger, pause};
use crate::machine::{Machine, Program};
use crate::plan::Feature;
use crate::work::TENANT;

const PORT: u16 = 7400;

/// How long certificates are valid before and after a history.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// The deadline of a user's call: shorter than many faults, so that calls end in doubt.
const DEADLINE: Duration = Duration::from_secs(4);

/// Room for the extents of two tables, with their versions and moves.
const DEVICE_BYTES: u64 = 128 << 20;

/// What the programs of one history have in common.
pub struct Site {
    pub folder: PathBuf,
    pub ledger: Rc<Ledger>,
}

/// The address of the `number`th machine of a role, counted from 1.
pub fn ip_of(role: Role, number: u8) -> IpAddr {
    let tens = match role {
        Role::Catalogue => 10,
        Role::Node => 20,
        _ => 30,
    };
    // This block is reserved for documentation, so no real host has such an address.
    [192, 0, 2, tens + number].into()
}

impl Site {
    /// Creates the cluster's certificate authority and its devices.
    pub fn new(folder: &Path, ledger: &Rc<Ledger>) -> Rc<Self> {
        mneme_net::init_authority(&folder.join("authority")).expect("an authority");
        let (folder, ledger) = (folder.to_owned(), Rc::clone(ledger));
        let site = Self { folder, ledger };
        for device in site.devices() {
            let made = File::create(device).and_then(|file| file.set_len(DEVICE_BYTES));
            made.expect("a device");
        }
        Rc::new(site)
    }

    pub fn issue(&self, role: Role, name: &str) {
        let authority = self.folder.join("authority");
        let (out, name, now) = (
            self.identity_of(name),
            name.into(),
            mneme_host::clock::wall(),
        );
        let tenant = (role == Role::Client).then_some(TENANT);
        let principal = Principal { role, name };
        issue_in_tenant(&authority, &principal, tenant, &out, now - YEAR, now + YEAR)
            .expect("a certificate");
    }

    fn identity_of(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.identity"))
    }

    fn identity(&self, machine: &Machine) -> Identity {
        Identity::load(&self.identity_of(&machine.name)).expect("its certificate")
    }

    fn seeds(&self) -> Vec<HostPort> {
        let seed = |number| format!("{}:{PORT}", ip_of(Role::Catalogue, number)).parse();
        let seeds = (1..=self.ledger.plan.members).map(seed);
        seeds.collect::<Result<_, _>>().expect("addresses")
    }

    /// The device of each node, if the plan has such. It is a sparse file outside the node's disk.
    fn devices(&self) -> Vec<PathBuf> {
        let plan = &self.ledger.plan;
        let nodes = (1..=plan.nodes).filter(|_| plan.has(Feature::SharedPools));
        let device = |number| self.folder.join(format!("node{number}.device"));
        nodes.map(device).collect()
    }

    fn pools(&self, node: &Machine) -> Vec<PoolSpec> {
        let own = self.folder.join(format!("{}.device", node.name));
        let shared = format!("dax:{},trust=shared,coherence=multi-host", own.display());
        let mib = self.ledger.plan.limits.get("POOL_MIB").unwrap_or(&256);
        let dram = format!("dram:{mib}MiB");
        let pools = [&*dram].into_iter();
        let pools = pools.chain(own.exists().then_some(&*shared));
        pools.map(|pool| pool.parse().expect("a pool")).collect()
    }

    pub fn member(self: &Rc<Self>, number: u8) -> Program {
        self.program(async move |site, machine| {
            let stop = machine.stop.borrow().clone();
            let (init, mut others) = (number == 1 && !machine.has_lost_disk.get(), site.seeds());
            others.remove(usize::from(number) - 1);
            let options = CatalogueOptions {
                id: number.into(),
                listen: SocketAddr::new(machine.ip, PORT),
                advertise: None,
                data: machine.data(),
                identity: site.identity(machine),
                init,
                join: if init { Vec::new() } else { others },
                links: LinkOptions::default(),
                http: None,
                clock: Clock::boot(),
            };
            let catalogue = match Catalogue::open(options).await {
                Ok(catalogue) => catalogue,
                Err(error) => return site.ended(machine, error),
            };
            tokio::select! {
                why = catalogue.failed() => site.ended(machine, why),
                () = stop.notified() => {}
            }
            catalogue.shutdown().await;
        })
    }

    pub fn node(self: &Rc<Self>) -> Program {
        self.program(async |site, machine| {
            let mut settings = NodeSettings::from(NodeOptions {
                listen: SocketAddr::new(machine.ip, PORT),
                advertise: None,
                catalogue: site.seeds(),
                pools: site.pools(machine),
                data: machine.data(),
                checkpoint_after: site.ledger.plan.checkpoint_after,
                identity: site.identity(machine),
                domain: machine.name.clone(),
                http: None,
                metrics_names: false,
                threads: 1,
                busy_poll: Duration::ZERO,
                local: false,
                rdma: Rdma::Off,
                links: LinkOptions::default(),
            });
            settings.tcp = site.ledger.plan.tcp;
            let stop = machine.stop.borrow().clone();
            let until_stopped = Box::new(|_| Box::pin(async move { stop.notified().await }) as _);
            if let Err(error) = mneme_server::run_simulated(settings, until_stopped).await {
                site.ended(machine, error);
            }
        })
    }

    /// A program that connects, does `work`, and then idles.
    pub fn client(
        self: &Rc<Self>,
        work: impl AsyncFn(&Client, &Rc<Ledger>) + Copy + 'static,
    ) -> Program {
        self.program(async move |site, machine| {
            let mut config = ClientConfig::new(site.seeds(), site.identity_of(&machine.name));
            (config.deadline, config.busy_poll_us, config.rdma) = (DEADLINE, 0, Rdma::Off);
            config.devices = Some(site.devices());
            let mut settings = ClientSettings::from(config);
            settings.tcp = site.ledger.plan.tcp;
            let client = loop {
                match Client::connect_with_settings(settings.clone()).await {
                    Ok(client) => break client,
                    Err(_) => pause(500).await,
                }
            };
            work(&client, &site.ledger).await;
            std::future::pending().await
        })
    }

    /// A program that admits each member that waits on a new disk, as an operator does.
    pub fn admitter(self: &Rc<Self>) -> Program {
        self.program(async |site, machine| {
            let endpoint = Endpoint::dialer(site.identity(machine), LinkOptions::default());
            let catalogue = CatalogueLink::new(endpoint.expect("a socket"), site.seeds());
            let ask = |request| catalogue.ask(request, mneme_host::clock::now() + DEADLINE);
            loop {
                pause(4000).await;
                let Ok(CatalogueResponse::Members(all)) = ask(CatalogueRequest::Members).await
                else {
                    continue;
                };
                for member in all.iter().filter(|one| one.role == MemberRole::Waiting) {
                    let member = member.member;
                    let added = ask(CatalogueRequest::AddMember { member }).await;
                    site.ledger.called("member add", added);
                }
            }
        })
    }

    fn program(self: &Rc<Self>, main: impl AsyncFn(&Self, &Machine) + Copy + 'static) -> Program {
        let site = Rc::clone(self);
        Box::new(move |machine| {
            let site = Rc::clone(&site);
            Box::pin(async move { main(&site, &machine).await })
        })
    }

    /// Notes that a server ended by itself. Its supervisor starts it again.
    fn ended(&self, machine: &Machine, why: impl std::fmt::Display) {
        tracing::error!("{} ends: {why}", machine.name);
        self.ledger.count("a server ended by itself");
    }
}

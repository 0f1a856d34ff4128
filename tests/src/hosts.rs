//! Simulated hosts for a test: network namespaces around a router that can partition them, drop
//! packets and limit the MTU. The module also has small disks and cgroups. They need root and the
//! packages iproute2 and nftables, so a test that uses them is marked `#[ignore = "needs ..."]`.
//! `make test` runs it where the host allows.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

/// Runs a line of shell: what it prints, or its last line on stderr if it fails.
fn system(line: &str) -> Result<String, String> {
    match Command::new("sh").args(["-c", line]).output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => {
            let why = String::from_utf8_lossy(&output.stderr);
            let why = why.lines().last().unwrap_or("it failed");
            Err(format!("`{line}`: {why}"))
        }
        Err(error) => Err(format!("`{line}`: {error}")),
    }
}

/// Hosts with the numbers 1, 2, ...
#[derive(Debug)]
pub struct Hosts {
    name: String,
    count: u32,
}

impl Hosts {
    /// Creates the hosts.
    ///
    /// # Panics
    /// If that is not permitted.
    #[must_use]
    pub fn new(count: u32) -> Self {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let name = format!("mneme-{}-{number}", std::process::id());
        let hosts = Self { name, count };
        hosts.make().expect("the test needs network namespaces");
        hosts
    }

    fn make(&self) -> Result<(), String> {
        let router = self.namespace(0);
        system(&format!("ip netns add {router}"))?;
        for host in 1..=self.count {
            let (name, subnet) = (self.namespace(host), format!("10.77.{host}"));
            system(&format!("ip netns add {name}"))?;
            let link = format!("ip link add h{host} netns {router} type veth");
            system(&format!("{link} peer name eth0 netns {name}"))?;
            for (end, device, address) in
                [(&router, format!("h{host}"), 1), (&name, "eth0".into(), 2)]
            {
                system(&format!(
                    "ip -n {end} addr add {subnet}.{address}/24 dev {device}"
                ))?;
                // No segmentation offload: what is lost is one packet, as on a real network.
                system(&format!("ip -n {end} link set {device} gso_max_segs 1 up"))?;
            }
            system(&format!("ip -n {name} link set lo up"))?;
            system(&format!("ip -n {name} route add default via {subnet}.1"))?;
        }
        // Each namespace has its own forwarding setting.
        let forward = "sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'";
        system(&format!("ip netns exec {router} {forward}"))?;
        self.try_filter("")
    }

    /// The name of a host's namespace.
    #[must_use]
    pub fn namespace(&self, host: u32) -> String {
        format!("{}-{host}", self.name)
    }

    /// A host's address.
    #[must_use]
    pub fn address(&self, host: u32) -> String {
        format!("10.77.{host}.2")
    }

    /// Silently drops all packets between the two sets of hosts. With `cut` false it stops doing
    /// so.
    ///
    /// # Panics
    /// If the router refuses.
    pub fn cut(&self, one: &[u32], other: &[u32], cut: bool) {
        let word = if cut { "add" } else { "del" };
        let router = self.namespace(0);
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (a, b))) {
            for (from, to) in [(a, b), (b, a)] {
                let (from, to) = (self.address(*from), self.address(*to));
                let rule = format!("ip -n {router} rule {word} from {from} to {to} blackhole");
                system(&rule).expect("a rule of the router");
            }
        }
    }

    /// Replaces the router's nftables rules for forwarded packets. The rules may use the counter
    /// `seen`.
    ///
    /// # Panics
    /// If the router refuses.
    pub fn filter(&self, rules: &str) {
        self.try_filter(rules).expect("rules of nftables");
    }

    fn try_filter(&self, rules: &str) -> Result<(), String> {
        let router = self.namespace(0);
        let chain = format!("chain on {{ type filter hook forward priority 0; {rules} }}");
        let table = format!("flush ruleset; table ip way {{ counter seen {{ }}; {chain}; }}");
        system(&format!("ip netns exec {router} nft '{table}'")).map(drop)
    }

    /// The number of packets that the counter `seen` has counted.
    ///
    /// # Panics
    /// If the router does not tell.
    #[must_use]
    pub fn seen(&self) -> u64 {
        let list = "nft list counter ip way seen";
        let text = system(&format!("ip netns exec {} {list}", self.namespace(0)));
        let text = text.expect("the filter's counter");
        let mut words = text
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        let packets = words.nth(1).and_then(|number| number.parse().ok());
        packets.unwrap_or_else(|| panic!("no packets in {text}"))
    }

    /// Sets the MTU of the router's link to a host, without changing the host's own MTU.
    ///
    /// # Panics
    /// If the router refuses.
    pub fn narrow(&self, host: u32, mtu_bytes: u32) {
        let router = self.namespace(0);
        let set = format!("ip -n {router} link set h{host} mtu {mtu_bytes}");
        system(&set).expect("an MTU of the router");
    }

    /// Runs `work` on a thread in a host's network namespace, so that its sockets belong to that
    /// host.
    ///
    /// # Panics
    /// If the host is not there, or `work` panics.
    pub fn at<T: Send>(&self, host: u32, work: impl FnOnce() -> T + Send) -> T {
        let path = format!("/run/netns/{}", self.namespace(host));
        let namespace = File::open(path).expect("a namespace");
        let moved = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("root may");
            work()
        };
        std::thread::scope(|scope| scope.spawn(moved).join().expect("no panic there"))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in 0..=self.count {
            // Ignore errors: the namespace may never have been created.
            let _ = system(&format!("ip netns del {}", self.namespace(host)));
        }
    }
}

/// A disk of a few megabytes.
#[derive(Debug)]
pub struct SmallDisk(TempDir);

impl SmallDisk {
    /// Mounts the disk.
    ///
    /// # Panics
    /// If that is not permitted, or there is no temporary directory.
    #[must_use]
    pub fn new(megabytes: u32) -> Self {
        let folder = TempDir::new().expect("a temporary directory");
        let path = folder.path().display();
        let mount = format!("mount -t tmpfs -o size={megabytes}m tmpfs {path}");
        system(&mount).expect("the test needs mounts");
        Self(folder)
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Fills the disk with a file and returns its path. Removing the file frees the space.
    ///
    /// # Panics
    /// If it cannot be written.
    #[must_use]
    pub fn fill(&self) -> std::path::PathBuf {
        let path = self.path().join("filler");
        let mut file = std::fs::File::create(&path).expect("a new file");
        let full = std::io::copy(&mut std::io::repeat(1), &mut file);
        assert!(full.is_err(), "a small disk takes no more than it has");
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a process that was just killed may still use the disk.
        let _ = system(&format!("umount -l {}", self.path().display()));
    }
}

/// A file system on a loop device, which can hang and fail.
#[derive(Debug)]
pub struct LoopDisk {
    mounted: SmallDisk,
    _image: tempfile::NamedTempFile,
}

/// Keeps a [`LoopDisk`] from completing writes. Drop it before the processes that use the disk.
#[derive(Debug)]
pub struct Frozen<'a>(&'a Path);

impl LoopDisk {
    /// Makes and mounts the disk.
    ///
    /// # Panics
    /// If that is not permitted.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it needs root")]
    pub fn new() -> Self {
        let image = tempfile::NamedTempFile::new().expect("a temporary file");
        let folder = TempDir::new().expect("a temporary directory");
        let (file, path) = (image.path().display(), folder.path().display());
        let make = format!("truncate -s 1G {file} && mkfs.ext4 -q {file}");
        system(&format!("{make} && mount -o loop {file} {path}")).expect("loop devices");
        Self {
            mounted: SmallDisk(folder),
            _image: image,
        }
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.mounted.path()
    }

    /// Makes all writes wait.
    ///
    /// # Panics
    /// If the kernel refuses.
    #[must_use]
    pub fn freeze(&self) -> Frozen<'_> {
        system(&format!("fsfreeze --freeze {}", self.path().display())).expect("a freeze");
        Frozen(self.path())
    }

    /// Makes all writes fail from now on.
    ///
    /// # Panics
    /// If they do not.
    pub fn fail(&self) {
        // Some kernels report the abort itself as an error.
        let _ = system(&format!("mount -o remount,abort {}", self.path().display()));
        assert!(File::create(self.path().join("probe")).is_err());
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = system(&format!("fsfreeze --unfreeze {}", self.0.display()));
    }
}

/// A cgroup with a limit of memory, below that of this process.
#[derive(Debug)]
pub struct SmallCgroup(std::path::PathBuf);

impl SmallCgroup {
    /// Creates the cgroup.
    ///
    /// # Panics
    /// If that is not permitted, or if the memory controller is not delegated.
    #[must_use]
    pub fn new(megabytes: u64) -> Self {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let own = |mark| {
            groups
                .lines()
                .find_map(|line| Some(line.split_once(mark)?.1))
        };
        let (parent, file) = match own(":memory:") {
            Some(group) => (format!("memory{group}"), "memory.limit_in_bytes"),
            None => (own("0::").expect("a cgroup").to_owned(), "memory.max"),
        };
        let group = Self(format!("/sys/fs/cgroup/{parent}/mneme-{}", std::process::id()).into());
        let made = std::fs::create_dir(&group.0).and_then(|()| {
            let mut limit = File::options().write(true).open(group.0.join(file))?;
            std::io::Write::write_all(&mut limit, format!("{megabytes}M").as_bytes())
        });
        made.expect("the test needs cgroups");
        group
    }

    /// The command with which a shell enters it.
    #[must_use]
    pub fn enter(&self) -> String {
        format!("echo $$ > {}/cgroup.procs", self.0.display())
    }
}

impl Drop for SmallCgroup {
    fn drop(&mut self) {
        // Ignore errors: the cgroup may never have been created.
        let _ = std::fs::remove_dir(&self.0);
    }
}

//! Tests whose bodies run in an emulated guest that has RDMA or CXL devices.
//!
//! On the host, [`Guest::run`] boots a guest in which the test binary runs the same test again.
//! There the same call runs the closure. So what a test does before the call happens on both
//! sides, and what it does afterwards on the host only. The guest sees the workspace and the build
//! read-only under their own paths, so the rest of this harness works there unchanged.
//!
//! What it must never do: let a guest outlive its test, or pass a test whose body did not run.

use std::cell::Cell;
use std::io::{BufRead, BufReader, PipeReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;

use mneme_client::ClientConfig;
use tempfile::TempDir;

use crate::Fleet;
use crate::limits::GUEST;
use crate::process::binary;
use crate::wait::wait_until;

/// The memory device of a guest with [`Dax::Device`].
pub const DAX_DEVICE: &str = "/dev/dax0.0";

/// The folder that a guest shares with the host and with its peer.
const EXCHANGE: &str = "/exchange";

/// What a guest makes of its memory device.
#[derive(Debug, Clone, Copy)]
pub enum Dax {
    /// Device-DAX, at [`DAX_DEVICE`].
    Device,
    /// NUMA node 1, which has no CPU.
    SystemRam,
    /// NUMA node 1 in the movable zone, which is the default of `daxctl`.
    Movable,
}

/// The hardware of a guest. Guest N always has two CPUs, `eth0` with the address 10.77.0.N and
/// `eth1` with 10.78.0.N.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Guest {
    /// Options of `tests/vm/guest/boot`.
    options: Vec<String>,
}

impl Guest {
    /// A guest with 2 GiB of memory and no devices.
    pub fn new() -> Self {
        Self::default()
    }

    /// With the soft-RoCE device `rxe0` on `eth0`.
    pub fn rdma(self) -> Self {
        self.with(&["--rdma"])
    }

    /// With a CXL memory device of a multiple of 256 MiB. Its emulation suits a few MB of rows.
    pub fn cxl(self, size_mib: u32) -> Self {
        self.with(&["--cxl", &size_mib.to_string()])
    }

    /// With an NVDIMM instead, which suits bulk data. Its namespace takes 2 MiB.
    pub fn nvdimm(self, size_mib: u32) -> Self {
        self.with(&["--nvdimm", &size_mib.to_string()])
    }

    /// With the memory device in this mode instead of [`Dax::Device`].
    pub fn dax(self, mode: Dax) -> Self {
        let word = match mode {
            Dax::Device => "devdax",
            Dax::SystemRam => "system-ram",
            Dax::Movable => "movable",
        };
        self.with(&["--dax", word])
    }

    /// With this much memory. The files that a guest writes lie in it too.
    pub fn memory(self, size_mib: u32) -> Self {
        self.with(&["--memory", &size_mib.to_string()])
    }

    fn with(mut self, options: &[&str]) -> Self {
        self.options.extend(options.iter().map(|&o| o.to_owned()));
        self
    }

    /// Runs `body` in a new guest, as root. Call it on the test's own thread.
    ///
    /// # Panics
    /// If `body` does, or the guest fails or takes longer than [`GUEST`].
    pub fn run(self, body: impl FnOnce()) {
        run_in(&[self], |_| body());
    }

    /// Runs `first` in guest 1 and `second` in guest 2, at the same time. The guests share both
    /// networks and the memory device.
    ///
    /// # Panics
    /// As [`Guest::run`], as soon as either guest fails.
    pub fn run_pair(self, first: impl FnOnce(&Peer), second: impl FnOnce(&Peer)) {
        let guests = ["1", "2"].map(|id| self.clone().with(&["--pair", id]));
        run_in(&guests, |id| match id {
            1 => first(&Peer(())),
            _ => second(&Peer(())),
        });
    }
}

fn run_in(guests: &[Guest], body: impl FnOnce(usize)) {
    // A test may boot one guest after another. Each runs the body of the call that booted it.
    thread_local!(static CALLS: Cell<usize> = const { Cell::new(0) });
    let call = CALLS.replace(CALLS.get() + 1);
    let number = |name| std::env::var(name).ok()?.parse::<usize>().ok();
    match number("GUEST_ID") {
        None => supervise(guests, call),
        Some(id) if number("GUEST_CALL") == Some(call) => {
            body(id);
            std::fs::write(passed(Path::new(EXCHANGE), id), "").expect("a writable folder");
            std::process::exit(0);
        }
        Some(_) => {}
    }
}

/// The file by which guest `id` says that its body has returned.
fn passed(exchange: &Path, id: usize) -> PathBuf {
    exchange.join(format!("passed-{id}"))
}

/// Boots the guests and waits until all have passed.
fn supervise(guests: &[Guest], call: usize) {
    // Run one test's guests at a time. Several would starve each other until leases expire.
    static MACHINE: Mutex<()> = Mutex::new(());
    let _alone = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
    let exchange = TempDir::new().expect("a temporary directory");
    let boot = |(id, guest)| Emulator::boot(guest, id, call, exchange.path());
    let mut running: Vec<Emulator> = (1..).zip(guests).map(boot).collect();
    wait_until(GUEST, "the end of the guests", || {
        running.retain_mut(|Emulator { id, script, .. }| {
            let Some(status) = script.try_wait().expect("it is our child") else {
                return true;
            };
            assert!(status.success(), "guest {id} failed: {status}");
            let ran = passed(exchange.path(), *id).exists();
            assert!(ran, "guest {id} did not run the test's body to its end");
            false
        });
        running.is_empty()
    });
}

/// A running guest. It is killed when dropped, and by the kernel if the test is killed.
struct Emulator {
    id: usize,
    script: Child,
    printer: Option<JoinHandle<()>>,
}

impl Emulator {
    fn boot(guest: &Guest, id: usize, call: usize, exchange: &Path) -> Self {
        let thread = std::thread::current();
        let test = thread.name().expect("a test's thread has the test's name");
        let (output, input) = std::io::pipe().expect("a pipe");
        let script = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(workspace().join("tests/vm/guest/boot"))
            .args(&guest.options)
            .args([Path::new("--folder"), workspace()])
            .args([Path::new("--folder"), &binary().with_file_name("")])
            .args([Path::new("--exchange"), exchange])
            .args(["--", "env", &format!("GUEST_CALL={call}")])
            .arg(std::env::current_exe().expect("a running program has a path"))
            .args([test, "--exact", "--include-ignored", "--nocapture", "-q"])
            // A script that is killed cannot remove its own files.
            .env("TMPDIR", exchange)
            .stdin(Stdio::null())
            .stdout(input.try_clone().expect("a free descriptor"))
            .stderr(input)
            .spawn()
            .expect("setpriv, of util-linux, is installed");
        let printer = Some(std::thread::spawn(move || print_lines(id, output)));
        Self {
            id,
            script,
            printer,
        }
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        // The script may have ended already; then there is nothing to kill.
        let _ = self.script.kill();
        let _ = self.script.wait();
        // The output ends when QEMU is gone.
        let _ = self.printer.take().map(JoinHandle::join);
    }
}

fn print_lines(id: usize, output: PipeReader) {
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        println!("guest {id}: {}", String::from_utf8_lossy(&line));
    }
}

fn workspace() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("a crate of the workspace")
}

/// The other guest of a pair. Messages to it travel through the host, so they arrive while the
/// networks are down. Each name may be used for only one message.
pub struct Peer(());

impl Peer {
    /// Leaves `bytes` for [`Peer::receive`].
    pub fn send(&self, name: &str, bytes: impl AsRef<[u8]>) {
        let draft = format!("{EXCHANGE}/draft-{name}");
        std::fs::write(&draft, bytes).expect("a writable folder");
        std::fs::rename(draft, Self::message(name)).expect("a writable folder");
    }

    /// Waits for the bytes that the peer sends under `name`.
    #[must_use]
    pub fn receive(&self, name: &str) -> Vec<u8> {
        self.wait(name);
        std::fs::read(Self::message(name)).expect("a message stays")
    }

    /// Signals to the peer that this guest has reached the step `name`.
    pub fn mark(&self, name: &str) {
        self.send(name, []);
    }

    /// Whether the peer has reached the step `name`.
    #[must_use]
    pub fn has_marked(&self, name: &str) -> bool {
        Self::message(name).exists()
    }

    /// Waits until the peer has reached the step `name`.
    pub fn wait(&self, name: &str) {
        // The host's deadline comes first; this line then shows who waited for what.
        println!("waiting for '{name}'");
        wait_until(GUEST, name, || self.has_marked(name));
    }

    /// Sends the `client.toml` and the certificates of a cluster that listens on 10.78.0.N.
    pub fn send_cluster(&self, dev: &Fleet) {
        let config = ClientConfig::load(dev.config()).expect("dev wrote a valid client.toml");
        let (file, certs) = (dev.config().display(), config.identity.display());
        shell(&format!("tar cf {EXCHANGE}/cluster.tar {file} {certs}"));
        self.send("cluster", file.to_string());
    }

    /// Waits for the peer's [`Peer::send_cluster`], and returns the path of the `client.toml`.
    #[must_use]
    pub fn receive_cluster(&self) -> PathBuf {
        let config = String::from_utf8(self.receive("cluster")).expect("UTF-8");
        shell(&format!("tar xf {EXCHANGE}/cluster.tar -C /"));
        config.into()
    }

    fn message(name: &str) -> PathBuf {
        format!("{EXCHANGE}/message-{name}").into()
    }
}

/// Runs a line of bash in the guest, such as `ip link set eth0 down`, and returns its stdout.
/// `mneme` is on its `PATH`.
///
/// # Panics
/// If the line fails, or if this is the host.
pub fn shell(line: &str) -> String {
    assert!(crate::wait::in_guest(), "`{line}` is meant for a guest");
    let built = binary().with_file_name("");
    let mut bash = Command::new("bash");
    bash.env("PATH", format!("/usr/bin:/usr/sbin:{}", built.display()));
    stdout_of(bash.args(["-e", "-o", "pipefail", "-c", line]))
}

/// Runs a Python program in the guest and returns its stdout. It can import numpy and the package
/// of this build, and `MNEME_CONFIG` names `config`.
///
/// # Panics
/// If the program fails.
pub fn python(config: &Path, program: &str) -> String {
    let site = TempDir::new().expect("a temporary directory");
    shell(&format!(
        "cd {}; cp -r '{}' mneme; ln -sf '{}' mneme/_mneme.abi3.so",
        site.path().display(),
        workspace().join("python/package/mneme").display(),
        binary().with_file_name("libmneme_python.so").display(),
    ));
    let mut python = Command::new("python3");
    python.envs([("PYTHONPATH", site.path()), ("MNEME_CONFIG", config)]);
    stdout_of(python.args(["-c", program]))
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().expect("the guest has the program");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let status = output.status;
    assert!(status.success(), "{command:?}: {status}\n{out}{err}");
    out.into_owned()
}

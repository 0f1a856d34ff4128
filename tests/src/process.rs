//! A child process: finds the binary, keeps its output in files, sends it signals, and kills it on
//! drop.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;
use tempfile::TempDir;

use crate::http;
use crate::limits::{READY, SOON};
use crate::wait::{in_guest, wait_for, wait_until};

/// The `mneme` binary of this build. It is found next to a benchmark's binary, or next to the
/// folder of the test binaries.
///
/// # Panics
/// If the program is not built. The message names the command that builds it.
#[must_use]
pub fn binary() -> PathBuf {
    built("mneme")
}

/// A program of an `examples` folder.
///
/// # Panics
/// If the program is not built. The message names the command that builds it.
#[must_use]
pub fn example(name: &str) -> PathBuf {
    built(&format!("examples/{name}"))
}

/// Another program of this workspace.
///
/// # Panics
/// If the program is not built. The message names the command that builds it.
#[must_use]
pub fn program(name: &str) -> PathBuf {
    built(name)
}

fn built(what: &str) -> PathBuf {
    let this = std::env::current_exe().expect("a running program has a path");
    // A benchmark lies beside the programs, and a test in `build/PACKAGE/HASH/out` below them.
    let folders = this.ancestors().skip(1).step_by(4).take(2);
    let beside = folders.map(|folder| folder.join(what));
    let found = beside.clone().find(|path| path.is_file());
    found.unwrap_or_else(|| {
        let tried: Vec<String> = beside.map(|path| path.display().to_string()).collect();
        panic!(
            "no {}: run `cargo build --workspace --bins --examples` (in this profile) first",
            tried.join(", ")
        )
    })
}

/// Builds a `mneme` command that is isolated from the user's settings: it has no `MNEME_*`
/// variables, and `home` is its home directory.
#[must_use]
pub fn command(home: &Path) -> Command {
    command_of(&binary(), None, home)
}

/// A command like that of `command`, in a network namespace.
#[must_use]
pub fn command_in(namespace: &str, home: &Path) -> Command {
    command_of(&binary(), Some(namespace), home)
}

fn command_of(program: &Path, namespace: Option<&str>, home: &Path) -> Command {
    let mut command = match namespace {
        Some(namespace) => {
            let mut ip = Command::new("ip");
            ip.args(["netns", "exec", namespace]).arg(program);
            ip
        }
        None => Command::new(program),
    };
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MNEME_") {
            command.env_remove(&name);
        }
    }
    for name in [
        "HOME",
        "XDG_STATE_HOME",
        "XDG_CONFIG_HOME",
        "XDG_DATA_HOME",
        "XDG_CACHE_HOME",
    ] {
        command.env(name, home);
    }
    command.env_remove("XDG_RUNTIME_DIR");
    if cfg!(debug_assertions) && !in_guest() {
        // Tests start thousands of short processes, and each would clear huge pages for its heap.
        // This turns off all huge pages of the process, and the DAX device of a guest needs them.
        command.env("MIMALLOC_ALLOW_THP", "0");
    }
    command.stdin(Stdio::null());
    command
}

/// A running `mneme`. Killed when dropped; what it wrote is printed if the test failed.
pub struct Process {
    name: String,
    child: Child,
    out: PathBuf,
    err: PathBuf,
    _home: TempDir,
}

impl Process {
    /// Starts `mneme` with `args`.
    ///
    /// # Panics
    /// If the binary is not built or does not start.
    pub fn start(name: &str, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        Self::launch(&binary(), None, name, args)
    }

    /// Starts `mneme` in a network namespace, if one is named.
    ///
    /// # Panics
    /// As [`Process::start`].
    pub fn start_in(
        namespace: Option<&str>,
        name: &str,
        args: impl IntoIterator<Item: AsRef<OsStr>>,
    ) -> Self {
        Self::launch(&binary(), namespace, name, args)
    }

    /// Starts another program (see [`program`]) with `args`.
    ///
    /// # Panics
    /// If it does not start.
    pub fn of(program: &Path, name: &str, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        Self::launch(program, None, name, args)
    }

    fn launch(
        program: &Path,
        namespace: Option<&str>,
        name: &str,
        args: impl IntoIterator<Item: AsRef<OsStr>>,
    ) -> Self {
        let home = TempDir::new().expect("a temporary directory");
        let (out, err) = (home.path().join("stdout"), home.path().join("stderr"));
        let child = command_of(program, namespace, home.path())
            .args(args)
            .stdout(File::create(&out).expect("a new file"))
            .stderr(File::create(&err).expect("a new file"))
            .spawn()
            .unwrap_or_else(|e| panic!("{name} does not start: {e}"));
        Self {
            name: name.to_owned(),
            child,
            out,
            err,
            _home: home,
        }
    }

    /// The child's process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// What the process has written to stdout.
    #[must_use]
    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.out).unwrap_or_default()).into_owned()
    }

    /// What the process has written to stderr.
    #[must_use]
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.err).unwrap_or_default()).into_owned()
    }

    /// Waits for a whole line on stdout that starts with `prefix`, and returns what follows it.
    ///
    /// # Panics
    /// If the process ends, or the line does not come in time; its stderr is printed then.
    pub fn line(&mut self, prefix: &str) -> String {
        wait_for(READY, &format!("'{prefix}' of {}", self.name), || {
            let stdout = self.stdout();
            let whole = stdout.rsplit_once('\n').map_or("", |(whole, _)| whole);
            let found = whole.lines().find_map(|line| line.strip_prefix(prefix));
            if found.is_none()
                && let Some(status) = self.ended()
            {
                panic!(
                    "{} ended with {status} before it said '{prefix}', but: {stdout}",
                    self.name
                );
            }
            found.map(str::to_owned)
        })
    }

    /// Waits for the line `ready`, as [`Process::line`] does.
    pub(crate) fn ready(mut self) -> Self {
        self.line("ready");
        self
    }

    /// The exit status, if it has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("it is our child")
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// If it still runs after `within`.
    pub fn wait(&mut self, within: Duration) -> ExitStatus {
        wait_for(within, &format!("the end of {}", self.name), || {
            self.child.try_wait().expect("it is our child")
        })
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).expect("it is our child");
    }

    /// `kill -9` unless it has ended, and waits until it is gone.
    pub fn kill(&mut self) {
        if self.ended().is_none() {
            self.signal(Signal::KILL);
            self.wait(SOON);
        }
    }

    /// Sends SIGTERM, and checks that it ends in time with code 0.
    pub fn stop(&mut self, within: Duration) {
        self.signal(Signal::TERM);
        assert_eq!(self.wait(within).code(), Some(0), "{}", self.name);
    }

    /// Checks that it soon ends with a failure, and has written all of `parts` to stderr.
    pub fn assert_fails(&mut self, parts: &[&str]) {
        assert!(!self.wait(SOON).success(), "{} succeeded", self.name);
        let said = self.stderr();
        for part in parts {
            assert!(said.contains(part), "'{part}' is not in: {said}");
        }
    }

    /// Sends SIGSTOP, and waits until the kernel shows the process as stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        wait_until(SOON, "a stopped process", || self.stat_field(2) == "T");
    }

    /// Lets a stopped process go on.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Resident memory, in bytes: `VmRSS` of its status.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.pid());
        let status = std::fs::read_to_string(path).expect("a live process");
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
        let kib = line.and_then(|l| l.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("a process has a VmRSS line") * 1024
    }

    /// The process's open file descriptors.
    #[must_use]
    pub fn descriptors(&self) -> usize {
        let path = format!("/proc/{}/fd", self.pid());
        std::fs::read_dir(path).expect("a live process").count()
    }

    /// The process's metrics, concatenated from all the HTTP ports that it serves.
    #[must_use]
    pub fn metrics(&self) -> String {
        let pages = self.tcp_ports().into_iter();
        let pages = pages.filter_map(|port| http::get(port, "/metrics"));
        pages.map(|page| page.body).collect()
    }

    /// The HTTP status with which the process answers a GET of `path`, if it does.
    #[must_use]
    pub fn probe(&self, path: &str) -> Option<u16> {
        let mut ports = self.tcp_ports().into_iter();
        Some(ports.find_map(|port| http::get(port, path))?.status)
    }

    /// TCP ports on which it listens, ascending.
    #[must_use]
    pub fn tcp_ports(&self) -> Vec<u16> {
        let folder = format!("/proc/{}/fd", self.pid());
        let links = std::fs::read_dir(folder).expect("a live process");
        let names = links
            .flatten()
            .filter_map(|e| std::fs::read_link(e.path()).ok());
        let sockets: Vec<String> = names.map(|n| n.to_string_lossy().into_owned()).collect();
        let mut ports = Vec::new();
        for file in ["tcp", "tcp6"] {
            let path = format!("/proc/{}/net/{file}", self.pid());
            let table = std::fs::read_to_string(path).unwrap_or_default();
            ports.extend(table.lines().skip(1).filter_map(|line| {
                let fields: Vec<&str> = line.split_whitespace().collect();
                let listens = *fields.get(3)? == "0A";
                let ours = sockets.contains(&format!("socket:[{}]", fields.get(9)?));
                let port = fields[1].rsplit_once(':')?.1;
                (listens && ours).then(|| u16::from_str_radix(port, 16).ok())?
            }));
        }
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// Field `index` (from 0) of `/proc/PID/stat`; names with spaces do not occur here.
    fn stat_field(&self, index: usize) -> String {
        let path = format!("/proc/{}/stat", self.pid());
        let stat = std::fs::read_to_string(path).expect("a live process");
        stat.split_whitespace()
            .nth(index)
            .unwrap_or_default()
            .to_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have ended already; then there is nothing to kill.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let (out, err) = (self.stdout(), self.stderr());
            eprintln!(
                "--- {} stdout\n{out}--- {} stderr\n{err}---",
                self.name, self.name
            );
        }
    }
}

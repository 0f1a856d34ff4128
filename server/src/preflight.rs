//! What nodes need of the kernel and of their process's limits, tried before they start. `mneme
//! doctor` prints the same results.

use std::fmt;
use std::sync::{Arc, Once, RwLock};

use mneme_host::blocking::Thread;
use mneme_memory::{PoolSpec, REGION_FILE_BYTES, addresses, trial};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::NodeError;
use crate::limits::{ADDRESSES_BESIDE_POOLS_BYTES, FILES_PER_THREAD, FILES_SPARE, THREADS_SPARE};
use crate::resources::open_files;

/// Something that this host or process lacks.
#[derive(Debug)]
pub struct Lack {
    /// The name of the check in `mneme doctor`.
    pub check: &'static str,
    /// Whether nodes refuse to start. Otherwise they fall back.
    pub is_fatal: bool,
    /// What is missing.
    pub why: String,
    /// What to do.
    pub remedy: String,
}

impl Lack {
    fn fatal(check: &'static str, why: String, remedy: impl Into<String>) -> Self {
        Self {
            check,
            is_fatal: true,
            why,
            remedy: remedy.into(),
        }
    }
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.why, self.remedy)
    }
}

/// The nodes that a process is about to start.
#[derive(Debug, Clone, Copy)]
pub struct Nodes<'a> {
    /// How many there are.
    pub count: usize,
    /// The serving threads of each.
    pub threads: usize,
    /// The pools of each.
    pub pools: &'a [PoolSpec],
}

impl Nodes<'_> {
    /// Raises the soft limits that these nodes need raised, and returns what they still lack.
    #[must_use]
    pub fn lacks(self) -> Vec<Lack> {
        addresses::share_heaps_if_limited();
        let limits = [file_size(), self.open_files(), self.address_space()];
        let mut lacks = Vec::from_iter(limits.into_iter().flatten());
        // The trials would fail for the same reason, or raise SIGXFSZ.
        if !lacks.iter().any(|lack| lack.is_fatal) {
            lacks.extend(threads(self.count * (2 * self.threads + THREADS_SPARE)));
            lacks.extend(regions());
            lacks.extend(free_space());
            let refusal = mneme_net::udp_refusal(self.threads);
            lacks.extend(refusal.map(|(why, remedy)| Lack::fatal(CALLS, why, remedy)));
        }
        lacks
    }

    /// Logs the fallbacks that the nodes will use, once in a process.
    ///
    /// # Errors
    /// The first lack that has no fallback.
    pub fn check(self) -> Result<(), NodeError> {
        static WARNED: Once = Once::new();
        let lacks = self.lacks();
        if let Some(lack) = lacks.iter().find(|lack| lack.is_fatal) {
            return Err(NodeError::Options(lack.to_string()));
        }
        WARNED.call_once(|| lacks.iter().for_each(|lack| tracing::warn!("{lack}")));
        Ok(())
    }

    fn open_files(self) -> Option<Lack> {
        // The node's other runtimes take as many as three serving threads.
        let each = FILES_PER_THREAD * (self.threads as u64 + 3);
        let needed = open_files() + FILES_SPARE + self.count as u64 * each;
        let limit = raise(Resource::Nofile).filter(|limit| *limit < needed)?;
        Some(Lack::fatal(
            "open-files",
            format!("this process may open {limit} files, which leaves none for tables"),
            "raise the hard limit (LimitNOFILE in systemd, `ulimit -Hn` in a shell)",
        ))
    }

    fn address_space(self) -> Option<Lack> {
        let free = match addresses::free_bytes(true)? {
            ..ADDRESSES_BESIDE_POOLS_BYTES => 0,
            // Rows lie in shared mappings.
            _ => addresses::free_bytes(false)?,
        };
        // A growing slab doubles its mappings.
        let fitting = free.saturating_sub(ADDRESSES_BESIDE_POOLS_BYTES) / 2;
        let sizes = self.pools.iter().map(|pool| pool.limit_bytes);
        Some(Lack {
            check: "address-space",
            is_fatal: sizes.fold(0, u64::saturating_add) >= fitting / self.count as u64,
            why: format!(
                "this process's limit of address space leaves room for {} MiB of --memory in all",
                fitting >> 20
            ),
            remedy: "lift it (LimitAS and LimitDATA in systemd, `ulimit -v` and `ulimit -d` in a \
                     shell), or keep --memory below that"
                .into(),
        })
    }
}

/// Raises a soft limit to the hard one, if that is allowed, and returns the limit in force.
pub fn raise(resource: Resource) -> Option<u64> {
    let mut limit = getrlimit(resource);
    limit.current = limit.maximum;
    let _ = setrlimit(resource, limit);
    getrlimit(resource).current
}

fn file_size() -> Option<Lack> {
    let limit = raise(Resource::Fsize).filter(|limit| *limit < REGION_FILE_BYTES)?;
    Some(Lack::fatal(
        "file-size",
        format!(
            "this process has a file size limit of {limit} bytes, and a node keeps rows in sparse \
             files of up to {} TiB",
            REGION_FILE_BYTES >> 40
        ),
        "lift it (LimitFSIZE=infinity in systemd, `ulimit -f unlimited` in a shell)",
    ))
}

/// Starts `count` threads at once. Only that finds the lowest of the user's, the cgroup's and the
/// kernel's limits, and tokio panics or waits forever when it gets no thread.
#[must_use]
pub fn threads(count: usize) -> Option<Lack> {
    raise(Resource::Nproc);
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write();
    let mut started = Vec::new();
    let tried = (0..count).try_for_each(|_| {
        let gate = Arc::clone(&gate);
        Thread::spawn("mneme-trial", move || drop(gate.read())).map(|one| started.push(one))
    });
    drop(closed);
    let possible = started.len();
    started.into_iter().for_each(Thread::join);
    let error = tried.err()?;
    Some(Lack::fatal(
        "threads",
        format!("this process can start only {possible} of {count} threads: {error}"),
        match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                "raise TasksMax in systemd, a container's pids limit, or `ulimit -u` and \
                 `ulimit -v`"
            }
            _ => "allow clone and clone3 in the seccomp profile",
        },
    ))
}

const CALLS: &str = "system-calls";
const REMEDY: &str = "use Linux 4.18 or later, with /proc and a sandbox that allows the call";

fn free_space() -> Option<Lack> {
    let error = mneme_host::disk::free_bytes("/".as_ref()).err()?;
    let why = format!("statfs cannot tell a disk's free space: {error}");
    Some(Lack::fatal(CALLS, why, REMEDY))
}

fn regions() -> Vec<Lack> {
    let tried = match trial::run() {
        Ok(tried) => tried,
        Err(error) => {
            let why = format!("no row can be stored: {error}");
            return vec![Lack::fatal(CALLS, why, REMEDY)];
        }
    };
    let steps = [
        (
            tried.sharing,
            "clients cannot read in place, because a memfd cannot be reopened",
        ),
        (
            tried.punching,
            "outgrown indexes take memory beyond --memory, because fallocate punches no holes",
        ),
    ];
    let lacks = steps.into_iter().filter_map(|(result, effect)| {
        let why = format!("{effect}: {}", result.err()?);
        Some(Lack {
            is_fatal: false,
            ..Lack::fatal(CALLS, why, REMEDY)
        })
    });
    lacks.collect()
}

//! The lookup: its creation, its calls and its status.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Missing, PullOptions, TableKind, TablePull};
use mneme_host::sync::lock;

use crate::abi::{ASK, Call, GATHER, WAIT};
use crate::arrays::{Count, Form, Ids, Out};
use crate::device::{Device, Stream, in_background};
use crate::error::{GpuError, require};
use crate::limits::{IDLE_POLL, PULL_SHARE, SOURCES_MAX};
use crate::server::{Server, Shared};
use crate::slot::Slot;
use crate::source::Source;
use crate::trial;
use crate::versions::Follower;

/// How a table's rows reach the GPU, from the fastest way to the slowest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Way {
    /// The GPU reads a sealed dense table in a node's memory. No code runs on the host.
    #[default]
    Direct,
    /// A thread pulls the rows when the stream gets to the lookup, and the GPU waits for them.
    Ordered,
    /// Like `Ordered`, but the caller waits for the stream and the pull. It cannot be captured.
    Host,
}

impl Way {
    /// Its name in reports.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Ordered => "ordered",
            Self::Host => "host",
        }
    }
}

/// The options of a [`Lookup`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct LookupOptions {
    device: u32,
    missing: Missing,
    deadline: Option<Duration>,
    is_checked: bool,
    way: Way,
}

impl LookupOptions {
    /// The GPU's ordinal. The default is 0.
    pub const fn device(mut self, ordinal: u32) -> Self {
        self.device = ordinal;
        self
    }

    /// What keys without a row give, as in a pull.
    pub const fn missing(mut self, missing: Missing) -> Self {
        self.missing = missing;
        self
    }

    /// How long after its beginning a lookup fails. `None` means the client's deadline.
    pub const fn deadline(mut self, deadline: Option<Duration>) -> Self {
        self.deadline = deadline;
        self
    }

    /// Declares that the owner calls [`Lookup::check`] before it uses results. A failed lookup then
    /// writes NaN, or zeros for integers. Otherwise it traps, which ends the CUDA context.
    pub const fn checked(mut self, is_checked: bool) -> Self {
        self.is_checked = is_checked;
        self
    }

    /// The fastest way that may be taken.
    pub const fn way(mut self, way: Way) -> Self {
        self.way = way;
        self
    }
}

/// What a [`Lookup`] has done, including the replays of graphs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LookupStats {
    /// The lookups that have ended on the GPU.
    pub lookups: u64,
    /// Those for which the thread has pulled rows.
    pub pulls: u64,
    /// Those that have failed.
    pub failures: u64,
}

/// Looks up the rows of some tables on a CUDA stream.
///
/// One lookup is under way at a time: streams or graphs that may overlap each need their own
/// `Lookup`. Each has a thread, and pinned memory for the rows of its largest call. Clones share
/// them, and they last until no clone, graph or queued kernel is left.
#[derive(Debug, Clone)]
pub struct Lookup {
    pub(crate) shared: Arc<Shared>,
    host: Arc<Host>,
    /// It is dropped last, so that the thread is the one that frees the slot.
    users: Arc<()>,
}

/// What only the callers use.
#[derive(Debug)]
struct Host {
    /// The follower of each of the lookup's tables that may be read directly.
    followers: Vec<Option<Arc<Follower>>>,
    /// Why the caller must wait, if it must.
    waits_because: Option<String>,
    /// Locked during a call, so that its launches are adjacent on their stream.
    tickets: Mutex<Tickets>,
    failures_seen: AtomicU64,
}

#[derive(Debug, Default)]
struct Tickets {
    last: u64,
    is_pending: bool,
}

impl Lookup {
    /// Creates a lookup for tables of `client`. A table may be the source of several inputs, which
    /// then get one version. It may be called during a capture.
    ///
    /// It tries each way, and takes the next one if that fails. It returns when the tables that the
    /// GPU can read have been registered with it, which takes about 0.1 s for each GB.
    ///
    /// # Errors
    /// [`GpuError::Unsupported`] if no way works. [`GpuError::Invalid`] for a source that is not
    /// possible. [`GpuError::Pull`] if the client's interrupt fires, or a table is another
    /// client's.
    pub fn new(
        client: &Client,
        sources: Vec<Source>,
        options: &LookupOptions,
    ) -> Result<Self, GpuError> {
        let count = sources.len();
        require!(
            (1..=SOURCES_MAX).contains(&count),
            "a lookup has 1 to {SOURCES_MAX} sources, and got {count}"
        );
        let deadline = options.deadline.unwrap_or(client.config().deadline);
        require!(
            !deadline.is_zero(),
            "the deadline of a lookup must be above 0"
        );
        let mut tables: Vec<&Table> = Vec::new();
        let mut plans = Vec::new();
        for source in &sources {
            let known = tables.iter().position(|own| own.is_same(&source.table));
            plans.push(source.plan(known.unwrap_or(tables.len()))?);
            tables.extend(known.is_none().then_some(&source.table));
        }
        let device = Device::get(options.device)?;
        let failed = |table: &Table, error| GpuError::pull(table.spec().name.clone(), error);
        let no_keys = tables
            .iter()
            .map(|table| TablePull::new(*table, &[0; 0], &mut []));
        for (table, result) in tables.iter().zip(client.pull_many(no_keys.collect())) {
            result.map_err(|error| failed(table, error))?;
        }

        let (mut waits_because, timer) = trial::exchange(device)?;
        if options.way == Way::Host {
            waits_because = Some("it was created with that way".into());
        } else if let Some(why) = &waits_because {
            tracing::warn!(%why, "the host will wait for each lookup on the GPU");
        }
        // A node refuses to create rows in a sealed table, and so must a lookup.
        let may_read = options.way == Way::Direct
            && waits_because.is_none()
            && options.missing != Missing::Init;
        let follower = |table: &Table| {
            (may_read && table.spec().kind != TableKind::Hashed)
                .then(|| Follower::of(device, table))
        };
        let followers = Vec::from_iter(tables.iter().map(|own| ((*own).clone(), follower(own))));
        let shared = Arc::new(Shared {
            slot: Slot::new(device, plans, deadline, !options.is_checked)?,
            client: client.clone(),
            tables: sources.iter().map(|own| own.table.clone()).collect(),
            options: PullOptions {
                deadline: Some(deadline.mul_f64(PULL_SHARE)),
                ..PullOptions::missing(options.missing)
            },
            deadline,
            traps: !options.is_checked,
            calls: AtomicU64::new(0),
            pulls: AtomicU64::new(0),
            pull_error: Mutex::default(),
        });
        let mut server = Server::new(shared.clone(), &followers, timer);
        while !server.settle() {
            if client.is_interrupted() {
                return Err(failed(tables[0], ClientError::Interrupted));
            }
            std::thread::sleep(IDLE_POLL);
        }
        let users = Arc::new(());
        let watched = Arc::downgrade(&users);
        in_background(move || server.run(&watched))?;
        let host = Arc::new(Host {
            followers: followers.into_iter().map(|(_, own)| own).collect(),
            waits_because,
            tickets: Mutex::default(),
            failures_seen: AtomicU64::new(0),
        });
        Ok(Self {
            shared,
            host,
            users,
        })
    }

    /// Puts a lookup on a stream, in one launch or two. `ids` has an entry for each source.
    ///
    /// # Errors
    /// As [`Lookup::check`], for an earlier lookup. [`GpuError::Invalid`] for wrong arrays, while a
    /// lookup is pending, and for a capture of [`Way::Host`]. [`GpuError::Driver`].
    ///
    /// # Safety
    /// The stream belongs to the lookup's GPU. The arrays are memory of that GPU with the stated
    /// sizes, and stay so until the kernels have run, in every replay.
    pub unsafe fn run(
        &self,
        stream: Stream,
        ids: &[Ids],
        count: Option<Count>,
        outs: &[Out],
    ) -> Result<(), GpuError> {
        let mut call = self.shared.slot.call(ids, count)?;
        self.shared.slot.set_outputs(&mut call, outs)?;
        // SAFETY: the caller's.
        unsafe { self.start(stream, &mut call, ASK | WAIT | GATHER) }
    }

    /// Puts the beginning of a lookup on a stream, in one launch. It copies the ids and takes the
    /// versions, so the rows travel while later kernels compute.
    ///
    /// # Errors
    /// As [`Lookup::run`].
    ///
    /// # Safety
    /// As [`Lookup::run`]. The stream outlives the result.
    pub unsafe fn begin(
        &self,
        stream: Stream,
        ids: &[Ids],
        count: Option<Count>,
    ) -> Result<Pending, GpuError> {
        let mut call = Box::new(self.shared.slot.call(ids, count)?);
        // SAFETY: the caller's.
        unsafe { self.start(stream, &mut call, ASK)? };
        let lookup = self.clone();
        Ok(Pending {
            lookup,
            stream,
            call: Some(call),
        })
    }

    /// # Safety
    /// As [`Lookup::run`].
    unsafe fn start(&self, stream: Stream, call: &mut Call, stages: u32) -> Result<(), GpuError> {
        self.check()?;
        self.shared.check_open()?;
        let mut tickets = lock(&self.host.tickets);
        require!(
            !tickets.is_pending,
            "a lookup is pending: finish or cancel it, or use another Lookup"
        );
        tickets.last += 1;
        call.ticket = tickets.last;
        // SAFETY: the caller's.
        unsafe { self.launch(stream, call, stages)? };
        tickets.is_pending = stages == ASK;
        Ok(())
    }

    /// The caller has locked the tickets.
    ///
    /// # Safety
    /// As [`Lookup::run`].
    unsafe fn launch(
        &self,
        stream: Stream,
        call: &mut Call,
        mut stages: u32,
    ) -> Result<(), GpuError> {
        let Shared { slot, calls, .. } = &*self.shared;
        // SAFETY: the stream and the arrays are the caller's. The thread keeps the slot while a
        // graph has `users`, and until the kernels of all counted calls have run.
        unsafe {
            let graph = slot.device.capture(stream)?;
            let was_captured = std::mem::replace(&mut call.is_captured, graph.is_some().into());
            require!(
                stages & ASK != 0 || call.output_count == 0 || was_captured == call.is_captured,
                "a graph would replay only half of this lookup: capture both begin and finish"
            );
            if let Some(why) = &self.host.waits_because {
                require!(
                    graph.is_none(),
                    "a CUDA graph cannot replay this lookup, which makes the host wait, because \
                     {why}: look up before the graph"
                );
                if stages == ASK | WAIT | GATHER {
                    self.launch(stream, call, ASK)?;
                    stages = WAIT | GATHER;
                }
                let is_interrupted = || self.shared.client.is_interrupted();
                if stages != ASK
                    && call.output_count > 0
                    && !slot.wait_on_host(stream, is_interrupted)?
                {
                    // Without outputs, the end of a lookup cancels it.
                    call.output_count = 0;
                    self.launch(stream, call, stages)?;
                    let table = self.shared.tables[0].spec().name.clone();
                    return Err(GpuError::pull(table, ClientError::Interrupted));
                }
            }
            if let Some(graph) = graph {
                slot.device.keep_in(graph, self.users.clone())?;
            }
            slot.launch(stream, call, stages)?;
            calls.fetch_add(graph.is_none().into(), Ordering::SeqCst);
        }
        Ok(())
    }

    /// Reports a lookup that has failed since the last check. It does not wait for the GPU. After a
    /// failed or late pull, lookups that need the host fail at once until this has reported it.
    ///
    /// # Errors
    /// [`GpuError::Pull`], [`GpuError::OutOfRange`], [`GpuError::Late`], [`GpuError::Ended`] or
    /// [`GpuError::Busy`], for the last failure. [`GpuError::Unsupported`] in a forked child.
    pub fn check(&self) -> Result<(), GpuError> {
        let slot = &self.shared.slot;
        slot.device.check_process()?;
        let failures = slot.mailbox().failures();
        if self.host.failures_seen.swap(failures, Ordering::Relaxed) == failures {
            return Ok(());
        }
        let error = self.shared.last_failure();
        slot.mailbox().acknowledge();
        Err(error)
    }

    /// For each source, the way that a lookup takes now.
    ///
    /// # Errors
    /// [`GpuError::Unsupported`] in a forked child.
    pub fn ways(&self) -> Result<Vec<Way>, GpuError> {
        let slot = &self.shared.slot;
        slot.device.check_process()?;
        let way = |table: u32| match self.host.waits_because {
            Some(_) => Way::Host,
            None if slot.mailbox().has_version(table as usize) => Way::Direct,
            None => Way::Ordered,
        };
        Ok(slot
            .plans
            .iter()
            .map(|plan| way(plan.source.table))
            .collect())
    }

    /// Why a way that was tried has failed, if one has.
    #[must_use]
    pub fn fallback_reason(&self) -> Option<String> {
        let of_tables = || {
            self.host
                .followers
                .iter()
                .flatten()
                .find_map(|own| own.failure())
        };
        self.host.waits_because.clone().or_else(of_tables)
    }

    /// The bytes that a row of a source has in this form. `None` if there is no such source or
    /// form.
    #[must_use]
    pub fn row_bytes(&self, source: usize, form: Form) -> Option<usize> {
        Some(form.row_bytes(self.shared.slot.plans.get(source)?)?.0 as usize)
    }

    /// What the lookup has done so far. It does not wait for the GPU.
    ///
    /// # Errors
    /// [`GpuError::Unsupported`] in a forked child.
    pub fn stats(&self) -> Result<LookupStats, GpuError> {
        let slot = &self.shared.slot;
        slot.device.check_process()?;
        Ok(LookupStats {
            lookups: slot.mailbox().finished(),
            pulls: self.shared.pulls.load(Ordering::Relaxed),
            failures: slot.mailbox().failures(),
        })
    }
}

/// A lookup that has begun. Dropping it cancels the lookup.
#[derive(Debug)]
#[must_use]
pub struct Pending {
    lookup: Lookup,
    stream: Stream,
    call: Option<Box<Call>>,
}

impl Pending {
    /// Puts the end of the lookup on a stream, in one launch or two. If that is another stream than
    /// the beginning's, the caller orders the two.
    ///
    /// # Errors
    /// [`GpuError::Invalid`] for wrong arrays, which cancels the lookup. [`GpuError::Driver`].
    ///
    /// # Safety
    /// As [`Lookup::run`].
    pub unsafe fn finish(mut self, stream: Stream, outs: &[Out]) -> Result<(), GpuError> {
        let call = self.call.as_mut().expect("only the end takes it");
        self.lookup.shared.slot.set_outputs(call, outs)?;
        // SAFETY: the caller's.
        unsafe { self.end(stream) }
    }

    /// # Safety
    /// As [`Lookup::run`], for the outputs that the call has.
    unsafe fn end(&mut self, stream: Stream) -> Result<(), GpuError> {
        let Some(mut call) = self.call.take() else {
            return Ok(());
        };
        self.lookup.shared.slot.device.check_process()?;
        let mut tickets = lock(&self.lookup.host.tickets);
        tickets.is_pending = false;
        // SAFETY: the caller's.
        unsafe { self.lookup.launch(stream, &mut call, WAIT | GATHER) }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        // SAFETY: the stream outlives this, and a call without outputs uses no array. If the launch
        // fails, the next lookup replaces this one.
        let _ = unsafe { self.end(self.stream) };
    }
}

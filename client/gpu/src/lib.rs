//! Looks rows up on a CUDA stream. The ids and the rows are in GPU memory, the host never waits,
//! and a CUDA graph can capture the lookup.
//!
//! ```no_run
//! use mneme_client::{ClientSettings, blocking::Client};
//! use mneme_gpu::{Form, Ids, Lookup, LookupOptions, Out, Source, Stream};
//!
//! # fn step(stream: Stream, ids: u64, rows: u64) -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect_with_settings(ClientSettings::discover()?)?;
//! let items = Source::new(&client.table("items")?, 4096);
//! let lookup = Lookup::new(&client, vec![items], &LookupOptions::default().checked(true))?;
//! // SAFETY: `ids` has 48 numbers and `rows` has room for their rows, both in GPU memory.
//! unsafe { lookup.run(stream, &[Ids::i64(ids, 48)], None, &[Out::new(0, rows, Form::Bf16)])? };
//! // After the stream has finished, and before its results are used:
//! lookup.check()?;
//! # Ok(())
//! # }
//! ```
//!
//! The kernel chooses a [`Way`] for each table whenever it runs, so one captured graph follows
//! publishes, rollbacks and fail-overs. Only NVIDIA's driver is needed, and it is loaded when the
//! first lookup is created. Called by `python`, `c`, `cli` and users' programs.
//!
//! What it promises:
//!
//! * A lookup gives each table's rows from one version that a pull could have given, or it fails
//!   (I-7, I-8). A failure traps, or else writes NaN and sets a status.
//! * The GPU waits for the host no longer than the deadline.
//! * Memory is unregistered only after every lookup that could read it has finished (I-6).
//!
//! # Where what is
//!
//! * `lookup`, `source`, `arrays`, `error`: the public API. `timing`: the times of `mneme doctor`.
//! * `server`: the thread of a lookup, which answers its requests and offers it versions.
//! * `versions`: registers the published version of a table with the GPU.
//! * `trial`: tries a way before it is used.
//! * `slot`: the memory of one lookup, and its launches.
//! * `mailbox`: the protocol between the host and the kernel. `timer`: the GPU's time on the host.
//! * `abi`: the structures of `kernel.cu`. `device`, `driver`: the CUDA driver.
//!
//! Each module imports only those listed below it. `mailbox` and `timer` do no I/O.

mod abi;
mod arrays;
mod device;
mod driver;
mod error;
pub mod limits;
mod lookup;
mod mailbox;
mod server;
mod slot;
mod source;
mod timer;
mod timing;
mod trial;
mod versions;

pub use arrays::{Count, Form, Ids, Out};
pub use device::{DeviceReport, Stream, devices};
pub use error::GpuError;
pub use lookup::{Lookup, LookupOptions, LookupStats, Pending, Way};
pub use source::Source;
#[doc(hidden)] // for `mneme doctor`
pub use timing::time_replays;

//! Tries a way before it is used: eagerly and in a graph, in a slot and on a stream of its own.
//! The graph is not captured, because a capture makes other threads' waits for the device fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mneme_proto::mix64::mix64;
use zerocopy::IntoBytes;

use crate::abi::{ASK, Call, GATHER, WAIT};
use crate::arrays::{Form, Ids, Out};
use crate::device::{Buffer, Device, OwnStream, release};
use crate::error::GpuError;
use crate::limits::{BUSY_POLL, TRIAL_DEADLINE};
use crate::slot::Slot;
use crate::source::Plan;
use crate::timer::Timer;

/// The rows of the ordered way's trial: those of two tokens, which need several blocks.
const ROWS: u64 = 96;
const ROW_BYTES: u32 = 264;

struct Trial {
    stream: OwnStream,
    slot: Slot,
    call: Call,
    out: Buffer,
    _ids: Buffer,
}

impl Trial {
    /// Runs `test` with a trial of these keys.
    fn with<T>(
        device: &'static Device,
        row_bytes: u32,
        keys: &[u64],
        test: impl FnOnce(&Self) -> Result<T, GpuError>,
    ) -> Result<T, GpuError> {
        let stream = OwnStream::new(device)?;
        let plans = vec![Plan::of_bytes(row_bytes, keys.len())];
        let slot = Slot::new(device, plans, TRIAL_DEADLINE, false)?;
        let ids = Buffer::new(device, size_of_val(keys))?;
        ids.write(keys.as_bytes(), &stream)?;
        let out = Buffer::new(device, keys.len() * row_bytes as usize)?;
        let mut call = slot.call(&[Ids::i64(ids.address, keys.len())], None)?;
        slot.set_outputs(&mut call, &[Out::new(0, out.address, Form::Stored)])?;
        call.ticket = 1;
        slot.mailbox().switch(0, 0);
        let trial = Self {
            stream,
            slot,
            call,
            out,
            _ids: ids,
        };
        let result = test(&trial);
        release(trial);
        result
    }

    fn launch(&self, stages: u32) -> Result<(), GpuError> {
        // SAFETY: the trial owns the stream and the arrays, and reads the output before it ends.
        unsafe { (self.slot).launch(self.stream.stream(), &mut self.call.clone(), stages) }
    }

    /// Whether `launch` gives the `expected` rows of the lookup with its number.
    fn gives(
        &self,
        expected: &impl Fn(u64) -> Vec<u8>,
        launch: impl FnOnce() -> Result<(), GpuError>,
    ) -> Result<bool, GpuError> {
        let mailbox = self.slot.mailbox();
        let (expected, failures) = (expected(mailbox.finished() + 1), mailbox.failures());
        mailbox.acknowledge();
        (self.out).write(
            &Vec::from_iter(expected.iter().map(|byte| !byte)),
            &self.stream,
        )?;
        launch()?;
        Ok(self.out.read(&self.stream)? == expected && mailbox.failures() == failures)
    }

    fn works_on_stream(&self, expected: &impl Fn(u64) -> Vec<u8>) -> Result<bool, GpuError> {
        let in_graph = || {
            let steps = [ASK, WAIT | GATHER].map(|stages| self.slot.launches(&self.call, stages));
            // SAFETY: as in `launch`.
            unsafe {
                self.stream
                    .run_in_graph(&self.call, steps.into_iter().flatten())
            }
        };
        Ok(self.gives(expected, || self.launch(ASK | WAIT | GATHER))?
            && self.gives(expected, in_graph)?)
    }

    fn works_with_wait(&self, expected: &impl Fn(u64) -> Vec<u8>) -> Result<bool, GpuError> {
        self.gives(expected, || {
            self.launch(ASK)?;
            // SAFETY: the trial owns the stream.
            unsafe { self.slot.wait_on_host(self.stream.stream(), || false)? };
            self.launch(WAIT | GATHER)
        })
    }
}

/// Rows that differ for each key and for each lookup, so that a stale read shows.
fn made_up(keys: impl Iterator<Item = u64>, number: u64) -> Vec<u8> {
    let words =
        |key| (0..u64::from(ROW_BYTES / 8)).map(move |at| mix64(number << 48 ^ key << 8 ^ at));
    Vec::from_iter(keys.flat_map(words)).as_bytes().to_vec()
}

/// Tries the exchange with the host. Returns why the GPU cannot wait for an answer, if the host
/// must wait instead, and the GPU's timer.
///
/// # Errors
/// [`GpuError::Unsupported`] if neither works.
pub(crate) fn exchange(device: &'static Device) -> Result<(Option<String>, Timer), GpuError> {
    let test = |trial: &Trial| {
        let (slot, is_over) = (&trial.slot, AtomicBool::new(false));
        let answer = || {
            while !is_over.load(Ordering::Relaxed) {
                if let Some(number) = slot.mailbox().request() {
                    let rows = made_up(
                        slot.keys(0).iter().map(|key| key.load(Ordering::Relaxed)),
                        number,
                    );
                    // SAFETY: only this thread answers.
                    unsafe { slot.rows(0)[..rows.len()].copy_from_slice(&rows) };
                    slot.mailbox().answer(number, true);
                }
                std::thread::sleep(BUSY_POLL);
            }
        };
        let expected = |number| made_up(0..ROWS, number);
        let choose = || {
            let why = match trial.works_on_stream(&expected) {
                Ok(true) => return Ok(None),
                Ok(false) => "a running kernel did not get the host's rows".to_owned(),
                Err(error) => error.to_string(),
            };
            if trial.works_with_wait(&expected)? {
                Ok(Some(why))
            } else {
                Err(GpuError::Invalid(why))
            }
        };
        // A launch may block until its kernel ends, so the answers need a thread of their own.
        let why = std::thread::scope(|scope| {
            scope.spawn(answer);
            let why = choose();
            is_over.store(true, Ordering::Relaxed);
            why
        })?;
        Ok((why, Timer::new(slot.mailbox().started_at(), Instant::now())))
    };
    let tried = Trial::with(device, ROW_BYTES, &Vec::from_iter(0..ROWS), test);
    tried.map_err(|error| GpuError::Unsupported(error.to_string()))
}

/// Whether the GPU reads these `rows` for `keys` from the version at this address.
pub(crate) fn reads(
    device: &'static Device,
    version: u64,
    keys: &[u64],
    rows: &[u8],
) -> Result<bool, GpuError> {
    Trial::with(device, (rows.len() / keys.len()) as u32, keys, |trial| {
        trial.slot.mailbox().renew(u64::MAX);
        trial.slot.mailbox().offer(0, 0, version);
        trial.works_on_stream(&|_| rows.to_vec())
    })
}

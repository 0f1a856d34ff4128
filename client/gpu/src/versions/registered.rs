//! One version of a sealed dense table, registered with a GPU and described in its memory.

use std::ptr::slice_from_raw_parts;
use std::sync::Arc;

use mneme_client::View;
use zerocopy::IntoBytes;

use crate::abi::{NO_ROW, Version};
use crate::device::{Buffer, Device, OwnStream, Registration, in_background};
use crate::error::GpuError;
use crate::limits::{PIECE_BYTES, TERM, TRIED_SHARDS, UNREGISTER_PAUSE};
use crate::trial;

/// Dropping it calls no function of the driver on the dropping thread.
#[derive(Debug)]
pub(crate) struct Registered {
    pub(crate) view: Arc<View>,
    /// How often the client had switched the table when this was its version.
    pub(crate) switches: u64,
    /// The address of the description.
    pub(crate) address: u64,
    memory: (Option<Buffer>, Vec<Registration>),
}

impl Drop for Registered {
    fn drop(&mut self) {
        let (description, registrations) = std::mem::take(&mut self.memory);
        let _ = in_background(move || {
            for registration in registrations {
                drop(registration);
                std::thread::sleep(UNREGISTER_PAUSE);
            }
            drop(description);
        });
    }
}

impl Registered {
    /// Registers a view in pieces, and tries it. Returns `None` as soon as it is not wanted any
    /// more.
    pub(crate) fn new(
        device: &'static Device,
        view: View,
        switches: u64,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Option<Self>, GpuError> {
        let view = Arc::new(view);
        let (layout, stride) = (view.layout(), view.stride_bytes() as u64);
        let (shards, page) = (view.spec().shards, rustix::param::page_size());
        // A piece has whole rows and whole pages, because a stride is a multiple of 8.
        let piece_rows = 1 << (PIECE_BYTES / stride).max(page as u64 / 8).ilog2();
        let pieces_per_shard = layout.rows_of_shard(0).div_ceil(piece_rows);
        let mut registrations = Vec::new();
        let mut register = |first: *const u8, bytes: u64| {
            let range = slice_from_raw_parts(first, bytes as usize);
            // SAFETY: the view maps its shards and their headers.
            let made = unsafe { Registration::new(device, view.clone(), range, true)? };
            Ok::<_, GpuError>(registrations.push_mut(made).address)
        };
        let mut pieces = vec![0; shards as usize * pieces_per_shard as usize];
        let mut marks = Vec::new();
        for (shard, pieces) in (0..).zip(pieces.chunks_mut(pieces_per_shard as usize)) {
            let Some(first) = view.shard(shard) else {
                continue;
            };
            let rows = layout.rows_of_shard(shard);
            for (row, piece) in (0..rows).step_by(piece_rows as usize).zip(pieces) {
                if !is_wanted() {
                    return Ok(None);
                }
                let bytes = piece_rows.min(rows - row) * stride;
                *piece = register(first.wrapping_add((row * stride) as usize), bytes)?;
            }
            if let Some(own) = view.marks(shard) {
                let page = register(own.page.cast(), own.page.len() as u64)?;
                let words = [Some(own.state), view.is_leased().then_some(own.generation)];
                let mark = |(offset, [a, b]): (usize, [u64; 2])| [page + offset as u64, a, b];
                marks.extend(words.into_iter().flatten().map(mark));
            }
        }

        let lists = [pieces.as_bytes(), marks.as_bytes()];
        let description = Buffer::new(
            device,
            size_of::<Version>() + lists[0].len() + lists[1].len(),
        )?;
        let address = description.address;
        let version = Version {
            rows: layout.rows(),
            padding_key: view.spec().padding_key.unwrap_or(NO_ROW),
            block_shift: layout.block_rows().ilog2().into(),
            shard_shift: shards.ilog2().into(),
            piece_shift: piece_rows.ilog2().into(),
            pieces_per_shard,
            mark_count: marks.len() as u64,
            pieces: address + size_of::<Version>() as u64,
            marks: address + (size_of::<Version>() + lists[0].len()) as u64,
        };
        description.write(
            &[version.as_bytes(), lists[0], lists[1]].concat(),
            &OwnStream::new(device)?,
        )?;
        let made = Self {
            view,
            switches,
            address,
            memory: (Some(description), registrations),
        };
        made.try_out(device).map(|()| Some(made))
    }

    /// Has the GPU read the first and the last row of some shards.
    fn try_out(&self, device: &'static Device) -> Result<(), GpuError> {
        let (spec, layout) = (self.view.spec(), self.view.layout());
        let shards = (0..spec.shards).step_by(spec.shards.div_ceil(TRIED_SHARDS) as usize);
        let ends = |shard| {
            let last = layout.rows_of_shard(shard).checked_sub(1)?;
            Some([0, last].map(|local| layout.row_of(shard, local)))
        };
        let keys = Vec::from_iter(shards.filter_map(ends).flatten());
        let mut rows = vec![0; keys.len() * spec.row_bytes() as usize];
        // These reads also show that the pages still had their rows when they were pinned.
        let mut each = keys.iter().zip(rows.chunks_mut(spec.row_bytes() as usize));
        let is_read =
            each.all(|(key, row)| spec.padding_key == Some(*key) || self.view.read(*key, row));
        if !is_read || !self.lasts() {
            return Err(GpuError::Invalid("its view has ended".into()));
        }
        if !trial::reads(device, self.address, &keys, &rows)? {
            return Err(GpuError::Invalid(
                "the GPU has read other bytes than the host".into(),
            ));
        }
        Ok(())
    }

    /// Whether the GPU may read the rows for another term (I-7).
    pub(crate) fn lasts(&self) -> bool {
        self.view.is_valid_for(TERM)
    }
}

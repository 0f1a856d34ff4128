//! Entry points for fuzzers, which run every decoder of this crate on arbitrary bytes. A decoder
//! must never panic, and must not allocate more than the input's size justifies (I-12).
//!
//! `tests/fuzz` has a libFuzzer target for each, and the tests run all of them over the kept
//! corpora with seeded mutations.

use crate::cache::FillView;
use crate::codec;
use crate::control::{CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse};
use crate::frame::{
    FRAME_HEADER_BYTES, FrameHeader, LoadView, PullView, PulledView, PushView, PushedView,
};
use crate::limits::ROW_BYTES_MAX;
use crate::map::TableMap;
use crate::refusal::Refusal;
use crate::sums::{Terms, split_pull};

/// A fuzz target: its name and its function.
pub type Target = (&'static str, fn(&[u8]));

/// All targets. Each name is also that of the target's corpus.
pub const TARGETS: &[Target] = &[("frame", frame), ("control", control)];

/// Parses a frame header, and the body as each kind of data frame.
pub fn frame(data: &[u8]) {
    if let Some((start, body)) = data.split_first_chunk::<FRAME_HEADER_BYTES>()
        && let Ok((header, _)) = FrameHeader::parse(start)
    {
        let _ = header.check_crc(body);
        views(body);
    }
    // Also parse the input as a bare body: the body parsers must not rely on a valid header.
    views(data);
}

/// Parses a body as every kind of view.
fn views(body: &[u8]) {
    let (pull, terms) = split_pull(body);
    if let Ok(view) = PullView::parse(pull) {
        read_all((view, Terms::parse(terms, view.keys.len(), 4)));
    }
    if let Ok(view) = PushView::parse(body) {
        if let Some((terms, rows)) = Terms::of_push(&view) {
            let dim = view.header.value_bytes.get() as usize / 4;
            terms.add_up_f32(rows, dim, &mut vec![0.0; view.keys.len() * dim]);
        }
        read_all(view);
    }
    read_all(PulledView::parse(body));
    read_all(PushedView::parse(body));
    read_all(FillView::parse(body).map(|view| Vec::from_iter(view.contents())));
    read_all(crate::batch::parse(body));
    for row_bytes in [1, 4, 264, ROW_BYTES_MAX] {
        read_all(LoadView::parse(body, row_bytes));
    }
}

/// Formats a value, so that all its bytes are read.
fn read_all(value: impl std::fmt::Debug) {
    std::hint::black_box(format!("{value:?}").len());
}

/// Decodes a control message: the first byte chooses the type, and the rest is its archive. A table
/// spec is also validated, as the catalogue would.
pub fn control(data: &[u8]) {
    let Some((&kind, archive)) = data.split_first() else {
        return;
    };
    let decoded = match kind % 6 {
        0 => codec::decode::<CatalogueRequest>(archive).map(|m| {
            let spec = match &m {
                CatalogueRequest::CreateTable { spec, .. } => Some(spec.validate()),
                _ => None,
            };
            format!("{m:?} {spec:?}")
        }),
        1 => codec::decode::<CatalogueResponse>(archive).map(|m| format!("{m:?}")),
        2 => codec::decode::<NodeRequest>(archive).map(|m| format!("{m:?}")),
        3 => codec::decode::<NodeResponse>(archive).map(|m| format!("{m:?}")),
        4 => codec::decode::<Refusal>(archive).map(|m| m.to_string()),
        _ => codec::decode::<TableMap>(archive).map(|m| format!("{m:?}")),
    };
    std::hint::black_box(decoded.is_ok());
}

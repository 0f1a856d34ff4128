//! Copies an answer's rows from its chunks into the caller's buffer, in request order and only
//! once.

use std::ops::Range;

use bytes::Buf;
use mneme_proto::codec;
use mneme_proto::frame::{GroupOutcome, PulledHeader, Status};
use mneme_proto::ids::Generation;
use mneme_proto::refusal::Refusal;
use mneme_proto::views::pad_to_8;
use zerocopy::FromBytes;

use super::plan::{FramePlan, Plan};
use crate::error::{ClientError, NodeFault, Unavailable, UnavailableKeys};
use crate::options::Out;
use crate::paths::remote::hints::SlotHints;
use crate::router::Router;

/// Why an answer does not match the frame that was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("its answer is malformed: {0}")]
pub(crate) struct Malformed(pub(crate) String);

/// Keys that an attempt failed to pull.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Failed {
    /// Index into the router's nodes.
    pub(crate) node: u32,
    pub(crate) positions: Vec<u32>,
    pub(crate) why: NodeFault,
}

/// A group that the node refused: `plan.keys[keys]` were not answered.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RefusedGroup {
    pub(crate) keys: Range<usize>,
    pub(crate) refusal: Refusal,
}

/// The size of what precedes the rows in the answer to a frame.
pub(crate) fn head_bytes(cut: &FramePlan) -> usize {
    let keys = cut.keys.len();
    size_of::<PulledHeader>() + cut.groups.len() * size_of::<GroupOutcome>() + keys + pad_to_8(keys)
}

/// Checks an answer, which is split after [`head_bytes`], against its frame and copies its rows to
/// `out`. The rows of refused groups stay unchanged. If `hints` is given, the frame asked for slot
/// hints, which are stored there.
///
/// # Errors
/// [`Malformed`]; some rows may have been written.
pub(crate) fn scatter(
    plan: &Plan,
    cut: &FramePlan,
    (mut head, mut body): (&[u8], impl Buf + Clone),
    hints: Option<&SlotHints>,
    out: &mut Out<'_>,
) -> Result<Vec<RefusedGroup>, Malformed> {
    let groups = cut.groups.len();
    let keys = cut.keys.len();
    let hints_bytes = hints.map_or(0, |_| 8 * (groups + keys));
    let refusals_bytes =
        check_header(&mut head, body.remaining(), cut, out.row_bytes, hints_bytes)?;
    if let Some(hints) = hints {
        let mut tail = body.clone();
        tail.advance(body.remaining() - hints_bytes);
        take_hints(plan, cut, tail, hints);
    }
    let (outcomes, rest) = <[GroupOutcome]>::ref_from_prefix_with_elems(head, groups)
        .map_err(|e| Malformed(e.to_string()))?;
    let statuses = &rest[..keys];

    if refusals_bytes == 0 {
        if let Some(bad) = outcomes.iter().find(|o| o.refusal.get() != 0) {
            return Err(Malformed(format!(
                "shard {} is refused without a reason",
                bad.shard
            )));
        }
        take(plan, cut.keys.clone(), statuses, &mut body, out)?;
        return Ok(Vec::new());
    }
    let row_section = keys * out.row_bytes;
    let mut tail = body.clone();
    tail.advance(row_section);
    let refusals: Vec<Refusal> =
        codec::decode(&tail.copy_to_bytes(refusals_bytes)).map_err(|e| Malformed(e.to_string()))?;
    let mut refused = Vec::new();
    for (group, outcome) in plan.groups_of(cut).zip(outcomes) {
        let within = group.keys.start - cut.keys.start..group.keys.end - cut.keys.start;
        match outcome.refusal.get() {
            0 => take(plan, group.keys, &statuses[within], &mut body, out)?,
            number => {
                body.advance(within.len() * out.row_bytes);
                let refusal = refusals
                    .get(number as usize - 1)
                    .cloned()
                    .ok_or_else(|| Malformed(format!("refusal {number} of {}", refusals.len())))?;
                refused.push(RefusedGroup {
                    keys: group.keys,
                    refusal,
                });
            }
        }
    }
    Ok(refused)
}

/// [`scatter`] for one key. Returns its status, unless it is refused or the answer is malformed.
#[inline]
pub(super) fn take_lone_row(body: &[u8], out: &mut Out<'_>) -> Option<Status> {
    let (header, rest) = PulledHeader::ref_from_prefix(body).ok()?;
    let (outcome, rest) = GroupOutcome::ref_from_prefix(rest).ok()?;
    let (statuses, row) = rest.split_first_chunk::<8>()?;
    let is_served = (header.groups == 1 && header.keys == 1 && header.refusals_bytes == 0)
        && (header.row_bytes.get() as usize == row.len() && row.len() == out.rows.len())
        && outcome.refusal == 0;
    let status = Status::from_byte(statuses[0]).filter(|_| is_served)?;
    out.statuses[0] = status;
    out.rows.copy_from_slice(row);
    Some(status)
}

fn take_hints(plan: &Plan, cut: &FramePlan, mut section: impl Buf, hints: &SlotHints) {
    for group in plan.groups_of(cut) {
        let generation = Generation(section.get_u64_le());
        for key in &plan.keys[group.keys] {
            hints.set(key.get(), generation, section.get_u64_le());
        }
    }
}

/// Removes the header from `head` and checks it. Returns the size of the refusals section.
fn check_header(
    head: &mut &[u8],
    rest_bytes: usize,
    cut: &FramePlan,
    row_bytes: usize,
    hints_bytes: usize,
) -> Result<usize, Malformed> {
    let groups = cut.groups.len();
    let keys = cut.keys.len();
    let bytes = head.len() + rest_bytes;
    let header;
    (header, *head) =
        PulledHeader::ref_from_prefix(head).map_err(|_| Malformed(format!("it has {bytes} B")))?;
    let g = header.groups.get();
    let k = header.keys.get();
    let r = header.row_bytes.get();
    if (g as usize, k as usize, r as usize) != (groups, keys, row_bytes) {
        let why = format!(
            "{g} groups, {k} keys, rows of {r} B; {groups}, {keys}, {row_bytes} B were asked for"
        );
        return Err(Malformed(why));
    }
    let refusals_bytes = header.refusals_bytes.get() as usize;
    let sections = head_bytes(cut) + keys * row_bytes + hints_bytes + refusals_bytes;
    if bytes != sections {
        let why = format!("its sections take {sections} B, it has {bytes}");
        return Err(Malformed(why));
    }
    Ok(refusals_bytes)
}

/// Copies the rows of `plan.keys[keys]` from the front of `body` to their positions.
fn take(
    plan: &Plan,
    keys: Range<usize>,
    statuses: &[u8],
    body: &mut impl Buf,
    out: &mut Out<'_>,
) -> Result<(), Malformed> {
    let positions = &plan.positions[keys];
    for (&position, &byte) in positions.iter().zip(statuses) {
        out.statuses[position as usize] = Status::from_byte(byte)
            .ok_or_else(|| Malformed(format!("status {byte} of a served key")))?;
    }
    let row_bytes = out.row_bytes;
    let mut left = positions;
    while let Some((&position, after)) = left.split_first() {
        let chunk = body.chunk();
        let whole = (chunk.len() / row_bytes).min(left.len());
        if whole == 0 {
            // The row lies across two chunks.
            let at = position as usize * row_bytes;
            body.copy_to_slice(&mut out.rows[at..at + row_bytes]);
            left = after;
            continue;
        }
        let (here, later) = left.split_at(whole);
        for (&position, row) in here.iter().zip(chunk.chunks_exact(row_bytes)) {
            let at = position as usize * row_bytes;
            out.rows[at..at + row_bytes].copy_from_slice(row);
        }
        body.advance(whole * row_bytes);
        left = later;
    }
    Ok(())
}

/// Fills the positions that repeat an earlier one.
pub(super) fn fill_duplicates(duplicates: &[(u32, u32)], out: &mut Out<'_>) {
    for &(position, first) in duplicates {
        let from = first as usize * out.row_bytes;
        out.rows.copy_within(
            from..from + out.row_bytes,
            position as usize * out.row_bytes,
        );
        out.statuses[position as usize] = out.statuses[first as usize];
    }
}

/// Fills the duplicates of keys that were served, and adds duplicates of failed keys to `failed`.
pub(crate) fn fill_duplicates_but(
    duplicates: &[(u32, u32)],
    failed: &mut [Failed],
    out: &mut Out<'_>,
) {
    for failed in failed.iter_mut() {
        failed.positions.sort_unstable();
    }
    // Collect them separately, because the binary searches need the positions to stay sorted.
    let mut repeats = Vec::new();
    for duplicate in duplicates {
        let (position, first) = *duplicate;
        let has_first = |failed: &Failed| failed.positions.binary_search(&first).is_ok();
        match failed.iter().position(has_first) {
            Some(at) => repeats.push((at, position)),
            None => fill_duplicates(std::slice::from_ref(duplicate), out),
        }
    }
    for (at, position) in repeats {
        failed[at].positions.push(position);
    }
}

pub(super) fn named(router: &Router, failed: Failed) -> UnavailableKeys {
    let node = router.nodes.get(failed.node as usize).map(|node| &**node);
    UnavailableKeys::new(node, failed.positions, failed.why.of_table(&router.name))
}

/// The error of a pull whose `failed` keys were not served.
pub(super) fn unavailable(router: &Router, failed: Vec<Failed>) -> ClientError {
    let faults = failed.into_iter().map(|own| named(router, own)).collect();
    ClientError::Unavailable(Unavailable::new(router.name.clone(), faults))
}

//! Splits frames into segments under credit-based flow control. This is one end of a queue pair,
//! without I/O.
//!
//! ```text
//! segment = credits returned (u64), the next bytes of one frame
//! ```
//!
//! Each frame starts in a new segment, which contains its whole header. A segment that carries
//! frame bytes costs one credit; the receiver returns the credit once it has copied the segment. A
//! segment that only returns credits is free, so two ends without credits cannot deadlock.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use mneme_proto::frame::{FrameError, FrameHeader, FrameKind};

use crate::frames::{check_body, malformed};
use crate::limits::RDMA_CREDITS;

const CREDITS_BYTES: usize = size_of::<u64>();

/// A frame that has arrived, whole or in part.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) header: FrameHeader,
    pub(super) kind: FrameKind,
    /// Grows with the bytes received, not with the length that the header claims (I-12).
    pub(super) body: Vec<u8>,
}

/// Outgoing frames enter through [`Channel::queue`] and leave as segments through
/// [`Channel::poll_segment`]. The peer's segments are passed to [`Channel::handle_segment`] in
/// order. After an error the channel is unusable.
#[derive(Debug, Default)]
pub(super) struct Channel {
    /// Credits that the peer has not returned.
    spent: u64,
    /// Credits to be returned.
    owed: u64,
    /// Whether to send a segment even if there are no bytes or credits to send.
    probing: bool,
    /// The unsent parts of each queued frame.
    outgoing: VecDeque<VecDeque<Bytes>>,
    arriving: Option<Frame>,
}

impl Channel {
    /// Queues a frame, given as its header followed by the parts of its body.
    pub(super) fn queue(&mut self, parts: Vec<Bytes>) {
        self.outgoing.push_back(parts.into());
    }

    pub(super) fn probe(&mut self) {
        self.probing = true;
    }

    /// The number of frames that have not been sent completely.
    pub(super) fn queued(&self) -> usize {
        self.outgoing.len()
    }

    /// Writes the next segment into `slot`, if one is to be sent, and returns its length.
    pub(super) fn poll_segment(&mut self, slot: &mut [u8]) -> Option<usize> {
        let mut end = CREDITS_BYTES;
        if self.spent < RDMA_CREDITS as u64
            && let Some(frame) = self.outgoing.front_mut()
        {
            self.spent += 1;
            while end < slot.len()
                && let Some(part) = frame.front_mut()
            {
                let more = part.len().min(slot.len() - end);
                part.copy_to_slice(&mut slot[end..end + more]);
                end += more;
                if part.is_empty() {
                    frame.pop_front();
                }
            }
            if frame.is_empty() {
                self.outgoing.pop_front();
            }
        } else if self.owed < RDMA_CREDITS as u64 / 2 && !self.probing {
            return None;
        }
        slot[..CREDITS_BYTES].copy_from_slice(&self.owed.to_le_bytes());
        self.owed = 0;
        self.probing = false;
        Some(end)
    }

    /// Processes a received segment. Returns a frame if this segment completes one.
    pub(super) fn handle_segment(&mut self, segment: &[u8]) -> Result<Option<Frame>, FrameError> {
        let wrong = |why: &str| malformed(0, format!("a segment {why}")).error;
        let (credits, mut bytes) = segment
            .split_first_chunk()
            .ok_or_else(|| wrong("is cut short"))?;
        let spent = self.spent.checked_sub(u64::from_le_bytes(*credits));
        self.spent = spent.ok_or_else(|| wrong("returns credits that were not spent"))?;
        if bytes.is_empty() {
            return Ok(None);
        }
        self.owed += 1;
        if self.owed > RDMA_CREDITS as u64 {
            return Err(wrong("was sent without a credit"));
        }
        let mut frame = match self.arriving.take() {
            Some(frame) => frame,
            None => {
                let (header, body) = bytes
                    .split_first_chunk()
                    .ok_or_else(|| wrong("ends within a header"))?;
                let (header, kind) = FrameHeader::parse(header)?;
                bytes = body;
                Frame {
                    header,
                    kind,
                    body: Vec::new(),
                }
            }
        };
        let missing = frame.header.body_bytes.get() as usize - frame.body.len();
        if bytes.len() > missing {
            return Err(wrong("goes past the end of its frame"));
        }
        frame.body.extend_from_slice(bytes);
        if bytes.len() < missing {
            self.arriving = Some(frame);
            return Ok(None);
        }
        check_body(&frame.header, frame.kind, &frame.body).map_err(|bad| bad.error)?;
        Ok(Some(frame))
    }
}

/// Fuzzing entry point: feeds `bytes` to a channel as segments, each preceded by a length byte.
pub fn fuzz_segments(mut bytes: &[u8]) {
    let mut channel = Channel::default();
    while let Some((&length, rest)) = bytes.split_first()
        && let Some((segment, rest)) = rest.split_at_checked(length.into())
    {
        match channel.handle_segment(segment) {
            Ok(Some(frame)) => assert_eq!(frame.body.len(), frame.header.body_bytes.get() as usize),
            Ok(None) => {}
            Err(_) => return,
        }
        channel.poll_segment(&mut [0; 64]);
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::version::WIRE_VERSION;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::frames::frame_parts;

    fn sending(bodies: &[Vec<u8>]) -> Channel {
        let mut channel = Channel::default();
        for body in bodies {
            let parts = body.chunks(77).map(Bytes::copy_from_slice).collect();
            channel.queue(frame_parts(WIRE_VERSION, FrameKind::Push, 1, parts).unwrap());
        }
        channel
    }

    fn segment(channel: &mut Channel) -> Option<Vec<u8>> {
        let mut slot = [0; 64];
        channel
            .poll_segment(&mut slot)
            .map(|end| slot[..end].to_vec())
    }

    proptest! {
        #[test]
        fn frames_cross_whole_and_within_credits_under_any_schedule(
            bodies in [vec(vec(any::<u8>(), 0..900), 0..5), vec(vec(any::<u8>(), 0..900), 0..5)],
            schedule in vec(0..4usize, 0..400),
        ) {
            let mut ends = [sending(&bodies[0]), sending(&bodies[1])];
            let mut wires = [VecDeque::new(), VecDeque::new()];
            let mut arrived = [Vec::new(), Vec::new()];
            for step in schedule.into_iter().chain((0..4).cycle().take(1000)) {
                let from = step % 2;
                if step < 2 {
                    wires[from].extend(segment(&mut ends[from]));
                    prop_assert!(wires[from].len() <= RDMA_CREDITS + 2);
                } else if let Some(segment) = wires[from].pop_front() {
                    let frame = ends[1 - from].handle_segment(&segment).unwrap();
                    arrived[from].extend(frame.map(|frame| frame.body));
                }
            }
            prop_assert_eq!(arrived, bodies);
            prop_assert!(wires.iter().all(VecDeque::is_empty), "idle ends send nothing");
        }
    }

    /// I-12: a segment that violates the protocol is an error.
    #[test]
    fn protocol_violations_are_detected() {
        let first = |bytes| segment(&mut sending(&[vec![0; bytes]])).unwrap();
        let cases = [
            ("cut short", vec![vec![0; 7]]),
            ("not spent", vec![vec![1; 8]]),
            ("within a header", vec![first(0)[..20].to_vec()]),
            ("past the end", vec![first(40), vec![0; 17]]),
            ("without a credit", vec![first(0); RDMA_CREDITS + 1]),
        ];
        for (said, segments) in cases {
            let mut channel = Channel::default();
            let error = segments
                .iter()
                .find_map(|s| channel.handle_segment(s).err());
            assert!(error.unwrap().to_string().contains(said), "{said}");
        }
    }
}

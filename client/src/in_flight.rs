//! Limits the frames that one call has in flight to [`FRAMES_IN_FLIGHT`] for each node. A call to
//! many nodes takes one round trip, and a slow node holds back only its own frames.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::limits::FRAMES_IN_FLIGHT;

/// For each node: the number of frames sent at the start, and the frames that are still queued.
#[derive(Debug)]
pub(crate) struct Backlog<F>(FxHashMap<u32, (usize, VecDeque<F>)>);

impl<F> Backlog<F> {
    /// Hands the first frames of each node to `send`, and keeps the rest.
    pub(crate) fn start(
        frames: impl ExactSizeIterator<Item = (u32, F)>,
        mut send: impl FnMut(F),
    ) -> Self {
        let mut backlog = Self(FxHashMap::default());
        if frames.len() <= FRAMES_IN_FLIGHT {
            frames.for_each(|(_, frame)| send(frame));
            return backlog;
        }
        for (node, frame) in frames {
            let (sent, waiting) = backlog.0.entry(node).or_default();
            if *sent < FRAMES_IN_FLIGHT {
                *sent += 1;
                send(frame);
            } else {
                waiting.push_back(frame);
            }
        }
        backlog
    }

    /// The frame to send after one to `node` has ended.
    pub(crate) fn after(&mut self, node: u32) -> Option<F> {
        self.0.get_mut(&node)?.1.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_many_frames_holds_no_other_back() {
        let many = (0..=FRAMES_IN_FLIGHT).map(|frame| (0, frame));
        let frames: Vec<_> = many.chain((1..64).map(|node| (node, 0))).collect();
        let mut sent = 0;
        let mut backlog = Backlog::start(frames.into_iter(), |_| sent += 1);
        assert_eq!(sent, FRAMES_IN_FLIGHT + 63);
        assert_eq!(backlog.after(1), None);
        assert_eq!(backlog.after(0), Some(FRAMES_IN_FLIGHT));
        assert_eq!(backlog.after(0), None);
    }
}

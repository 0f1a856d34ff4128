//! Congestion control: CUBIC, whose window never falls below [`WINDOW_PACKETS_MIN`] packets.
//!
//! On a network that loses packets regardless of load (a bad cable, a full switch), plain CUBIC
//! shrinks to two packets in flight. The receiver then delays each acknowledgement by
//! [`crate::limits::ACK_DELAY`], and a pull of a few megabytes misses its deadline.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::limits::{INITIAL_WINDOW_BYTES, WINDOW_PACKETS_MIN};

/// Makes controllers for new links.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Congestion;

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(INITIAL_WINDOW_BYTES);
        Box::new(CubicWithMinWindow {
            cubic: Arc::new(cubic).build(now, current_mtu),
            mtu_bytes: current_mtu.into(),
        })
    }
}

struct CubicWithMinWindow {
    cubic: Box<dyn Controller>,
    mtu_bytes: u64,
}

impl Controller for CubicWithMinWindow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, last: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, last);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.cubic.on_congestion_event(now, sent, persistent, lost);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu_bytes = new_mtu.into();
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(WINDOW_PACKETS_MIN * self.mtu_bytes)
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            mtu_bytes: self.mtu_bytes,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn losses_leave_some_packets_in_flight() {
        let start = Instant::now();
        let mut controller = Arc::new(Congestion).build(start, 1200);
        assert_eq!(controller.window(), INITIAL_WINDOW_BYTES);
        for round in 1..100 {
            let now = start + Duration::from_secs(round);
            controller.on_congestion_event(now, now, true, 1200);
        }
        assert_eq!(controller.window(), WINDOW_PACKETS_MIN * 1200);
        controller.on_mtu_update(1400);
        assert_eq!(controller.clone_box().window(), WINDOW_PACKETS_MIN * 1400);
    }
}

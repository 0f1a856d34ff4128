//! The bounds of the gate, which shares a serving thread among tenants. Requests run in pieces, one
//! per *turn*, and deficit round-robin assigns the turns by their cost in bytes.

use std::time::Duration;

use mneme_proto::limits::FRAME_BODY_BYTES_MAX;

/// The piece of a large answer that is sent, or of a large push that is stored, in one turn at the
/// gate. It is one batch of datagrams, and takes some tens of microseconds.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// The piece of a large pull that is gathered in one turn.
pub(crate) const GATHER_PIECE_BYTES: usize = 2 * PIECE_BYTES;

/// The cost of gathering rows is the cost of sending them divided by this.
pub(crate) const GATHER_COST_PART: usize = 4;

/// The fixed cost of a request, as the bytes that take as long to send.
pub(crate) const REQUEST_COST_BYTES: usize = 8 << 10;

/// The gate gives turns of this cost before the runtime polls its sockets again.
pub(crate) const GATE_ROUND_BYTES: usize = GATHER_PIECE_BYTES / GATHER_COST_PART;

/// How often the gate yields to the runtime between two rounds of turns. A new request needs one
/// yield each to be received, answered and sent, and so waits for one piece only.
pub(crate) const GATE_YIELDS: usize = 3;

/// The credit that a tenant of weight 1 gains in a round of the gate. It is less than a piece, so
/// that little is left over when a round ends.
pub(crate) const GATE_QUANTUM_BYTES: i64 = 16 << 10;

/// The credit that an idle tenant may save up, so that a few requests pass without waiting.
pub(crate) const GATE_BURST_BYTES: i64 = 256 << 10;

/// The most debt (negative credit) that a tenant can run up: the cost of the largest frame.
pub(crate) const GATE_DEBT_BYTES_MAX: i64 = FRAME_BODY_BYTES_MAX as i64;

/// The limit on recently sent, unacknowledged bytes over all links of one thread. It is enough to
/// fill 25 Gbit/s at a round trip of 300 µs.
pub(crate) const UNSENT_THREAD_BYTES: usize = 1 << 20;

/// A sent piece counts as recent for this long, which is several acknowledgement delays.
pub(crate) const UNSENT_RECENT: Duration = Duration::from_millis(10);

/// The unacknowledged bytes that a gate lets the links of one tenant have.
pub(crate) const UNSENT_TENANT_BYTES: usize = 8 << 20;

/// Older unacknowledged pieces are ignored, so that a paused client does not block its tenant.
pub(crate) const UNSENT_FORGOTTEN: Duration = Duration::from_millis(500);

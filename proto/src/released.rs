//! The released versions of the wire, and how to change a message without breaking them.
//!
//! # When a message changes
//!
//! Archives are positional: a peer of another version cannot read one field more. Versions 1 and 2
//! therefore have frozen copies of their messages, in [`wire1`] and [`wire2`]. The current messages
//! belong to [`WIRE_VERSION`]. They only append variants to those of [`wire3`], which has no copies
//! and lists the requests that it lacks.
//!
//! 1. If a release speaks that version, the golden tests refuse any change. Add a module `wireN`
//!    that freezes the types that differ from the version before and imports the others, list it in
//!    [`RELEASED`], and raise `WIRE_VERSION`. The new version may change until it is released.
//! 2. Change the message in `control`, `map` or wherever it is defined.
//! 3. `cargo check -p mneme-proto` stops at the frozen copies of what was changed. Say there what
//!    the change means in that version; `frozen.rs` tells how. Never change a frozen layout:
//!    `tests/api/released.rs` compares it with the bytes that the release wrote.
//! 4. Add a sample of a new message to the end of its list in `tests/api/samples`.
//!
//! Messages that only nodes and members send have no frozen copy. Nodes and members of
//! releases up to 0.2.0 are turned away before their first request (`net/src/versions.rs`). From
//! wire 3 on, the cluster version decides what they speak: see `CONTRIBUTING.md`.
//!
//! # When a version is released
//!
//! Raise `WIRE_VERSION_RELEASED` in `tests/api/golden.rs`. Then
//! `MNEME_BLESS=1 cargo test -p mneme-proto --test api golden` writes `golden/*_vN.bin`.

use crate::translation::Translation;
use crate::version::{LAYOUT_VERSION, WIRE_VERSION, WIRE_VERSION_MIN};
use crate::{wire1, wire2, wire3};

/// The earlier versions that clients may still speak and that need translation, the newest first.
pub const RELEASED: [&Translation; 2] = [&wire2::TRANSLATION, &wire1::TRANSLATION];

const _: () = assert!(
    RELEASED.len() == (wire3::VERSION - WIRE_VERSION_MIN) as usize
        && WIRE_VERSION == wire3::VERSION + 1,
    "every version from WIRE_VERSION_MIN on needs a module"
);

// Released clients read regions of layout 1 in place. If the layout changes, make `wire1` and
// `wire2` refuse their `Attach` requests, so that they pull by frames.
const _: () = assert!(LAYOUT_VERSION == 1, "close Attach in wire1 and wire2");

impl Translation {
    /// Returns the translation of a released version; `None` if it needs none, or is unknown.
    #[must_use]
    pub fn of(version: u16) -> Option<&'static Self> {
        RELEASED.into_iter().find(|wire| wire.version == version)
    }
}

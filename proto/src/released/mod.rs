//! The released versions of the wire, and how to change a message without breaking them.
//!
//! # When a message changes
//!
//! Archives are positional, so the layout of a released message never changes, and the golden tests
//! check that. A message gains *tagged* fields (`tags.rs`), and an enum gains variants at its end
//! (`first_version.rs`). `CONTRIBUTING.md` has the steps.
//!
//! Versions 1 and 2 had other layouts, and have frozen copies of their messages in [`wire1`] and
//! [`wire2`]. If a change concerns one of these, `cargo check -p mneme-proto` stops there. Say what
//! the change means in that version; `frozen.rs` tells how. Never change a frozen layout:
//! `tests/api/released.rs` compares it with the bytes that the release wrote.
//!
//! Messages that only nodes and members send have no frozen copy. Nodes and members of
//! releases up to 0.2.0 are turned away before their first request
//! (`crates/net/src/versions.rs`). From wire 3 on, the cluster version decides what they speak: see
//! `CONTRIBUTING.md`.
//!
//! # When a version is released
//!
//! Raise `WIRE_VERSION_RELEASED` in `tests/api/golden/mod.rs`. Then
//! `MNEME_BLESS=1 cargo test -p mneme-proto --test api golden` writes `golden/*_vN.bin`.

pub mod first_version;
pub(crate) mod frozen;
pub mod translation;
pub mod wire1;
pub mod wire2;
pub mod wire3;
pub mod wire4;
pub mod wire5;
pub mod wire6;

use crate::translation::Translation;
use crate::version::{LAYOUT_VERSION, WIRE_VERSION, WIRE_VERSION_MIN};

/// The earlier versions that clients may still speak and that need translation, the newest first.
pub const RELEASED: [&Translation; 2] = [&wire2::TRANSLATION, &wire1::TRANSLATION];

const _: () = assert!(
    RELEASED.len() == (wire3::VERSION - WIRE_VERSION_MIN) as usize
        && WIRE_VERSION == wire6::VERSION + 1,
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

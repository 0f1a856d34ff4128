//! Human-readable sizes. They are rounded, so messages that scripts may read add the exact size.

/// Bytes as people read them: `1.5 GiB`.
#[must_use]
pub fn bytes(count: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|&(shift, _)| count >= 1 << shift) {
        Some((shift, unit)) => format!("{:.1} {unit}", count as f64 / f64::from(1 << shift)),
        None => format!("{count} B"),
    }
}

//! Binding memory to a NUMA node, and asking where its pages are.

use std::io;
use std::ptr::null;

use crate::limits::PLACEMENT_SAMPLES;
use crate::system::mapping::Mapping;

/// Lets pages of the first `bytes` bytes of a mapping come from `node` alone.
pub(crate) fn bind(map: &Mapping, bytes: u64, node: u32) -> io::Result<()> {
    let mut nodes = vec![0u64; node as usize / 64 + 1];
    nodes[node as usize / 64] = 1 << (node % 64);
    let mask = nodes.as_ptr();
    let bits = nodes.len() * 64 + 1;
    let base = map.base();
    let policy = libc::MPOL_BIND;
    // SAFETY: a policy changes no byte; `nodes` outlives the call and has the bits that it reads.
    match unsafe { libc::syscall(libc::SYS_mbind, base, bytes, policy, mask, bits, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Samples pages evenly over a range, and returns a NUMA node other than `node` that holds one.
/// Pages that are not present are ignored, and so is a failure of the system call.
pub(crate) fn other_node(first: *const u8, bytes: u64, node: u32) -> Option<u32> {
    let step = bytes.checked_sub(1)? as usize / (PLACEMENT_SAMPLES - 1);
    let pages: [_; PLACEMENT_SAMPLES] = std::array::from_fn(|at| first.wrapping_add(at * step));
    let mut found = [-1i32; PLACEMENT_SAMPLES];
    let count = pages.len();
    let asked = pages.as_ptr();
    let told = found.as_mut_ptr();
    // SAFETY: without target nodes the call moves nothing; both arrays have `count` elements.
    unsafe {
        libc::syscall(
            libc::SYS_move_pages,
            0,
            count,
            asked,
            null::<i32>(),
            told,
            0,
        )
    };
    let mut nodes = found.into_iter().filter_map(|n| u32::try_from(n).ok());
    nodes.find(|found| *found != node)
}

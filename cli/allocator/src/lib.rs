//! Makes mimalloc the allocator of a program that names this crate: `use mneme_allocator as _;`.
//!
//! The system allocator returns packet buffers to the kernel after each response, so that they have
//! to be zeroed again for the next one. Every allocation passes through functions that are compiled
//! where the allocator is declared, so that is done in a crate which releases optimize.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// SAFETY: the loader calls each entry of this section once, as a C function. That is after
// mimalloc's own constructor, which has a priority, and before the runtime of Rust allocates.
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = use_small_pages;

/// With huge pages, the heap of each new thread takes milliseconds to clear, and pulls wait for it.
///
/// mimalloc's feature `no_thp` is no alternative. It sets this option before mimalloc starts, which
/// then turns off huge pages for the whole process, pools and DAX devices included.
extern "C" fn use_small_pages() {
    mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
}

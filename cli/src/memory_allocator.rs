//! Global allocator of the executables. With mimalloc, a busy master needs a third less CPU time than with glibc's.
//!
//! Unlike jemalloc, it builds with a C compiler alone. Transparent huge pages are disabled, because they would add
//! megabytes to every idle process.

/// Freed memory goes back to the kernel after a few times this delay. The default of one second would let it pile up
/// against a container's memory limit.
const PURGE_DELAY_MS: std::ffi::c_long = 25;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

pub(crate) fn configure() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    }
}

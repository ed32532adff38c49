//! Tunes mimalloc, the allocator of the `annulus` binary, so that it returns free memory to the system promptly.
//!
//! By default mimalloc keeps free memory for four seconds, in which a node with large values frees far more than its
//! budget. Transparent huge pages are turned off by a cargo feature, because one live allocation keeps 2 MiB resident.

use std::env;
use std::ffi::c_long;

/// mimalloc releases free memory after four times this delay.
const PURGE_DELAY_MS: c_long = 10;

/// Shortens the purge delay, unless the operator has chosen one.
pub fn tune() {
    if env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    }
}

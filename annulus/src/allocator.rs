//! Tunes mimalloc, the allocator of the `annulus` binary, so that it returns free memory to the system in time.
//!
//! By default mimalloc keeps free memory for four seconds, in which a node with large values frees far more than a
//! small budget. A short delay causes page faults instead, which cost a quarter of the put rate at 40 ms. Transparent
//! huge pages are turned off by a cargo feature, because one live allocation keeps 2 MiB resident.

use std::env;
use std::ffi::c_long;

/// mimalloc releases free memory after four times its purge delay.
const MIN_PURGE_DELAY_MS: u64 = 10;
const MAX_PURGE_DELAY_MS: u64 = 250;

/// Sets the purge delay for a node with this memory budget, unless the operator has chosen one.
pub fn tune(memory_bytes: u64) {
    if env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        let spare_mib = (memory_bytes >> 20).saturating_sub(64);
        let delay_ms = spare_mib.clamp(MIN_PURGE_DELAY_MS, MAX_PURGE_DELAY_MS);
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, delay_ms as c_long);
    }
}

//! Tunes glibc's allocator so that it returns free memory to the system.
//!
//! By default glibc keeps up to eight arenas per CPU and retains memory freed by large values. A 2-CPU node under 100
//! KB puts held 560 MB and used 200 MB. With one arena per CPU and trimming, it holds 300 MB and is no slower. glibc
//! reads these settings from the environment at startup, so the process re-executes itself.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::thread::available_parallelism;

const ARENA_MAX: &str = "MALLOC_ARENA_MAX";
/// glibc serves allocations above this size with `mmap`. A lower threshold doubles the time to read the Raft log.
const MMAP_THRESHOLD: (&str, &str) = ("MALLOC_MMAP_THRESHOLD_", "2097152");
/// An arena is trimmed when this much memory is free at its end.
const TRIM_THRESHOLD: (&str, &str) = ("MALLOC_TRIM_THRESHOLD_", "8388608");
/// Marks the re-executed process. Without it, a setuid process would loop, because glibc hides the variables above.
const REEXEC_MARKER: &str = "ANNULUS_BEGUN_AGAIN";

/// Re-executes the process with these settings. Returns only if the allocator is already tuned or `exec` fails.
pub fn tune() {
    let is_set = |name| env::var_os(name).is_some();
    let known = [ARENA_MAX, MMAP_THRESHOLD.0, TRIM_THRESHOLD.0, "GLIBC_TUNABLES", REEXEC_MARKER];
    if cfg!(not(target_env = "gnu")) || known.into_iter().any(is_set) {
        return;
    }
    let (Ok(program), mut args) = (env::current_exe(), env::args_os()) else { return };
    let mut command = Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    let arenas = available_parallelism().map_or(1, usize::from).to_string();
    // `exec` returns only on failure. The node then still works, but uses more memory.
    let _ = command
        .args(args)
        .env(ARENA_MAX, arenas)
        .envs([MMAP_THRESHOLD, TRIM_THRESHOLD, (REEXEC_MARKER, "1")])
        .exec();
}

//! `kvctl`, the command-line client. Equivalent to `annulus kvctl`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    annulus::cli::kvctl(std::env::args_os().collect())
}

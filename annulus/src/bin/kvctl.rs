//! `kvctl`, the command-line client. Equivalent to `annulus kvctl`.

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus::cli::kvctl(std::env::args_os().collect())
}

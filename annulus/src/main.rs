//! The entry point of the `annulus` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus::cli::main()
}

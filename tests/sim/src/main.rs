//! The simulation binary. `annulus_sim::cli` implements its command line.

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus_sim::cli::main()
}

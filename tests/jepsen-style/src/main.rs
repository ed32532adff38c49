//! The `annulus-harness` binary. Run it with `--help` for usage.

use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let Err(error) = annulus_harness::command::run(&arguments, Path::new("target/jepsen")) else {
        return ExitCode::SUCCESS;
    };
    match error.downcast_ref::<clap::Error>() {
        // Requests for help arrive here too, with exit code 0.
        Some(usage) => {
            drop(usage.print());
            ExitCode::from(u8::try_from(usage.exit_code()).unwrap_or(2))
        }
        None => {
            eprintln!("annulus-harness: {error:#}");
            ExitCode::FAILURE
        }
    }
}

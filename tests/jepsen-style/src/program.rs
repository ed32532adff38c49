//! Finds the `annulus` binary that a local cluster runs.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;

const NAME: &str = "annulus";

#[derive(Clone, Debug, Args)]
// Without this, clap would replace the help of the enclosing command.
#[command(about = None, long_about = None)]
pub struct Program {
    /// The annulus binary to test [default: the one next to the harness, or else on PATH]
    #[arg(long, value_name = "PATH", value_parser = binary)]
    program: Option<PathBuf>,
}

impl Program {
    pub fn at(path: &Path) -> Self {
        Self { program: Some(path.to_owned()) }
    }

    pub fn find(&self) -> Result<PathBuf> {
        let own_dir = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.to_owned()));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = own_dir.into_iter().chain(std::env::split_paths(&path));
        self.program
            .clone()
            .or_else(|| dirs.map(|dir| dir.join(NAME)).find(|it| is_executable(it)))
            .context(
                "there is no annulus binary next to the harness or on PATH; \
             build it with `cargo build --release -p annulus`, or pass --program PATH",
            )
    }
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
}

/// Parses the path of an executable file, and makes it absolute.
pub fn binary(text: &str) -> Result<PathBuf, String> {
    let path =
        Path::new(text).canonicalize().map_err(|error| format!("no binary found: {error}"))?;
    if is_executable(&path) { Ok(path) } else { Err("expected an executable file".to_owned()) }
}

//! `cargo xtask python` and `cargo xtask interop`: the checks that are written in Python.
//!
//! Both install their packages into a virtual environment in `target/python`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::step;

const REQUIREMENTS: &str = "tests/interop/requirements.txt";

/// Lints all Python code. Returns `None` if the arguments are invalid.
pub fn check(args: &[&str]) -> Option<anyhow::Result<()>> {
    let lint = || {
        let python = Python::install()?;
        python.run(&["-m", "ruff", "check", "--no-cache"])?;
        python.run(&["-m", "ruff", "format", "--check", "--no-cache"])
    };
    args.is_empty().then(lint)
}

/// Runs `tests/interop/NAME.py` on the dev build of `annulus`. Returns `None` if the arguments are invalid.
pub fn interop(args: &[&str]) -> Option<anyhow::Result<()>> {
    let ([name, rest @ ..], is_tested) = step::tested(args) else { return None };
    let script = format!("tests/interop/{name}.py");
    let run = || {
        let python = Python::install()?;
        let program = python.annulus(is_tested)?;
        python.run(&[&[script.as_str(), &program], rest].concat())
    };
    step::root().ok()?.join(&script).is_file().then(run)
}

struct Python {
    root: PathBuf,
    program: PathBuf,
}

impl Python {
    fn install() -> anyhow::Result<Self> {
        let root = step::root()?;
        let program = root.join("target/python/bin/python");
        if !program.exists() {
            let system = Self { root: root.clone(), program: Path::new("python3").into() };
            system
                .run(&["-m", "venv", "target/python"])
                .context("Python 3.11 or newer is required")?;
        }
        let python = Self { root, program };
        python.run(&[
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "-r",
            REQUIREMENTS,
        ])?;
        Ok(python)
    }

    /// The path of the `annulus` binary, which is built first unless `cargo xtask test` has done so.
    fn annulus(&self, is_tested: bool) -> anyhow::Result<String> {
        if !is_tested {
            step::run_cargo(
                &self.root,
                &["build", "--package", "annulus", "--bin", "annulus"],
                &[],
            )?;
        }
        Ok(step::binary(&self.root, "debug", "annulus").display().to_string())
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        let label = format!("python {}", args.join(" "));
        step::timed(&label, || {
            let mut command = Command::new(&self.program);
            command.arg("-B").args(args).current_dir(&self.root).stdin(Stdio::null());
            let status = command.status().context("python could not be started")?;
            anyhow::ensure!(status.success(), "`{label}` failed: {status}");
            Ok(())
        })
    }
}

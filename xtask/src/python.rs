//! `cargo xtask python` and `cargo xtask interop`: the checks that are written in Python.
//!
//! Both install their packages into a virtual environment in `target/python`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::step;

const REQUIREMENTS: &str = "tests/interop/requirements.txt";
/// Large, and needed only by the check of the console.
const PLAYWRIGHT: &str = "playwright==1.66.1";

/// Lints all Python code, and type-checks the client. Unless only `check` is asked for, it then installs the client from
/// a wheel and tests it. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let (args, is_tested) = step::tested(args);
    let run = || {
        let python = Python::install()?;
        python.run(&["-m", "ruff", "check", "--no-cache"])?;
        python.run(&["-m", "ruff", "format", "--check", "--no-cache"])?;
        // The build also generates the stubs that mypy needs.
        python.run(&[
            "-m",
            "build",
            "--quiet",
            "--outdir",
            "target/python-dist",
            "client/python",
        ])?;
        let config = "--config-file=client/python/pyproject.toml";
        python.run(&["-m", "mypy", config, "--cache-dir=target/mypy", "client/python"])?;
        if args == ["check"] {
            return Ok(());
        }
        python.annulus(is_tested)?;
        python.pip(&[
            "--force-reinstall",
            "--no-deps",
            "--no-index",
            "--find-links=target/python-dist",
            "annulus",
        ])?;
        python.run(&["-m", "pytest", "-q", "-p", "no:cacheprovider", "client/python/tests"])
    };
    matches!(args, [] | ["check"]).then(run)
}

/// Runs `tests/interop/NAME.py` on the dev build of `annulus`. Returns `None` if the arguments are invalid.
pub fn interop(args: &[&str]) -> Option<anyhow::Result<()>> {
    let ([name, rest @ ..], is_tested) = step::tested(args) else { return None };
    let script = format!("tests/interop/{name}.py");
    let run = || {
        let python = Python::install()?;
        if *name == "console" {
            python.pip(&[PLAYWRIGHT])?;
        }
        let program = python.annulus(is_tested)?;
        python.run(&[&[script.as_str(), &program], rest].concat())
    };
    step::root().ok()?.join(&script).is_file().then(run)
}

/// Builds the client's wheel into `directory`, which is relative to the workspace root.
pub fn wheel(directory: &str) -> anyhow::Result<()> {
    let build = ["-m", "build", "--quiet", "--wheel", "--outdir", directory, "client/python"];
    Python::install()?.run(&build)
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
        python.pip(&["-r", REQUIREMENTS])?;
        Ok(python)
    }

    fn pip(&self, args: &[&str]) -> anyhow::Result<()> {
        self.run(
            &[&["-m", "pip", "install", "--quiet", "--disable-pip-version-check"], args].concat(),
        )
    }

    /// The path of the `annulus` binary, which is built first unless `cargo xtask test` has done so.
    fn annulus(&self, is_tested: bool) -> anyhow::Result<String> {
        if !is_tested {
            step::run_cargo(&self.root, &["build", "--package", "annulus", "--bins"], &[])?;
        }
        Ok(step::binary(&self.root, "debug", "annulus").display().to_string())
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        let label = format!("python {}", args.join(" "));
        step::timed(&label, || {
            let mut command = Command::new(&self.program);
            command.arg("-B").args(args).current_dir(&self.root).stdin(Stdio::null());
            command.env("ANNULUS_BIN", step::binary(&self.root, "debug", "annulus"));
            let status = command.status().context("python could not be started")?;
            anyhow::ensure!(status.success(), "`{label}` failed: {status}");
            Ok(())
        })
    }
}

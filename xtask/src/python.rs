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
const OLDEST_DIRECTORY: &str = "target/python-oldest";
/// The tests that depend most on the version of gRPC, and so also run with the oldest dependencies.
const OLDEST_TESTS: &str = "test_processes or test_asyncio or test_routing or test_tls or dropped";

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
        let driver = "tests/jepsen-style/src/python/driver.py";
        python.run(&["-m", "mypy", config, "--cache-dir=target/mypy", "client/python", driver])?;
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
        let pytest = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "client/python/tests"];
        python.run(&pytest)?;
        let path = format!("--override-ini=pythonpath=../../{OLDEST_DIRECTORY}");
        python.install_oldest()?;
        python.run(&[&pytest[..], &[&path, "-k", OLDEST_TESTS]].concat())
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

/// Returns an interpreter with the packages of every interoperability check.
pub fn with_playwright() -> anyhow::Result<PathBuf> {
    let python = Python::install()?;
    python.pip(&[PLAYWRIGHT])?;
    Ok(python.program)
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

    /// Installs the oldest version of each dependency that the client allows, outside the virtual environment.
    fn install_oldest(&self) -> anyhow::Result<()> {
        let project = std::fs::read_to_string(self.root.join("client/python/pyproject.toml"))?;
        let line = project.lines().find(|it| it.starts_with("dependencies = "));
        let line = line.context("pyproject.toml lists no dependencies")?.replace(">=", "==");
        let mut args = vec!["--upgrade", "--no-deps", "--target", OLDEST_DIRECTORY];
        args.extend(line.split('"').skip(1).step_by(2));
        self.pip(&args)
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

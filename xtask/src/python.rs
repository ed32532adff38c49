//! `cargo xtask python` and `cargo xtask interop`: the checks that are written in Python.
//!
//! Both install their packages into a virtual environment in `target/python`. The tests of an earlier release get
//! their own, with the versions that the release pinned.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::step;

const REQUIREMENTS: &str = "tests/interop/requirements.txt";
/// Large, and needed only by the checks of the console and of the HTTP key API.
const NIGHTLY_PACKAGES: &[&str] = &["playwright==1.66.1", "schemathesis==4.32.5"];
const OLDEST_DIRECTORY: &str = "target/python-oldest";
/// The tests that depend most on the version of gRPC, and so also run with the oldest dependencies.
const OLDEST_TESTS: &str = "test_processes or test_asyncio or test_routing or test_tls or dropped";
const RELEASED_DIRECTORY: &str = "target/python-released";
const PYTEST: &[&str] = &["-m", "pytest", "-q", "-p", "no:cacheprovider", "client/python/tests"];
/// The tests mostly wait for timeouts and leases, so more workers than cores pay off.
const PARALLEL: &[&str] = &["--numprocesses=3", "--dist=worksteal"];

/// Lints all Python code, and type-checks and tests the client, or runs the part that the arguments name. Returns
/// `None` if they are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let (args, is_tested) = step::tested(args);
    let (args, program) = match args {
        [rest @ .., "--program", path] => (rest, Some(*path)),
        _ => (args, None),
    };
    let annulus = || match program {
        Some(path) => Ok(std::path::absolute(path)?),
        None => Python::annulus(is_tested),
    };
    let run = || {
        if let ["released", commit] = args {
            return Python::install_released(commit)?.pytest(&annulus()?, &[]);
        }
        let python = Python::install()?;
        // The build also generates the stubs that mypy needs. Isolation would install its tools twice more.
        let output = "--outdir=target/python-dist";
        python.run(&["-m", "build", "--quiet", "--no-isolation", output, "client/python"])?;
        if args == ["oldest"] {
            python.install_wheel()?;
            python.install_oldest()?;
            let path = format!("--override-ini=pythonpath=../../{OLDEST_DIRECTORY}");
            return python.pytest(&annulus()?, &[PARALLEL, &[&path, "-k", OLDEST_TESTS]].concat());
        }
        python.lint()?;
        if args == ["check"] {
            return Ok(());
        }
        python.install_wheel()?;
        python.pytest(&annulus()?, PARALLEL)
    };
    matches!(args, [] | ["check" | "oldest"] | ["released", _]).then(run)
}

/// Runs `tests/interop/NAME.py` on the dev build of `annulus`. Returns `None` if the arguments are invalid.
pub fn interop(args: &[&str]) -> Option<anyhow::Result<()>> {
    let ([name, rest @ ..], is_tested) = step::tested(args) else { return None };
    let script = format!("tests/interop/{name}.py");
    let run = || {
        let python = Python::install()?;
        if matches!(*name, "console" | "http_kv") {
            python.pip(NIGHTLY_PACKAGES)?;
        }
        let program = Python::annulus(is_tested)?.display().to_string();
        python.run(&[&[script.as_str(), &program], rest].concat())
    };
    step::root().ok()?.join(&script).is_file().then(run)
}

/// Checks the lints and the formatting of all Python code.
pub fn ruff() -> anyhow::Result<()> {
    Python::install()?.ruff()
}

/// Returns an interpreter with the client, and the packages of every interoperability check.
pub fn with_all_packages() -> anyhow::Result<PathBuf> {
    let python = Python::install()?;
    python.pip(NIGHTLY_PACKAGES)?;
    python.pip(&["--force-reinstall", "--no-deps", "--no-build-isolation", "./client/python"])?;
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
        Self::install_in(step::root()?)
    }

    /// Creates or updates the virtual environment of the source tree at `root`.
    fn install_in(root: PathBuf) -> anyhow::Result<Self> {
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

    /// Extracts the client and its tests from an earlier commit, and installs that client.
    #[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
    fn install_released(commit: &str) -> anyhow::Result<Self> {
        let root = step::root()?;
        let tree = root.join(RELEASED_DIRECTORY);
        if tree.exists() {
            std::fs::remove_dir_all(&tree)?;
        }
        std::fs::create_dir_all(&tree)?;
        let output = format!("--output={RELEASED_DIRECTORY}/source.tar");
        // A test runs the examples of a guide.
        let archive =
            ["archive", &output, "--", commit, "client/python", "docs", "proto", REQUIREMENTS];
        step::output(Command::new("git").args(archive).current_dir(&root)).with_context(|| {
            format!(
                "cannot read the commit {commit}; a shallow clone needs `git fetch --unshallow`"
            )
        })?;
        step::output(Command::new("tar").args(["-xf", "source.tar"]).current_dir(&tree))?;
        let python = Self::install_in(tree)?;
        python.pip(&["--no-deps", "./client/python"])?;
        Ok(python)
    }

    fn install_wheel(&self) -> anyhow::Result<()> {
        let links = "--find-links=target/python-dist";
        self.pip(&["--force-reinstall", "--no-deps", "--no-index", links, "annulus"])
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

    /// The path of the dev build of `annulus`, which is built first unless `is_tested`.
    fn annulus(is_tested: bool) -> anyhow::Result<PathBuf> {
        let root = step::root()?;
        if !is_tested {
            step::build(&root, &["annulus"])?;
        }
        Ok(step::binary(&root, "debug", "annulus"))
    }

    fn ruff(&self) -> anyhow::Result<()> {
        self.run(&["-m", "ruff", "check", "--no-cache"])?;
        self.run(&["-m", "ruff", "format", "--check", "--no-cache"])
    }

    fn lint(&self) -> anyhow::Result<()> {
        self.ruff()?;
        let config = "--config-file=client/python/pyproject.toml";
        let driver = "tests/jepsen-style/src/python/driver.py";
        self.run(&["-m", "mypy", config, "--cache-dir=target/mypy", "client/python", driver])?;
        let support = "tests/interop/support";
        self.run(&["-m", "mypy", "--strict", "--cache-dir=target/mypy", support])
    }

    fn pytest(&self, annulus: &Path, args: &[&str]) -> anyhow::Result<()> {
        self.run_with(&[PYTEST, args].concat(), &[("ANNULUS_BIN", annulus)])
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        self.run_with(args, &[])
    }

    fn run_with(&self, args: &[&str], variables: &[(&str, &Path)]) -> anyhow::Result<()> {
        let label = format!("python {}", args.join(" "));
        step::timed(&label, || {
            let mut command = Command::new(&self.program);
            command.arg("-B").args(args).current_dir(&self.root).stdin(Stdio::null());
            command.envs(variables.iter().copied());
            let status = command.status().context("python could not be started")?;
            anyhow::ensure!(status.success(), "`{label}` failed: {status}");
            Ok(())
        })
    }
}

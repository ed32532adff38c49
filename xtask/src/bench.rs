//! `cargo xtask bench`: benchmarks a build with the `dist` profile against baselines and other stores.
//!
//! Builds `annulus` and the benchmark driver (`benches`, feature `compare`), and passes the arguments to the driver.
//! With `--program PATH`, it measures that binary and does not build `annulus`.
//! Data goes to the build directory, because the system's temporary directory may be in memory.

use anyhow::Context as _;

use crate::step;

/// Runs the benchmark that the arguments name. Returns `None` if they name none.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    matches!(
        args,
        [
            "compare"
                | "scan"
                | "watch"
                | "transfer"
                | "leases"
                | "handover"
                | "tls"
                | "cache"
                | "overload"
                | "scale",
            ..
        ]
    )
    .then(|| measure(args))
}

#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
fn measure(args: &[&str]) -> anyhow::Result<()> {
    let root = step::root()?;
    let dir = root.join("target").join("bench");
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let program = root.join("target").join("dist").join("annulus").display().to_string();
    let mut command = vec!["run", "--profile=dist", "--package", "annulus-benches"];
    command.extend(["--features", "compare", "--bin", "annulus-bench", "--"]);
    command.extend(args);
    if !args.iter().any(|arg| arg.split('=').next() == Some("--program")) {
        let build = ["build", "--profile=dist", "--package", "annulus", "--bin", "annulus"];
        step::run_cargo(&root, &build, &[])?;
        command.extend(["--program", &program]);
    }
    step::run_cargo(&root, &command, &[("TMPDIR", &dir.display().to_string())])
}

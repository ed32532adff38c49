//! Runs and times one step of a command: a child process or a closure.
//!
//! Child processes run in the workspace root without stdin, and inherit stdout and stderr. xtask's own messages go to
//! stderr. A step fails if its child fails or cannot be started.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::Context;
use serde::de::DeserializeOwned;

/// Cargo arguments that select all workspace code, including optional features.
pub const EVERYTHING: &[&str] = &["--workspace", "--features", "annulus-benches/compare"];

/// The package that unifies features. It is a dev-dependency of all others.
pub const UNIFIER: &str = "annulus-workspace-hack";

/// Returns the workspace root.
///
/// The path is read at run time instead of compiled in, so that a moved checkout keeps working.
pub fn root() -> anyhow::Result<PathBuf> {
    let own = std::env::var_os("CARGO_MANIFEST_DIR")
        .context("CARGO_MANIFEST_DIR is not set; run this as `cargo xtask`")?;
    let root = Path::new(&own).parent().context("the xtask directory has no parent")?;
    Ok(root.to_path_buf())
}

/// Builds a command that runs `args` in `root`, using the cargo that started xtask.
pub fn cargo(root: &Path, args: &[&str]) -> Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(program);
    command.args(args).current_dir(root).stdin(Stdio::null());
    // `cargo run` has described xtask's package in these variables. The build script of ring watches them, so ring and
    // everything above it would be compiled again whenever xtask and a plain cargo command take turns.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command and returns its standard output.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let output = output.with_context(|| format!("`{line}` could not be started"))?;
    anyhow::ensure!(output.status.success(), "`{line}` failed: {}", output.status);
    String::from_utf8(output.stdout).with_context(|| format!("`{line}` printed invalid UTF-8"))
}

/// Returns cargo's description of the workspace's packages.
pub fn metadata<T: DeserializeOwned>(root: &Path) -> anyhow::Result<T> {
    let text = output(&mut cargo(root, &["metadata", "--format-version", "1", "--no-deps"]))?;
    serde_json::from_str(&text).context("cannot parse cargo's metadata")
}

/// Builds the binaries of `packages` with the dev profile, from the same dependencies as the tests.
///
/// The unifying package must be built too. With `--workspace --bin NAME` the features would be the same, but cargo would
/// stop sharing crates between the macros and the programs, and so compile most of them again.
pub fn build(root: &Path, packages: &[&str]) -> anyhow::Result<()> {
    let mut args = vec!["build", "-p", UNIFIER];
    args.extend(packages.iter().flat_map(|name| ["-p", name]));
    run_cargo(root, &args, &[])
}

/// Runs cargo as a timed step, with additional environment variables.
pub fn run_cargo(root: &Path, args: &[&str], variables: &[(&str, &str)]) -> anyhow::Result<()> {
    timed(&format!("cargo {}", args.join(" ")), || {
        let status = cargo(root, args)
            .envs(variables.iter().copied())
            .status()
            .context("cargo could not be started")?;
        if !status.success() {
            anyhow::bail!("`cargo {}` failed: {status}", args.join(" "));
        }
        Ok(())
    })
}

/// Strips a trailing `--tested`, which asks to use `annulus` as it was last built, for example with other features.
pub fn tested<'a, 'b>(line: &'b [&'a str]) -> (&'b [&'a str], bool) {
    match line {
        [rest @ .., "--tested"] => (rest, true),
        _ => (line, false),
    }
}

pub fn binary(root: &Path, profile: &str, name: &str) -> PathBuf {
    target(root).join(profile).join(name)
}

/// Cargo's build directory.
pub fn target(root: &Path) -> PathBuf {
    root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Runs an already built binary as a timed step.
pub fn run_binary(root: &Path, name: &str, args: &[&str]) -> anyhow::Result<()> {
    let program = binary(root, "debug", name);
    timed(&format!("{name} {}", args.join(" ")), || {
        let mut command = Command::new(&program);
        command.args(args).current_dir(root).stdin(Stdio::null());
        let status = command
            .status()
            .with_context(|| format!("{} could not be started", program.display()))?;
        if !status.success() {
            anyhow::bail!("`{name} {}` failed: {status}", args.join(" "));
        }
        Ok(())
    })
}

/// Runs `work` and prints its duration in minutes, whether or not it succeeds.
#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Clock")]
pub fn timed(label: &str, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    eprintln!("xtask: {label}");
    let started = Instant::now();
    let outcome = work();
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    let word = if outcome.is_ok() { "done" } else { "failed" };
    eprintln!("xtask: {label}: {word} in {minutes:.2} min");
    outcome
}

/// Prints the findings of a check, and fails if there are any.
pub fn report(found: &[String]) -> anyhow::Result<()> {
    for line in found {
        eprintln!("{line}");
    }
    match found.len() {
        0 => Ok(()),
        count => anyhow::bail!("{count} problem(s) found, see above"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_fails_only_if_it_found_problems() {
        assert!(timed("with a finding", || report(&["something".to_owned()])).is_err());
        assert!(timed("without", || report(&[])).is_ok());
    }
}

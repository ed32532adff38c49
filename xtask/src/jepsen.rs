//! `cargo xtask jepsen`: runs real processes under injected faults, then checks the client history.
//!
//! Builds the binary with the dev profile and passes all arguments to the harness (`tests/jepsen-style`), which finds
//! the binary next to itself. This module also implements `cargo xtask load`, which measures a closed-loop workload on
//! a `dist` build without checking it.

use crate::step;

const HARNESS: &str = "annulus-harness";

/// Adds the harness's command `run`, unless the arguments start with a command.
fn harness_args<'a>(args: &[&'a str]) -> Vec<&'a str> {
    let has_command = args.first().is_some_and(|first| !first.starts_with('-'));
    if has_command { args.to_vec() } else { [&["run"], args].concat() }
}

/// Runs the harness once. Returns `None` if `--tested` is not last; the harness validates all other arguments.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let (args, is_tested) = step::tested(args);
    let args = harness_args(args);
    let is_mistaken = args.contains(&"--tested");
    (!is_mistaken).then(|| harness(!is_tested && needs_binary(&args), &args))
}

/// Runs a closed-loop workload on a `dist` build.
pub fn load(args: &[&str]) -> anyhow::Result<()> {
    let root = step::root()?;
    if needs_binary(args) {
        let build = ["build", "--profile=dist", "--package", "annulus", "--bin", "annulus"];
        step::run_cargo(&root, &build, &[])?;
    }
    let run = ["run", "--quiet", "--profile=dist", "--package", HARNESS, "--", "load"];
    step::run_cargo(&root, &[&run, args].concat(), &[])
}

/// Whether the harness will start nodes from this workspace's binary.
fn needs_binary(args: &[&str]) -> bool {
    let flags = ["--endpoints", "--program", "--help", "-h", "help"];
    !args.iter().any(|word| word.split('=').next().is_some_and(|name| flags.contains(&name)))
}

/// Builds the harness, and `annulus` if `with_binary` is set, with the dev profile, and runs the harness.
fn harness(with_binary: bool, args: &[&str]) -> anyhow::Result<()> {
    let root = step::root()?;
    let packages: &[&str] = if with_binary { &[HARNESS, "annulus"] } else { &[HARNESS] };
    step::build(&root, packages)?;
    step::run_binary(&root, HARNESS, args)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_passed_on_and_the_default_command_is_run() {
        assert_eq!(harness_args(&[]), ["run"]);
        assert_eq!(harness_args(&["--minutes", "0.5"]), ["run", "--minutes", "0.5"]);
        assert_eq!(harness_args(&["campaign", "--seed", "2"]), ["campaign", "--seed", "2"]);
        assert!(needs_binary(&["campaign"]) && !needs_binary(&["run", "--endpoints=a:1"]));
    }
}

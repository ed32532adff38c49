//! `cargo xtask check`: runs rustfmt, clippy, rustdoc, [`tidy`], [`code_map`] and [`cycles`], checks that the manual's
//! reference pages are current, and stops at the first failure. `cargo xtask lint` runs the checks that need no build.

use crate::{code_map, cycles, deps, python, step, test, tidy};

/// The test that compares the reference pages with the definitions of the commands and settings.
const REFERENCE_TEST: &str = "reference_pages_are_current";

pub fn run() -> anyhow::Result<()> {
    run_static()?;
    let root = step::root()?;
    step::timed("reference pages", || {
        // Selecting the whole workspace shares the build with `cargo xtask test`.
        for mut command in test::commands(&root, Vec::new(), vec![REFERENCE_TEST])? {
            step::output(command.env_remove("UPDATE"))?;
        }
        Ok(())
    })
}

/// Runs the checks that do not need the tests to be built.
pub fn run_static() -> anyhow::Result<()> {
    let root = step::root()?;
    check_sources()?;
    let lints = [&["clippy", "--all-targets"], step::EVERYTHING, &["--", "-D", "warnings"]];
    step::run_cargo(&root, &lints.concat(), &[])?;
    let strict = [("RUSTDOCFLAGS", "-D warnings")];
    step::run_cargo(&root, &[&["doc", "--no-deps"], step::EVERYTHING].concat(), &strict)
}

pub fn lint() -> anyhow::Result<()> {
    check_sources()?;
    deps::run()?;
    python::ruff()
}

fn check_sources() -> anyhow::Result<()> {
    let root = step::root()?;
    step::timed("tidy", || step::report(&tidy::findings(&root)?))?;
    step::timed("code map", || step::report(&code_map::findings(&root)?))?;
    step::timed("import cycles", || step::report(&cycles::findings(&root)?))?;
    step::run_cargo(&root, &["fmt", "--all", "--check"], &[])
}

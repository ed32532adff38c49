//! `cargo xtask check`: runs rustfmt, clippy, rustdoc, [`tidy`] and [`cycles`], and stops at the first failure.

use crate::{cycles, step, tidy};

pub fn run() -> anyhow::Result<()> {
    let root = step::root()?;
    step::run_cargo(&root, &["fmt", "--all", "--check"], &[])?;
    let lints = [&["clippy", "--all-targets"], step::EVERYTHING, &["--", "-D", "warnings"]];
    step::run_cargo(&root, &lints.concat(), &[])?;
    let strict = [("RUSTDOCFLAGS", "-D warnings")];
    step::run_cargo(&root, &[&["doc", "--no-deps"], step::EVERYTHING].concat(), &strict)?;
    step::timed("tidy", || step::report(&tidy::findings(&root)?))?;
    step::timed("import cycles", || step::report(&cycles::findings(&root)?))
}

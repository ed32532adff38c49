//! `cargo xtask test`: runs all workspace tests with the dev profile.
//!
//! Uses plain `cargo test`, so no extra tools are needed and cargo's summary is the last output on stdout.

use crate::step;

pub fn run() -> anyhow::Result<()> {
    step::run_cargo(&step::root()?, &[&["test"], step::EVERYTHING].concat(), &[])
}

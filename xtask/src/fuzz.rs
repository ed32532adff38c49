//! `cargo xtask fuzz`: runs the fuzz targets one at a time, each for a given time and with fresh seeds.
//!
//! A target is a test whose name ends in `fuzz::TARGET`, and which uses `tests/fuzz/driver.rs`.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use anyhow::{Result, ensure};

use crate::{step, test};

/// Each target with its package.
const TARGETS: [(&str, &str); 6] = [
    ("backup", "annulus-transfer"),
    ("csv", "annulus-transfer"),
    ("json", "annulus-transfer"),
    ("log", "annulus-wal"),
    ("resp", "annulus-redis"),
    ("snapshot", "annulus-raft"),
];
const DEFAULT_SECONDS: u32 = 120;

/// Runs one target, or all. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<Result<()>> {
    let (seconds, names) = match args {
        ["--seconds", seconds, names @ ..] | [names @ .., "--seconds", seconds] => {
            (seconds.parse().ok().filter(|seconds| *seconds > 0)?, names)
        }
        names => (DEFAULT_SECONDS, names),
    };
    let targets = match names {
        [] => TARGETS.to_vec(),
        [name] => vec![*TARGETS.iter().find(|target| target.0 == *name)?],
        _ => return None,
    };
    Some(step::root().and_then(|root| fuzz(&root, &targets, seconds)))
}

/// Builds all targets without running them.
pub fn build(root: &Path) -> Result<()> {
    test::commands(root, TARGETS.map(|target| target.1).into(), Vec::new()).map(drop)
}

fn fuzz(root: &Path, targets: &[(&str, &str)], seconds: u32) -> Result<()> {
    let mut failures = Vec::new();
    for (name, package) in targets {
        let filter = format!("fuzz::{name}");
        for mut command in test::commands(root, vec![package], vec![&filter])? {
            let seed = RandomState::new().hash_one(name);
            command.env("FUZZ_SEED", seed.to_string()).env("FUZZ_SECONDS", seconds.to_string());
            let passed = step::timed(&format!("fuzz {name} from seed {seed}"), || {
                let status = command.status()?;
                ensure!(status.success(), "{status}");
                Ok(())
            });
            // A target that aborts, for example on a failed allocation, cannot print the seed of its case.
            failures.extend(passed.err().map(|error| {
                format!(
                    "{name} failed ({error}); repeat the whole run with: \
                     FUZZ_SEED={seed} FUZZ_SECONDS={seconds} cargo xtask test -p {package} {filter}"
                )
            }));
        }
    }
    step::report(&failures)
}

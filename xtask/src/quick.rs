//! `cargo xtask quick`, which is `.ci/run --quick`: runs the checks, and the tests of the packages that have changed.
//!
//! A change is any difference between the work tree, including untracked files, and the point where it branched from a
//! revision. The packages that depend on a changed one are linted, but not tested.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use crate::{check, deps, python, step, test};

/// Files and directories that affect the build of every package.
const SHARED: &[&str] = &["Cargo.toml", "Cargo.lock", ".cargo", "crates/workspace-hack"];

/// Files outside the packages that tests read, each with the package of those tests.
const READ_BY: &[(&str, &str)] = &[
    ("README.md", "annulus"),
    ("deploy", "annulus-harness"),
    ("docs/cap.md", "annulus"),
    ("docs/reference", "annulus"),
    ("docs/traces", "annulus-sim"),
    ("docs/tutorial.md", "annulus"),
];

#[derive(Deserialize)]
struct Metadata {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
}

#[derive(Debug, Default, PartialEq)]
struct Plan<'a> {
    packages: BTreeSet<&'a str>,
    /// The arguments of `cargo xtask python`, if Python code has changed.
    python: Option<&'static [&'static str]>,
    /// Changed files that belong to no package.
    untested: Vec<&'a str>,
}

/// Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    match args {
        [] => Some(quick(None)),
        [revision] if !revision.starts_with('-') => Some(quick(Some(revision))),
        _ => None,
    }
}

fn quick(revision: Option<&str>) -> anyhow::Result<()> {
    let root = step::root()?;
    let git = |args: &[&str]| step::output(Command::new("git").args(args).current_dir(&root));
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    let upstream = git(&["for-each-ref", "--format=%(upstream:short)", branch.trim()])?;
    let revision = revision.or(upstream.split_whitespace().next()).unwrap_or("HEAD");
    let base = git(&["merge-base", revision, "HEAD"])?;
    let files = git(&["diff", "--name-only", "--no-renames", "-z", base.trim(), "--"])?
        + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let metadata = step::metadata(&root)?;
    let plan = plan(&metadata, files.split_terminator('\0'));

    check::run_static()?;
    deps::run()?;
    let mut tested = Vec::from_iter(plan.packages);
    if !tested.is_empty() {
        test::run_packages(&root, tested.clone())?;
    }
    if let Some(args) = plan.python {
        python::run(args).transpose()?;
        tested.extend(args.is_empty().then_some("the Python client"));
    }
    if tested.is_empty() {
        eprintln!(
            "xtask: no test ran, because no package differs from {revision}; \
             `.ci/run --quick REVISION` compares with another revision"
        );
    } else {
        eprintln!("xtask: tested what differs from {revision}: {}", tested.join(", "));
    }
    if !plan.untested.is_empty() {
        eprintln!("xtask: these changes belong to no package: {}", plan.untested.join(", "));
    }
    Ok(())
}

/// Decides what to test for the changed `files`, which are relative to the workspace root.
fn plan<'a>(metadata: &'a Metadata, files: impl Iterator<Item = &'a str>) -> Plan<'a> {
    let mut plan = Plan::default();
    for file in files {
        let (relative, path) = (Path::new(file), metadata.workspace_root.join(file));
        let contains = |it: &&Package| path.starts_with(it.manifest_path.with_file_name(""));
        let owners = metadata.packages.iter().filter(contains);
        if SHARED.iter().any(|shared| relative.starts_with(shared)) {
            plan.packages.extend(metadata.packages.iter().map(|it| it.name.as_str()));
        } else if relative.starts_with("client/python") {
            plan.python = Some(&[]);
        } else if let Some(owner) = owners.max_by_key(|it| it.manifest_path.components().count()) {
            plan.packages.insert(&owner.name);
        } else if let Some((_, reader)) = READ_BY.iter().find(|it| relative.starts_with(it.0)) {
            plan.packages.insert(reader);
        } else {
            plan.untested.push(file);
        }
        if relative.extension().is_some_and(|end| end == "py") {
            plan.python.get_or_insert(&["check"]);
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_file_selects_the_innermost_package() {
        let packages = ["client", "client/kvctl", "server"].map(|dir| Package {
            name: dir.to_owned(),
            manifest_path: format!("/repo/{dir}/Cargo.toml").into(),
        });
        let metadata = Metadata { workspace_root: "/repo".into(), packages: packages.into() };
        let plan = |files: &[&'static str]| plan(&metadata, files.iter().copied());
        let only = |name| Plan { packages: BTreeSet::from([name]), ..Plan::default() };
        assert_eq!(plan(&["client/kvctl/src/lib.rs"]), only("client/kvctl"));
        assert_eq!(plan(&["client/Cargo.toml", "client/src/lib.rs"]), only("client"));
        assert_eq!(plan(&["docs/traces/put.txt"]), only("annulus-sim"));
        assert_eq!(plan(&["Cargo.lock"]).packages.len(), 3);
        assert_eq!(plan(&["server.md", "docs/a.md"]).untested, ["server.md", "docs/a.md"]);
        assert_eq!(plan(&["tests/interop/tls.py"]).python, Some(&["check"][..]));
        let python = Plan { python: Some(&[]), ..Plan::default() };
        assert_eq!(plan(&["client/python/src/a.py"]), python);
    }
}

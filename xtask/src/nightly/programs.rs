//! Builds only the programs that the selected checks need, and puts their paths into the checks' commands.
//!
//! A failed build of the usual programs ends the run. Any other failed build fails only the checks that need it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, bail, ensure};

use super::checks::{Build, Check};
use super::record;
use crate::{dist, fuzz, python, step};

const RELEASE: Build = Build::Cargo("build --locked --release -p annulus -p annulus-harness");

/// Where `annulus` and `annulus-harness` come from.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Source<'a> {
    #[default]
    Release,
    Artifacts,
    Directory(&'a str),
}

#[derive(Default)]
pub struct Programs {
    /// The replacements for the words in a command.
    words: BTreeMap<&'static str, OsString>,
    /// The directory of each build.
    builds: BTreeMap<Build, Result<PathBuf>>,
    /// The commit that was checked out when the builds began.
    head: String,
    has_uncommitted_changes: bool,
}

impl Programs {
    /// Checks the given paths first, so that a mistake costs no build.
    pub fn prepare(
        root: &Path,
        checks: &[Check],
        source: Source<'_>,
        old: Option<&str>,
    ) -> Result<Self> {
        let git = |args: &[&str]| step::output(Command::new("git").args(args).current_dir(root));
        let head = git(&["rev-parse", "--short=7", "HEAD"]);
        let changes = git(&["status", "--porcelain", "--", &format!(":!{}", record::FILE)]);
        let mut programs = Self {
            head: head.as_deref().unwrap_or("unknown").trim().to_owned(),
            has_uncommitted_changes: changes.is_ok_and(|files| !files.is_empty()),
            ..Self::default()
        };
        if let Some(old) = old {
            let old = std::path::absolute(old)?;
            let commit = commit_of(old.as_os_str())
                .context("--from must name the annulus binary of an earlier release")?;
            programs.words.extend([("OLD", old.into()), ("COMMIT", commit.into())]);
        } else if let Some(check) = checks.iter().find(|check| check.needs_old_release()) {
            bail!("{} needs --from, with the annulus binary of the previous release", check.name);
        }
        if let Source::Directory(directory) = source {
            programs.take_from(&std::path::absolute(directory)?)?;
        }

        let is_used = |word| checks.iter().any(|check| check.uses(&[word]));
        if is_used("PYTHON") {
            programs.words.insert("PYTHON", python::with_all_packages()?.into());
        }
        // The installs replace `release/annulus` in the target directory, so they precede the usual build.
        for kind in checks.iter().filter_map(|check| check.build) {
            programs.builds.entry(kind).or_insert_with(|| build(root, kind));
        }
        if checks.iter().any(Check::needs_programs) {
            match source {
                Source::Directory(_) => {}
                Source::Release => programs.take_from(&build(root, RELEASE)?.join("release"))?,
                Source::Artifacts => {
                    let built = programs.builds.remove(&Build::Artifacts);
                    let directory = built.unwrap_or_else(|| build(root, Build::Artifacts))?;
                    programs.take_from(&directory)?;
                    programs.builds.insert(Build::Artifacts, Ok(directory));
                }
            }
        }
        if source == Source::Artifacts && is_used("DYNAMIC") {
            programs.words.insert("DYNAMIC", build(root, RELEASE)?.join("release/annulus").into());
        }
        Ok(programs)
    }

    fn take_from(&mut self, directory: &Path) -> Result<()> {
        for name in ["annulus", "annulus-harness", "kvctl"] {
            let path = directory.join(name);
            ensure!(path.is_file(), "the program {} is missing", path.display());
        }
        self.words.insert("HARNESS", directory.join("annulus-harness").into());
        self.words.insert("NEW", directory.join("annulus").into());
        self.words.insert("DYNAMIC", directory.join("annulus").into());
        Ok(())
    }

    /// Returns the command line of a check. Fails if its build has failed.
    pub fn command(&self, check: &Check) -> Result<Vec<OsString>> {
        let built = match check.build.map(|kind| &self.builds[&kind]) {
            Some(Ok(directory)) => Some(directory),
            Some(Err(error)) => bail!("{error:#}"),
            None => None,
        };
        let mut line = Vec::new();
        for word in check.command.split(' ') {
            if let Some(path) = word.strip_prefix("BUILT/") {
                line.push(built.context("the check names no build")?.join(path).into());
            } else {
                line.push(self.words.get(word).cloned().unwrap_or_else(|| word.into()));
            }
        }
        Ok(line)
    }

    /// Returns the commit that a check tests. A `+` marks uncommitted changes, so that the pass counts for no release.
    pub fn commit(&self, check: &Check) -> Result<String> {
        let mut commit =
            if check.needs_programs() { commit_of(&self.words["NEW"])? } else { self.head.clone() };
        if self.has_uncommitted_changes {
            commit.push('+');
        }
        Ok(commit)
    }

    pub fn is_old_release(&self, commit: &str) -> bool {
        self.words.get("COMMIT").is_some_and(|old| old.to_string_lossy().starts_with(commit))
    }
}

/// Runs a build, and returns the directory of its results.
fn build(root: &Path, kind: Build) -> Result<PathBuf> {
    match kind {
        Build::Artifacts => return dist::build("release"),
        Build::Crates => return package_crates(root),
        Build::InstallFromGit => {
            let url = format!("file://{}", root.display());
            return install(root, "target/install-git", &["--git", &url, "annulus"]);
        }
        Build::InstallFromPath => {
            return install(root, "target/install-path", &["--path", "annulus"]);
        }
        Build::Cargo(args) => step::run_cargo(root, &Vec::from_iter(args.split(' ')), &[])?,
        Build::Fuzz => fuzz::build(root)?,
        Build::Own => {}
    }
    Ok(step::target(root))
}

/// Cargo caches unpacked crates by their directory and version, so each build needs a directory of its own.
fn package_crates(root: &Path) -> Result<PathBuf> {
    let parent = root.join("target/crates");
    if parent.exists() {
        std::fs::remove_dir_all(&parent)?;
    }
    let target = parent.join(UNIX_EPOCH.elapsed()?.as_secs().to_string());
    let option = format!("--target-dir={}", target.display());
    let args = ["package-crates", "--locked", "--allow-dirty", &option];
    step::run_cargo(root, &args, &[("CARGO_PROFILE_DEV_DEBUG", "false")])?;
    Ok(target)
}

/// Installs the programs, and shares the target directory with the other builds.
fn install(root: &Path, destination: &str, source: &[&str]) -> Result<PathBuf> {
    let target = step::target(root).display().to_string();
    let args = ["install", "--locked", "--force", "--root", destination, "--target-dir", &target];
    step::run_cargo(root, &[&args, source].concat(), &[])?;
    step::output(Command::new(root.join(destination).join("bin/kvctl")).arg("version"))?;
    Ok(root.join(destination))
}

/// Finds the commit in the output of `annulus version`.
fn commit_of(annulus: &OsStr) -> Result<String> {
    let version = step::output(Command::new(annulus).arg("version"))?;
    Ok(version.split(['(', ')']).nth(1).unwrap_or("unknown").to_owned())
}

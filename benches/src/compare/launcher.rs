//! Applies `--memory-limit` and `--read-delay`, or a CPU quota, to the servers of one store.
//!
//! A shell script takes the place of the server's program. It enters a new cgroup, sets environment variables and then
//! executes the program, so the limit covers every page that the server allocates.

#![expect(clippy::disallowed_methods, reason = "scripts and cgroups are not product data")]

mod cgroups;
mod slow_reads;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use annulus_harness::process::WorkDir;
use annulus_text::units::ByteSize;
use anyhow::{Context as _, Result, ensure};

pub use self::cgroups::Cgroups;
use self::slow_reads::SlowReads;
use crate::args::Compare;
use crate::store::System;

const OOM_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FIXED_SYNCS: &str = include_str!("../../preload/fixed_syncs.c");

#[derive(Debug, thiserror::Error)]
#[error("a server was killed for lack of memory, with a limit of {}", .0.legible())]
pub struct OutOfMemory(ByteSize);

pub struct Launcher {
    /// The program to start for each server.
    pub program: PathBuf,
    pub slow_reads: Option<SlowReads>,
    memory_limit: Option<ByteSize>,
    cgroups: Option<Arc<Cgroups>>,
    cgroup_prefix: String,
    dir: WorkDir,
}

impl Launcher {
    pub fn create(system: System, args: &Compare, cgroups: Option<Arc<Cgroups>>) -> Result<Self> {
        let dir = WorkDir::new("launcher")?;
        let mut launcher = Self {
            program: system.program(args)?.to_owned(),
            slow_reads: args.read_delay.map(|_| SlowReads::compile(dir.path())).transpose()?,
            memory_limit: args.memory_limit,
            cgroups,
            cgroup_prefix: format!("{system:?}-"),
            dir,
        };
        if args.is_beyond_memory() {
            launcher.install(&launcher.exports(system)?)?;
        }
        Ok(launcher)
    }

    /// Gives each server a CPU quota, and keeps its syncs away from the disk that all servers share.
    pub fn with_quota(
        system: System,
        program: &Path,
        quota_us: u64,
        period_us: u64,
    ) -> Result<Self> {
        let mut launcher = Self {
            program: program.to_owned(),
            slow_reads: None,
            memory_limit: None,
            cgroups: Some(Arc::new(Cgroups::limit_cpu(quota_us, period_us)?)),
            cgroup_prefix: format!("{system:?}-"),
            dir: WorkDir::new("launcher")?,
        };
        let export = if system == System::Etcd {
            // Go bypasses the C library, so etcd's syncs can be skipped but not modelled. Its scheduler would also
            // waste the quota on one thread per core.
            "export ETCD_UNSAFE_NO_FSYNC=true GOMAXPROCS=1".to_owned()
        } else {
            let library = compile_library(launcher.dir.path(), "fixed_syncs", FIXED_SYNCS)?;
            format!("export LD_PRELOAD={}", quoted(library.display()))
        };
        launcher.install(&[export])?;
        Ok(launcher)
    }

    /// Replaces the program with a script that enters a cgroup and runs `exports` first.
    fn install(&mut self, exports: &[String]) -> Result<()> {
        let mut lines = vec!["#!/bin/sh -e".to_owned()];
        lines.extend(self.cgroups.iter().map(|cgroups| cgroups.commands(&self.cgroup_prefix)));
        lines.extend_from_slice(exports);
        lines.push(format!("exec {} \"$@\"\n", quoted(self.program.display())));
        let script = self.dir.path().join("launch");
        fs::write(&script, lines.join("\n"))?;
        fs::set_permissions(&script, Permissions::from_mode(0o700))?;
        self.try_out(&script)?;
        self.program = script;
        Ok(())
    }

    fn exports(&self, system: System) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        if let Some(limit) = self.memory_limit {
            let (name, value) = memory_setting(system, limit)?;
            lines.push(format!("export {name}={}", quoted(value)));
            if system == System::Etcd {
                // This is the default of etcd 3.6. Earlier releases keep ten times as many log entries in memory.
                lines.push("export ETCD_SNAPSHOT_COUNT=${ETCD_SNAPSHOT_COUNT:-10000}".to_owned());
            }
        }
        for (name, path) in self.slow_reads.iter().flat_map(|slow_reads| &slow_reads.variables) {
            lines.push(format!("export {name}={}", quoted(path.display())));
        }
        Ok(lines)
    }

    /// Runs the script once, because a server that cannot start would only show as a timeout.
    fn try_out(&self, script: &Path) -> Result<()> {
        let output = Command::new(script).arg("--version").output();
        let output = output
            .context("cannot run a script; set TMPDIR to a directory that allows programs")?;
        self.check_memory()?;
        let program = self.program.display();
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot launch {program}: {}", errors.trim());
        if let Some(slow_reads) = &self.slow_reads {
            ensure!(
                slow_reads.was_loaded()?,
                "--read-delay has no effect on {program}; name a dynamically linked binary, \
                 such as the one from `cargo build --profile dist -p annulus`"
            );
        }
        Ok(())
    }

    /// Runs `step`, but fails with [`OutOfMemory`] as soon as the kernel has killed a server.
    pub async fn supervise<T>(
        &self,
        mut step: impl Future<Output = Result<T>> + Unpin,
    ) -> Result<T> {
        loop {
            let outcome = tokio::time::timeout(OOM_POLL_INTERVAL, &mut step).await;
            self.check_memory()?;
            if let Ok(outcome) = outcome {
                return outcome;
            }
        }
    }

    fn check_memory(&self) -> Result<(), OutOfMemory> {
        match (&self.cgroups, self.memory_limit) {
            (Some(cgroups), Some(limit)) if cgroups.has_oom_kill(&self.cgroup_prefix) => {
                Err(OutOfMemory(limit))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the environment variable that fits a server to `limit`. A value in this process's environment is kept.
pub fn memory_setting(system: System, limit: ByteSize) -> Result<(&'static str, String)> {
    let name = if system == System::Etcd { "GOMEMLIMIT" } else { "ANNULUS_MEMORY" };
    if let Ok(value) = std::env::var(name) {
        return Ok((name, value));
    }
    let limit_mib = limit.0 >> 20;
    if system == System::Etcd {
        // Go's garbage collector ignores cgroups, and would let the heap grow to twice its live size.
        // The variable needs an etcd that was built with Go 1.19 or later.
        return Ok((name, format!("{}MiB", limit_mib * 3 / 4)));
    }
    // The Helm chart limits a pod to twice its `memory` plus 128 MiB.
    ensure!(
        limit_mib >= 256,
        "the Helm chart's lowest limit is 256MiB; raise --memory-limit, or set {name}"
    );
    Ok((name, format!("{}MiB", (limit_mib - 128) / 2)))
}

/// Fails unless a server of [`Launcher::with_quota`] has loaded the library that models its syncs.
pub fn ensure_fixed_syncs(process: u32) -> Result<()> {
    let maps = fs::read_to_string(format!("/proc/{process}/maps"))?;
    ensure!(
        maps.contains("fixed_syncs.so"),
        "cannot model the syncs of a static binary; name a dynamically linked one, \
         such as the one from `cargo build --profile dist -p annulus`"
    );
    Ok(())
}

/// Compiles C code into a library for `LD_PRELOAD` in `dir`, and returns its path.
fn compile_library(dir: &Path, name: &str, code: &str) -> Result<PathBuf> {
    let source = dir.join(format!("{name}.c"));
    let library = source.with_extension("so");
    fs::write(&source, code)?;
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status()
        .context("a modelled disk needs the C compiler `cc` on PATH")?;
    ensure!(compiled.success(), "cc exited with {compiled}");
    Ok(library)
}

/// Quotes a word for the shell.
fn quoted(word: impl std::fmt::Display) -> String {
    format!("'{}'", word.to_string().replace('\'', r"'\''"))
}

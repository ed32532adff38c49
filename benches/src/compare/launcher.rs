//! Applies `--memory-limit` and `--read-delay` to the servers of one store.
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

#[derive(Debug, thiserror::Error)]
#[error("a server was killed for lack of memory, with a limit of {}", .0.legible())]
pub struct OutOfMemory(ByteSize);

pub struct Launcher {
    /// The program to start for each server.
    pub program: PathBuf,
    pub slow_reads: Option<SlowReads>,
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
            cgroups,
            cgroup_prefix: format!("{system:?}-"),
            dir,
        };
        if args.is_beyond_memory() {
            let script = launcher.dir.path().join("launch");
            fs::write(&script, launcher.script(system)?)?;
            fs::set_permissions(&script, Permissions::from_mode(0o700))?;
            launcher.try_out(&script)?;
            launcher.program = script;
        }
        Ok(launcher)
    }

    fn script(&self, system: System) -> Result<String> {
        let mut lines = vec!["#!/bin/sh -e".to_owned()];
        if let Some(cgroups) = &self.cgroups {
            lines.push(cgroups.commands(&self.cgroup_prefix));
            let (name, value) = memory_setting(system, cgroups.limit)?;
            lines.push(format!("export {name}={}", quoted(value)));
            if system == System::Etcd {
                // This is the default of etcd 3.6. Earlier releases keep ten times as many log entries in memory.
                lines.push("export ETCD_SNAPSHOT_COUNT=${ETCD_SNAPSHOT_COUNT:-10000}".to_owned());
            }
        }
        for (name, path) in self.slow_reads.iter().flat_map(|slow_reads| &slow_reads.variables) {
            lines.push(format!("export {name}={}", quoted(path.display())));
        }
        lines.push(format!("exec {} \"$@\"\n", quoted(self.program.display())));
        Ok(lines.join("\n"))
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
        match &self.cgroups {
            Some(cgroups) if cgroups.has_oom_kill(&self.cgroup_prefix) => {
                Err(OutOfMemory(cgroups.limit))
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

/// Quotes a word for the shell.
fn quoted(word: impl std::fmt::Display) -> String {
    format!("'{}'", word.to_string().replace('\'', r"'\''"))
}

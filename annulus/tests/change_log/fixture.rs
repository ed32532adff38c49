//! Loggers, followers and their files. The destination is `backups` in the directory that a test's clusters share.
//!
//! A running logger waits 200 times the pause of its last mark, which is long on a busy machine. The tests therefore
//! get their marks by stopping a logger, and never wait for its interval.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::{KeyRange, ScanEntry};
use annulus_harness::cluster::Layout;
use annulus_harness::process::wait_until;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};
use tokio::process::Child;
use tokio::time::{Instant, timeout};

use crate::backup::files;
use crate::restore::{Site, TIMEOUT};
use crate::support::{Finished, signal};

pub const HOUR: Duration = Duration::from_secs(3_600);
pub const MARKER: &str = "annulus/restore-in-progress";
const PROMOTED: &str = "annulus/{standby}/promoted";

/// A source with two groups, and a target with another number of shards.
pub async fn sites(dir: &TempDir) -> (Site<'_>, Site<'_>) {
    let layout = Layout { shards: 8, lanes: 2, ..Layout::default() };
    tokio::join!(Box::pin(Site::start_with(dir, layout, "")), Box::pin(Site::start(dir)))
}

/// A command that prints JSON lines until it is stopped.
pub struct Service {
    pub child: Child,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl Service {
    pub fn spawn(mut command: Command) -> Self {
        let (stdout, stderr) = (NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
        command.stdin(Stdio::null());
        command.stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());
        let child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
        Self { child, stdout, stderr }
    }

    /// The output so far. The code is -1 if the process is running or was killed.
    fn output(&mut self) -> Finished {
        let code = self.child.try_wait().unwrap().and_then(|status| status.code()).unwrap_or(-1);
        let read = |file: &NamedTempFile| fs::read_to_string(file.path()).unwrap();
        Finished { code, stdout: read(&self.stdout), stderr: read(&self.stderr) }
    }

    /// Waits until the running process has printed such a line.
    pub async fn wait_for(&mut self, is_wanted: impl Fn(&Value) -> bool) {
        let has_line = || {
            let output = self.output();
            assert_eq!(output.code, -1, "{output:?}");
            let mut lines = output.stdout.lines().filter_map(|it| serde_json::from_str(it).ok());
            std::future::ready(lines.any(|line: Value| is_wanted(&line)))
        };
        let printed = wait_until("the line is printed", TIMEOUT, has_line).await;
        assert!(printed.is_ok(), "{printed:?}: {:?}", self.output());
    }

    pub async fn exit(mut self) -> Finished {
        let exited = timeout(TIMEOUT, self.child.wait()).await;
        assert!(exited.is_ok(), "it keeps running: {:?}", self.output());
        self.output()
    }

    pub async fn stop(self, with: Signal) -> Finished {
        signal(&self.child, with);
        self.exit().await
    }
}

impl Site<'_> {
    pub fn spawn(&self, line: &str) -> Service {
        Service::spawn(self.command(&format!("-o jsonl {line}")))
    }

    /// Runs a logger until all earlier writes can be restored. Returns the Unix time of its last mark.
    pub async fn extend_log(&self) -> u64 {
        self.extend_log_with("").await
    }

    pub async fn extend_log_with(&self, flags: &str) -> u64 {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut logger =
                self.spawn(&format!("backup backups --follow --interval 100ms{flags}"));
            logger.wait_for(|line| line["state"] == "following").await;
            let stopped = logger.stop(Signal::TERM).await;
            if stopped.code == 0 {
                return steps(self.dir).last().unwrap().time_ms;
            }
            // A busy machine may need more time than the last step gets.
            assert!(stopped.code == 3 && Instant::now() < deadline, "{stopped:?}");
        }
    }

    /// Starts a follower, and waits until the standby has reached a time.
    pub async fn follow(&self, time_ms: u64) -> Service {
        let mut follower = self.spawn("restore backups --follow");
        follower.wait_for(|line| line["state"] == "following").await;
        self.wait_for_standby(time_ms).await;
        follower
    }

    pub async fn wait_for_standby(&self, time_ms: u64) {
        let has_reached = || async {
            let marker = self.client.get(MARKER).await.unwrap().value.unwrap();
            let line = str::from_utf8(&marker).unwrap().lines().next().unwrap();
            line.strip_prefix("standby ").unwrap().parse::<u64>().unwrap() >= time_ms
        };
        wait_until("the standby has caught up", TIMEOUT, has_reached).await.unwrap();
    }

    pub async fn promote(&self) -> Finished {
        self.kvctl("restore backups --promote --yes").await
    }

    pub async fn restore_at(&self, time: &str) -> Finished {
        self.kvctl(&format!("restore backups --force --yes --at {time}")).await
    }

    pub async fn entries(&self) -> Vec<ScanEntry> {
        self.client.scan(KeyRange::all()).stream().try_collect().await.unwrap()
    }

    /// The value of each key that a restore copies, and whether it has a TTL.
    pub async fn contents(&self) -> BTreeMap<Bytes, (Bytes, bool)> {
        let is_data = |it: &ScanEntry| !it.has_lease && it.key != MARKER && it.key != PROMOTED;
        let entries = self.entries().await.into_iter().filter(is_data);
        entries.map(|it| (it.key, (it.value, it.expires_in.is_some()))).collect()
    }

    /// The remaining TTLs, in the order of their keys.
    pub async fn ttls(&self) -> Vec<Duration> {
        let unleased = self.entries().await.into_iter().filter(|it| !it.has_lease);
        unleased.filter_map(|it| it.expires_in).collect()
    }
}

pub struct StoredStep {
    pub time_ms: u64,
    pub manifest: PathBuf,
    pub first_file: Option<PathBuf>,
}

pub fn all_files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    files::list(path).iter().flat_map(|entry| all_files(entry)).collect()
}

/// The steps of the log, oldest first.
pub fn steps(dir: &TempDir) -> Vec<StoredStep> {
    let files = all_files(&dir.path().join("backups/log"));
    let step = |manifest: &PathBuf| {
        let name = manifest.file_name()?.to_str()?;
        let name = name.strip_suffix(".step").or_else(|| name.strip_suffix(".first"))?;
        let fields: Vec<_> = name.split('-').collect();
        let start = format!("{}-{}-", fields[0], fields[1]);
        let is_data = |file: &&PathBuf| {
            file.file_name().unwrap().to_str().unwrap().starts_with(&start)
                && file.extension().unwrap() == "data"
        };
        let first_file = files.iter().find(is_data).filter(|_| fields[4].parse() != Ok(0_u64));
        let time_ms = fields[3].parse().unwrap();
        Some(StoredStep { time_ms, manifest: manifest.clone(), first_file: first_file.cloned() })
    };
    let mut steps: Vec<_> = files.iter().filter_map(step).collect();
    steps.sort_by_key(|step| step.time_ms);
    steps
}

/// Asserts a refusal, and returns the times that it names as `--at TIME`. There is at least one.
#[track_caller]
pub fn suggested_times(refused: &Finished) -> Vec<String> {
    refused.assert(2, "--at 2");
    let time = |rest: &str| format!("2{}Z", rest.split_once('Z').unwrap().0);
    refused.stderr.split("--at 2").skip(1).map(time).collect()
}

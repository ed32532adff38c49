//! The steps that import the files and back them up. They run the same `kvctl` commands that a user would.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use annulus_client::{Consistency, KeyRange};
use annulus_runtime::disk;
use annulus_text::units::human_bytes;
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde_json::Value;

use super::files::Selection;
use super::text::{counted, per_second, seconds};
use super::tour::{Tour, TourState};

const MAX_IMPORT_TIME: Duration = Duration::from_secs(25);

impl Tour<'_> {
    pub(super) async fn import(&mut self, state: &mut TourState) -> anyhow::Result<()> {
        let Selection { root, files, bytes, skipped } = self.picked;
        self.report.step(&format!("2. Import files from {}", root.display()));
        self.report.note(&format!(
            "{}, {}",
            counted(files.len() as u64, "file"),
            human_bytes(*bytes)
        ));
        let rest = skipped.line();
        if !rest.is_empty() {
            self.report.note(&rest);
        }
        let dir = &self.cluster.layout().dir;
        let list = dir.join("files.txt");
        let names: String = files.iter().flat_map(|file| [file.key.as_str(), "\0"]).collect();
        disk::replace_file(self.env.disk.as_ref(), dir, "files.txt", names.as_bytes())?;
        self.report.command(&format!(
            "import '{}' --files-from '{}'",
            root.display(),
            list.display()
        ));

        let began_us = self.env.clock.monotonic_us();
        let args = [
            "import".as_ref(),
            "--files-from".as_ref(),
            list.as_os_str(),
            "--".as_ref(),
            root.as_os_str(),
        ];
        state.files.clone_from(files);
        if let Ok(result) = tokio::time::timeout(MAX_IMPORT_TIME, self.kvctl(&args)).await {
            result?;
        } else {
            let keys = state.client.scan(KeyRange::all()).keys_only().stream();
            let keys: BTreeSet<Bytes> = keys.map_ok(|entry| entry.key).try_collect().await?;
            state.files.retain(|file| keys.contains(file.key.as_bytes()));
            self.report.note("stopped the import early to stay within the time limit");
        }
        state.imported_us = self.env.clock.monotonic_us();
        let (count, us) = (state.files.len() as u64, state.imported_us - began_us);
        let bytes = state.files.iter().map(|file| file.data.len() as u64).sum();
        let (size, rate) = (human_bytes(bytes), human_bytes(per_second(bytes, us)));
        let summary = format!("{}, {size} in {} ({rate}/s)", counted(count, "file"), seconds(us));
        self.report.note(&summary);
        self.report.add_summary("imported", summary);

        // This read also brings the session up to date, so that its later reads must see every file.
        self.report.command("count");
        let stored = state.session.count(KeyRange::all()).consistency(Consistency::Linearizable);
        let stored = stored.await?.count;
        let problem = (stored < count).then(|| format!("found only {}", counted(stored, "key")));
        self.report.check("the cluster has a key for every imported file", problem.as_slice());
        Ok(())
    }

    pub(super) async fn back_up(&mut self, state: &TourState) -> anyhow::Result<()> {
        self.report.step("9. Take a consistent backup and verify it");
        let dest = self.cluster.layout().dir.join("backup");
        let began_us = self.env.clock.monotonic_us();
        self.report.command(&format!("backup '{}'", dest.display()));
        let taken = self.kvctl(&["backup".as_ref(), dest.as_os_str()]).await?;
        self.report.command(&format!("backup verify '{}'", dest.display()));
        let verified =
            self.kvctl(&["backup".as_ref(), "verify".as_ref(), dest.as_os_str()]).await?;
        let us = self.env.clock.monotonic_us() - began_us;

        let keys = state.client.count(KeyRange::all()).await?.count;
        let matches = verified["keys"] == keys && verified["digest"] == taken["digest"];
        let problem =
            (!matches).then(|| format!("the cluster has {keys} keys; verify printed {verified}"));
        self.report
            .check("the backup is intact and has as many keys as the cluster", problem.as_slice());
        self.report.add_summary(
            "backed up",
            format!("{}, verified, in {}", counted(keys, "key"), seconds(us)),
        );
        Ok(())
    }

    /// Runs `kvctl` and returns its JSON output. Its progress bars and errors go to the terminal.
    async fn kvctl(&self, args: &[&OsStr]) -> anyhow::Result<Value> {
        let layout = self.cluster.layout();
        let mut command = tokio::process::Command::new(&layout.program);
        command.args(["kvctl", "-o", "json", "--timeout", "20s"]).args(args);
        // Keep the checkpoint of an interrupted import out of the user's home directory.
        command
            .env("ANNULUS_ENDPOINTS", layout.endpoints().join(","))
            .env("XDG_STATE_HOME", &layout.dir);
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let output = child.context("cannot start kvctl")?.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "kvctl {} failed with {}",
            args[0].display(),
            output.status
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

//! The steps that import the files and back them up. They call the library behind the `kvctl` commands they show.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::{Client, Consistency, KeyRange};
use annulus_kvctl::progress_bars;
use annulus_runtime::disk;
use annulus_text::units::human_bytes;
use annulus_transfer::backup::{self, Chain, Check, Contents, Dest, Identities, Location};
use annulus_transfer::{Connection, StorageFailure, import};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::TryStreamExt as _;

use super::files::Selection;
use super::report::Report;
use super::text::{grouped_count, per_second, seconds};
use super::tour::{Tour, TourState};
use crate::cluster::Layout;

const MAX_IMPORT_TIME: Duration = Duration::from_secs(25);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

impl Tour<'_> {
    pub(super) async fn import(&mut self, state: &mut TourState) -> anyhow::Result<()> {
        let Selection { root, files, bytes, skipped } = self.picked;
        self.report.step(&format!("2. Import files from {}", root.display()));
        self.report.note(&format!(
            "{}, {}",
            grouped_count(files.len() as u64, "file"),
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
        let importing = Box::pin(import_files(self.cluster.layout(), root, list));
        state.files.clone_from(files);
        let imported = tokio::time::timeout(MAX_IMPORT_TIME, importing).await;
        let is_complete = imported.is_ok();
        if let Ok(result) = imported {
            result.map_err(with_advice).context("cannot import the files")?;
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
        let summary =
            format!("{}, {size} in {} ({rate}/s)", grouped_count(count, "file"), seconds(us));
        self.report.note(&summary);
        self.report.add_summary("imported", summary);

        // This read also brings the session up to date, so that its later reads must see every file.
        self.report.command("count");
        let stored = state.session.count(KeyRange::all()).consistency(Consistency::Linearizable);
        let stored = stored.await?.count;
        check_import(self.report, is_complete, files.len() as u64, stored);
        Ok(())
    }

    pub(super) async fn back_up(&mut self, state: &TourState) -> anyhow::Result<()> {
        self.report.step("9. Take a consistent backup and verify it");
        let dest = self.cluster.layout().dir.join("backup");
        let began_us = self.env.clock.monotonic_us();
        self.report.command(&format!("backup '{}'", dest.display()));
        let taken = Box::pin(take_backup(self.cluster.layout(), &dest)).await;
        let taken = taken.map_err(with_advice).context("cannot take a backup")?;
        self.report.command(&format!("backup verify '{}'", dest.display()));
        let verified = Box::pin(verify_backup(&dest))
            .await
            .map_err(with_advice)
            .context("cannot verify the backup")?;
        let us = self.env.clock.monotonic_us() - began_us;

        let keys = state.client.count(KeyRange::all()).await?.count;
        let matches = verified.keys == keys && verified.digest == taken.digest;
        let problem = (!matches).then(|| {
            format!(
                "the cluster has {keys} keys; the backup has {} with digest {}",
                verified.keys, verified.digest
            )
        });
        self.report
            .check("the backup is intact and has as many keys as the cluster", problem.as_slice());
        self.report.add_summary(
            "backed up",
            format!("{}, verified, in {}", grouped_count(keys, "key"), seconds(us)),
        );
        Ok(())
    }
}

/// Compares the number of keys with the number of files. An unfinished import does not say which files it wrote.
fn check_import(report: &mut Report, is_complete: bool, files: u64, keys: u64) {
    let guarantee = "the cluster has a key for every imported file";
    if is_complete {
        let problem = (keys < files).then(|| format!("found only {}", grouped_count(keys, "key")));
        report.check(guarantee, problem.as_slice());
    } else {
        let limit = MAX_IMPORT_TIME.as_secs();
        let reason = format!("the import took over {limit} s; pass a smaller directory to --from");
        report.skip(guarantee, &reason);
    }
}

/// Adds the remedy to a storage failure, such as a full disk.
fn with_advice(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().and_then(StorageFailure::of) {
        Some((failure, message)) => anyhow::anyhow!("{message}; {}", failure.advice()),
        None => error,
    }
}

/// Each step has a client of its own, so that an import that is cut short leaves no calls in the tour's client.
async fn connect(layout: &Layout) -> anyhow::Result<Connection> {
    let builder = Client::builder().endpoints(layout.endpoints()).deadline(REQUEST_TIMEOUT);
    Ok(Connection::new(builder.connect().await?, REQUEST_TIMEOUT))
}

async fn import_files(layout: &Layout, root: &Path, list: PathBuf) -> anyhow::Result<()> {
    let mut source = import::Source::default();
    source.path = root.to_owned();
    source.files_from = Some(list);
    let mut options = import::Options::default();
    // Keep the checkpoint of an interrupted import out of the user's home directory.
    options.state_dir = Some(layout.dir.clone());
    let input = import::Input::open(source, progress_bars()).await?;
    let connection = connect(layout).await?;
    import::run(&connection, &input, &options).await.map_err(|error| *error.cause)?;
    // Writers that are not closed expire.
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, connection.client.close()).await;
    Ok(())
}

async fn take_backup(layout: &Layout, path: &Path) -> anyhow::Result<Contents> {
    let dest = Dest::create(&Location::new(path), REQUEST_TIMEOUT, progress_bars()).await?;
    let taken = backup::take(&connect(layout).await?, &dest, &backup::Options::default()).await?;
    for note in taken.notes {
        eprintln!("note: {note}");
    }
    Ok(taken.summary.contents)
}

async fn verify_backup(path: &Path) -> anyhow::Result<Contents> {
    let dest = Dest::open(&Location::new(path), REQUEST_TIMEOUT, progress_bars()).await?;
    let chain = Chain::find(&dest, None).await?;
    let contents = chain.summary().contents;
    backup::verify(&dest, chain, &Check::Records(Identities::default())).await?;
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_import_skips_its_check_and_fails_the_demo() {
        let mut report = Report::default();
        check_import(&mut report, true, 10, 10);
        assert!(report.is_success());
        check_import(&mut report, false, 10, 4);
        assert!(!report.is_success());
        assert!(report.verdict().contains("every imported file: the import took over 25 s"));
    }
}

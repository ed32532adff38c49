//! Detects a directory that aborts the process whenever it is opened.
//!
//! On some kinds of corruption fjall panics again during unwinding, which aborts. An abort cannot be caught, so the
//! node would crash-loop forever. While a directory is being opened, a SIGABRT handler therefore appends one byte to a
//! counter file in it. After two aborts the directory is treated as corrupt.
//!
//! A kill (by an operator or the OOM killer) or a power loss is not counted, because it says nothing about the data. An
//! abort in another thread, or an allocation failure under a process limit, is a false positive; the operator may then
//! delete the counter file.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use annulus_runtime::{Disk, RealDisk};
use signal_hook::SigId;
use signal_hook::consts::SIGABRT;
use signal_hook::flag::register_conditional_default;
use signal_hook::low_level::{pipe, unregister};

const FILE: &str = "aborts";
/// The directory counts as corrupt after this many aborts. A single abort may have had an unrelated cause.
const MAX_ABORTS: u64 = 2;

/// Counts process aborts (SIGABRT) in a file, until dropped.
pub(super) struct AbortCounter {
    path: PathBuf,
    id: SigId,
}

/// Starts counting aborts, if the directory exists. The inner error means that the abort limit has been reached.
pub(super) fn watch(dir: &Path) -> io::Result<Result<Option<AbortCounter>, String>> {
    if !RealDisk.exists(dir)? {
        return Ok(Ok(None));
    }
    let path = dir.join(FILE);
    let file = OpenOptions::new().create(true).append(true).open(&path)?;
    let aborts = file.metadata()?.len();
    if aborts >= MAX_ABORTS {
        let file = path.display();
        return Ok(Err(format!(
            "the process aborted {aborts} times while opening it; delete {file} to reset the count"
        )));
    }
    Ok(Ok(Some(AbortCounter { path, id: pipe::register(SIGABRT, file)? })))
}

impl AbortCounter {
    /// Resets the count after a successful open.
    pub(super) fn passed(&self) -> io::Result<()> {
        RealDisk.remove_file(&self.path)
    }
}

impl Drop for AbortCounter {
    fn drop(&mut self) {
        unregister(self.id);
        // signal-hook leaves its handler installed. Restore the default action, or the process would ignore SIGABRT.
        let always = Arc::new(AtomicBool::new(true));
        if let Err(error) = register_conditional_default(SIGABRT, always) {
            tracing::warn!(%error, "an external SIGABRT will no longer terminate this process");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const DIR_VAR: &str = "ANNULUS_TEST_ABORT_IN";

    /// Not a test by itself: the next test runs it as a child process.
    #[test]
    fn child_process_aborts_while_opening() {
        let Some(dir) = std::env::var_os(DIR_VAR) else { return };
        let _watch = watch(Path::new(&dir)).unwrap().unwrap();
        std::process::abort();
    }

    #[test]
    fn directory_is_corrupt_after_two_aborts_without_a_successful_open() {
        let dir = tempfile::tempdir().unwrap();
        let passed = watch(dir.path()).unwrap().unwrap().unwrap();
        passed.passed().unwrap();
        drop(passed);
        for _ in 0..2 {
            assert!(watch(dir.path()).unwrap().is_ok());
            let child = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "fjall::aborts::tests::child_process_aborts_while_opening"])
                .env(DIR_VAR, dir.path())
                .output()
                .unwrap();
            assert!(!child.status.success());
        }
        let refused = watch(dir.path()).unwrap().err().unwrap();
        assert!(refused.starts_with("the process aborted 2 times"), "{refused}");
    }
}

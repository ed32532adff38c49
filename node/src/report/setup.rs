//! Facts about how the node is set up: its files, its security settings, its memory and its plain-text clients.
//!
//! One background task reads the files, and diagnostics report its last result, so they never wait for a file. A check
//! that hangs is itself reported as a problem, and no second one starts meanwhile.

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_ports::PlainTextClients;
use annulus_proto::v1;
use annulus_tls::NodeTls;
use parking_lot::Mutex;

use super::lookups;
use crate::data_dir::identity::Identity;
use crate::data_dir::stores;
use crate::local::Local;
use crate::memory_limit_bytes;
use crate::view::ClusterView;

/// The pause between checks of the data directory, the memory limit and the files that the next start would read.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_PROBLEMS: usize = 16;
const MAX_PROBLEM_CHARS: usize = 1_024;

pub(crate) struct Setup {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    authority: Arc<Authority>,
    plain_text: Arc<PlainTextClients>,
    file_problems: Mutex<Vec<v1::FileProblem>>,
    memory_limit_bytes: Mutex<Option<u64>>,
}

impl Setup {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        authority: Arc<Authority>,
        plain_text: Arc<PlainTextClients>,
    ) -> Self {
        Self {
            local,
            view,
            authority,
            plain_text,
            file_problems: Mutex::default(),
            memory_limit_bytes: Mutex::default(),
        }
    }

    /// Keeps reading the machine's memory limit and running `check_files`. `check_files` may block.
    pub(crate) async fn watch(
        self: Arc<Self>,
        mut check_files: Box<dyn FnMut() -> Vec<v1::FileProblem> + Send>,
    ) {
        let report = |failure: &str, action: &str| {
            let problem = format!("reading the files that a start needs {failure}");
            let problem = v1::FileProblem { problem, blocks_start: true, action: action.into() };
            self.set_problems(vec![problem]);
        };
        let mut was_unchecked = false;
        loop {
            let own = Arc::clone(&self);
            let check = move || {
                own.stop_if_data_dir_is_gone();
                (check_files(), memory_limit_bytes(), check_files)
            };
            let mut check = std::pin::pin!(self.local.env.blocking.run(check));
            let checked = match tokio::time::timeout(CHECK_TIMEOUT, &mut check).await {
                Ok(checked) => checked,
                Err(_) => {
                    report("hangs", "Check the mounts of the files in the node's settings.");
                    check.await
                }
            };
            let Ok((problems, limit_bytes, returned)) = checked else {
                return report("has panicked", "Read the node's log, and report this as a bug.");
            };
            check_files = returned;
            // Such a round says nothing about the files, so the known problems stay.
            let is_unchecked = problems.iter().any(is_out_of_descriptors);
            if !is_unchecked {
                self.set_problems(problems);
            } else if !was_unchecked {
                tracing::warn!("cannot check the node's files; raise the open file limit");
            }
            was_unchecked = is_unchecked;
            *self.memory_limit_bytes.lock() = limit_bytes;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Replaces the problems, and logs the new ones.
    fn set_problems(&self, mut problems: Vec<v1::FileProblem>) {
        problems.truncate(MAX_PROBLEMS);
        for it in &mut problems {
            // A parser's further lines quote the file.
            let text = it.problem.chars().take_while(|c| *c != '\n').filter(|c| !c.is_control());
            it.problem = text.take(MAX_PROBLEM_CHARS).collect();
        }
        let before = std::mem::replace(&mut *self.file_problems.lock(), problems.clone());
        for it in problems.iter().filter(|it| !before.contains(it)) {
            tracing::warn!(
                problem = it.problem,
                blocks_start = it.blocks_start,
                "a file is unusable"
            );
        }
    }

    /// The node would otherwise acknowledge writes to files that no start can find. Blocking.
    fn stop_if_data_dir_is_gone(&self) {
        let (dir, disk) = (&self.local.options.data_dir, &*self.local.env.disk);
        if self.view.host().is_some()
            && (matches!(Identity::read(disk, dir), Ok(None))
                || stores::is_one_gone(disk, &self.local.options))
        {
            tracing::error!(folder = %dir.display(), "the data directory, or its identity, log or engine, was removed");
            self.local.env.tasks.request_stop("the data directory is gone");
        }
    }

    pub(super) fn facts(&self) -> v1::NodeSetup {
        let tls = self.local.options.tls.as_ref();
        let mut file_problems = self.file_problems.lock().clone();
        // The files that block a start are already listed.
        let rejected = tls.and_then(NodeTls::rejected_files).filter(|it| !it.blocks_start);
        file_problems.extend(rejected.map(|rejected| v1::FileProblem {
            problem: rejected.reason,
            blocks_start: false,
            action: "Replace the TLS files. The node still uses the previous ones, but a restart would load these."
                .to_owned(),
        }));
        let mode = tls.map_or_else(|| "off".to_owned(), |tls| tls.mode().to_string());
        let security = [("tls-mode", mode)]
            .into_iter()
            .chain(tls.map(|tls| ("tls-ca", tls.trust_fingerprint())))
            .chain(self.authority.shared_settings(tls.is_some()))
            .map(|(name, value)| v1::SecuritySetting { name: name.to_owned(), value });
        v1::NodeSetup {
            file_problems,
            security: security.collect(),
            memory_budget_bytes: self.local.options.memory.total,
            memory_limit_bytes: *self.memory_limit_bytes.lock(),
            has_empty_jwks: self.authority.has_empty_jwks(),
            slow_lookups: lookups::report(),
            plain_text_clients: self.plain_text.report(),
            expiring_certificate: tls
                .map(|it| it.earliest_expiry().certificate)
                .unwrap_or_default(),
        }
    }
}

/// Whether a check failed for a reason that says nothing about its file. Its advice may be to delete that file.
fn is_out_of_descriptors(found: &v1::FileProblem) -> bool {
    use rustix::io::Errno;
    [Errno::MFILE, Errno::NFILE].iter().any(|errno| found.problem.contains(&errno.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_descriptors_is_told_from_an_unreadable_file() {
        for (errno, expected) in [(24, true), (23, true), (5, false)] {
            let problem =
                format!("cannot read policy: {}", std::io::Error::from_raw_os_error(errno));
            let found = v1::FileProblem { problem, ..Default::default() };
            assert_eq!(is_out_of_descriptors(&found), expected, "{found:?}");
        }
    }
}

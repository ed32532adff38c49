//! Facts about how the node is set up: its files, its security settings, its memory and its plain-text clients.
//!
//! One background task reads the files, and diagnostics report its last result, so they never wait for a file. A check
//! that hangs is itself reported as a problem, and no second one starts meanwhile.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_tls::NodeTls;

use crate::data_dir::identity::Identity;
use crate::data_dir::stores;
use crate::{Node, memory_limit_bytes};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

impl Node {
    /// Reports the machine's memory and the result of `check_files` from now on. `check_files` may block.
    pub fn watch_setup(
        self: &Arc<Self>,
        mut check_files: Box<dyn FnMut() -> Vec<v1::FileProblem> + Send>,
    ) {
        let node = Arc::clone(self);
        self.env.tasks.spawn_until_stop("setup check", async move {
            let report = |failure: &str, action: &str| {
                let problem = format!("reading the files that a start needs {failure}");
                let problem =
                    v1::FileProblem { problem, blocks_start: true, action: action.into() };
                node.setup.set_problems(vec![problem]);
            };
            loop {
                let own = Arc::clone(&node);
                let check = move || {
                    own.stop_if_data_dir_is_gone();
                    (check_files(), memory_limit_bytes(), check_files)
                };
                let mut check = std::pin::pin!(node.env.blocking.run(check));
                let checked = match tokio::time::timeout(CHECK_TIMEOUT, &mut check).await {
                    Ok(checked) => checked,
                    Err(_) => {
                        report("hangs", "Check the mounts of the files in the node's settings.");
                        check.await
                    }
                };
                let Ok((problems, limit_bytes, returned)) = checked else {
                    return report(
                        "has panicked",
                        "Read the node's log, and report this as a bug.",
                    );
                };
                check_files = returned;
                node.setup.set_problems(problems);
                *node.setup.memory_limit_bytes.lock() = limit_bytes;
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        });
    }

    /// The node would otherwise acknowledge writes to files that no start can find. Blocking.
    fn stop_if_data_dir_is_gone(&self) {
        let (dir, disk) = (&self.options.data_dir, &*self.env.disk);
        if self.host().is_some()
            && (matches!(Identity::read(disk, dir), Ok(None))
                || stores::is_one_gone(disk, &self.options))
        {
            tracing::error!(folder = %dir.display(), "the data directory, or its identity, log or engine, was removed");
            self.env.tasks.request_stop("the data directory is gone");
        }
    }

    pub(super) fn setup_facts(&self) -> v1::NodeSetup {
        let tls = self.options.tls.as_ref();
        let mut file_problems = self.setup.file_problems.lock().clone();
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
            memory_budget_bytes: self.options.memory.total,
            memory_limit_bytes: *self.setup.memory_limit_bytes.lock(),
            plain_text_clients: self.setup.plain_text.report(),
            expiring_certificate: tls
                .map(|it| it.earliest_expiry().certificate)
                .unwrap_or_default(),
        }
    }
}

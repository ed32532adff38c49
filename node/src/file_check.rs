//! Checks the small files of a data directory with the code that reads them at a start.
//!
//! It neither locks nor changes the directory. The files are replaced atomically, so a node may be running on it.

use std::fmt::Display;
use std::io;
use std::path::Path;

use annulus_peers::BootHistory;
use annulus_proto::v1;
use annulus_runtime::Disk;
use annulus_server::Tables;
use prost::Message;

use crate::control::fences::Fences;
use crate::control::policy;
use crate::data_dir::{boots, corruption, crashes, last_backup, log_report, plans, records};
use crate::report::forecast;
use crate::{DataDir, Options};

const DELETE: &str = "Check the disk, and delete the file.";
const RESUME: &str = "Check the disk, and delete the file. It is needed only until `annulus init` has finished; \
    if that was interrupted, run `annulus init --adopt`.";

/// Returns the problems of the data directory in `options`, which need not exist. Blocking.
#[must_use]
pub fn check_data_dir(disk: &dyn Disk, options: &Options) -> Vec<v1::FileProblem> {
    let dir = &options.data_dir;
    let blocks_start = |error: &dyn Display| v1::FileProblem {
        problem: format!("{error:#}"),
        blocks_start: true,
        action: String::new(),
    };
    let ignored = |name: &str, defect: &str, action: &str| v1::FileProblem {
        problem: format!("{} {defect}", dir.join(name).display()),
        blocks_start: false,
        action: action.to_owned(),
    };
    let identity = DataDir::check(disk, dir, options.node_id);
    let mut problems = Vec::new();
    problems.extend(identity.err().map(|error| blocks_start(&error)));
    problems.extend(Fences::check_files(disk, dir).err().map(|error| blocks_start(&error)));
    problems.extend(policy::read(disk, options).err().map(|error| blocks_start(&error)));
    match BootHistory::is_file_corrupt(disk, dir) {
        Ok(false) => {}
        Ok(true) => problems.push(ignored("peers", "is corrupt", DELETE)),
        Err(error) => problems.push(blocks_start(&error)),
    }
    match Tables::is_file_corrupt(disk, dir) {
        Ok(false) => {}
        Ok(true) => problems.push(ignored("routes", "is corrupt", DELETE)),
        Err(error) => {
            problems.push(blocks_start(&format!("{}: {error}", dir.join("routes").display())));
        }
    }
    let records = [
        (plans::PLAN_FILE, defect::<v1::Plan> as fn(_, _, _) -> _, RESUME),
        (plans::ADOPTION_FILE, defect::<v1::Adoption>, RESUME),
        (boots::FILE, defect::<v1::NodeBoots>, DELETE),
        (last_backup::FILE, defect::<u64>, DELETE),
        (log_report::FILE, defect::<v1::BackupLogRecord>, DELETE),
        (corruption::FILE, defect::<v1::CorruptionHistory>, DELETE),
        (crashes::FILE, defect::<crashes::Crashes>, DELETE),
        (forecast::FILE, defect::<v1::SizeHistory>, DELETE),
    ];
    for (name, defect, action) in records {
        problems.extend(defect(disk, dir, name).map(|defect| ignored(name, &defect, action)));
    }
    problems
}

/// Describes why a record that exists cannot be used.
fn defect<M: Message + Default>(disk: &dyn Disk, dir: &Path, name: &str) -> Option<String> {
    let error = records::read::<M>(disk, dir, name).err()?;
    match error.kind() {
        io::ErrorKind::NotFound => None,
        io::ErrorKind::InvalidData => Some("is corrupt".to_owned()),
        _ => Some(format!("cannot be read: {error}")),
    }
}

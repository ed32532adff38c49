//! Checks whether the data directory is usable, without creating it.

use std::path::Path;

use rustix::fs::{Access, access};

use super::{Config, Problem};

impl Config {
    /// Returns why a node could not currently use or create its data directory.
    #[must_use]
    pub fn data_dir_problem(&self) -> Option<Problem> {
        let existing = self.data_dir.ancestors().find(|dir| dir.exists() || dir.is_symlink());
        let dir = existing.filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let reason = if !dir.is_dir() {
            "is not a directory"
        } else if access(dir, Access::WRITE_OK | Access::EXEC_OK).is_err() {
            "is not writable"
        } else {
            return None;
        };
        let (setting, reason) = ("data-dir".to_owned(), format!("{} {reason}", dir.display()));
        Some(Problem { setting, reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_dir_is_rejected_if_its_path_contains_a_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = tempfile::NamedTempFile::new_in(&dir).unwrap();
        let problem = |data_dir: &Path| {
            Config { data_dir: data_dir.to_owned(), ..Config::default() }.data_dir_problem()
        };
        assert_eq!(problem(&dir.path().join("not/there/yet")), None);
        std::os::unix::fs::symlink("unmounted", dir.path().join("link")).unwrap();
        assert!(problem(&dir.path().join("link")).is_some());
        let message = problem(&file.path().join("below")).unwrap().to_string();
        assert_eq!(message, format!("data-dir: {} is not a directory", file.path().display()));
    }
}

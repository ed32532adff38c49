//! Checks the files that a start reads, with the code of the start and without changing anything.
//!
//! `annulus config check` runs these checks once. A node repeats them, and reports the result in its diagnostics.

use std::path::{Path, PathBuf};

use annulus_proto::v1::FileProblem;
use annulus_runtime::Env;
use annulus_runtime::disk::read_input;
use rustix::fs::{Access, access};

use super::flags::Flags;
use super::problem::{ConfigErrors, Problem};
use super::schema::Config;
use super::sources::MAX_FILE_BYTES;

fn blocks_start(problem: &impl ToString) -> FileProblem {
    FileProblem { problem: problem.to_string(), blocks_start: true, action: String::new() }
}

impl Config {
    /// Loads the configuration from `flags` and this process's environment.
    pub(crate) fn load_for_process(flags: Flags) -> Result<Self, ConfigErrors> {
        let texts = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::load(None, texts, flags)
    }

    /// Returns the problems of the data directory and of the files that the settings name. Blocking.
    pub(crate) fn file_problems(&self, env: &Env) -> Vec<FileProblem> {
        let mut options = self.node_options();
        // A start creates the data directory before it opens the audit log.
        let is_created = |dir: &Path| {
            dir.file_name().is_some() && self.data_dir.starts_with(dir) && !dir.exists()
        };
        options.auth.audit_log.take_if(|path| path.parent().is_some_and(is_created));
        let mut problems = match self.data_dir_problem() {
            Some(problem) => vec![blocks_start(&problem)],
            None => annulus_node::check_data_dir(&*env.disk, &options),
        };
        problems.extend(self.tls_problem(env).iter().map(blocks_start));
        problems.extend(options.auth.check_files(&*env.disk).iter().map(blocks_start));
        problems
    }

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

    /// Returns a warning if the machine has too little memory for the budget.
    pub(crate) fn memory_warning(&self) -> Option<String> {
        annulus_node::memory_shortage(self.memory.budget().0, annulus_node::memory_limit_bytes())
    }
}

/// Finds what would stop a running node from starting again with the same command line.
pub(crate) struct RestartCheck {
    flags: Flags,
    /// The configuration file, with its contents when they were last valid.
    file: Option<(PathBuf, Option<Vec<u8>>)>,
    config: Config,
}

impl RestartCheck {
    /// `config` must have been loaded from `flags`.
    pub(crate) fn new(flags: Flags, config: Config) -> Self {
        let path =
            flags.config.clone().or_else(|| std::env::var_os("ANNULUS_CONFIG").map(Into::into));
        Self { flags, file: path.map(|path| (path, None)), config }
    }

    /// Blocking.
    pub(crate) fn run(&mut self, env: &Env) -> Vec<FileProblem> {
        if let Some((path, valid)) = &mut self.file {
            let contents = read_input(&*env.disk, path, MAX_FILE_BYTES).ok();
            // Loading resolves host names, so an unchanged file is not loaded again.
            if contents.is_none() || contents != *valid {
                match Config::load_for_process(self.flags.clone()) {
                    Ok(config) => (self.config, *valid) = (config, contents),
                    Err(errors) => return errors.problems.iter().map(blocks_start).collect(),
                }
            }
        }
        self.config.file_problems(env)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use annulus_runtime::disk::replace_file;
    use annulus_runtime::{Disk, RealDisk};

    use super::*;

    fn write(dir: &Path, name: &str, text: &str) {
        replace_file(&RealDisk, dir, name, text.as_bytes()).unwrap();
    }

    #[track_caller]
    fn assert_one(problems: &[FileProblem], text: &str, blocks_start: bool) {
        let is_expected =
            |it: &FileProblem| it.problem.contains(text) && it.blocks_start == blocks_start;
        assert!(matches!(problems, [one] if is_expected(one)), "{text}: {problems:?}");
    }

    #[test]
    fn each_corrupt_file_of_the_data_directory_is_found() {
        let (env, dir) = (Env::real().unwrap(), tempfile::tempdir().unwrap());
        let config = Config { node_id: 1, data_dir: dir.path().to_owned(), ..Config::default() };
        for (name, text, blocks_start) in [
            ("identity.0", "identity file", true),
            ("dead", "is dead", true),
            ("fences.0", "fence file", true),
            ("policy", "access policy", true),
            ("birth", "birth is corrupt", false),
            ("adoption", "adoption is corrupt", false),
            ("last-backup", "last-backup is corrupt", false),
            ("size-history", "size-history is corrupt", false),
            ("routes", "routes is corrupt", false),
            ("peers", "peers is corrupt", false),
        ] {
            write(dir.path(), name, "\u{1}not what a node wrote");
            assert_one(&config.file_problems(&env), text, blocks_start);
            RealDisk.remove_file(&dir.path().join(name)).unwrap();
        }
        assert_eq!(config.file_problems(&env), []);
    }

    #[test]
    fn jwks_file_and_audit_log_are_checked_without_hanging_or_creating_files() {
        let (env, dir) = (Env::real().unwrap(), tempfile::tempdir().unwrap());
        let check = |jwks_file: &str, audit_log: &str| {
            let [data_dir, jwks_file, audit_log] =
                ["data", jwks_file, audit_log].map(|it| dir.path().join(it));
            Config { data_dir, jwks_file, audit_log, ..Config::default() }.file_problems(&env)
        };
        write(dir.path(), "good", r#"{"keys": []}"#);
        write(dir.path(), "html", "<html>502 Bad Gateway</html>");
        let fifo = std::process::Command::new("mkfifo").arg(dir.path().join("fifo")).status();
        assert!(fifo.unwrap().success());
        for audit_log in ["new", "data/new", "good", "fifo"] {
            assert_eq!(check("good", audit_log), []);
        }
        for jwks_file in ["html", "missing", "fifo"] {
            assert_one(&check(jwks_file, "new"), "jwks-file", true);
        }
        for audit_log in ["missing/audit", "good/audit", "."] {
            assert_one(&check("good", audit_log), "audit-log", true);
        }
        assert_eq!(RealDisk.list(dir.path()).unwrap(), ["fifo", "good", "html"]);
    }

    #[test]
    fn restart_check_follows_the_configuration_file() {
        let (env, dir) = (Env::real().unwrap(), tempfile::tempdir().unwrap());
        let (config, data_dir) = (Some(dir.path().join("toml")), Some(dir.path().join("data")));
        let flags = Flags { config, data_dir, node_id: Some(1), ..Flags::default() };
        write(dir.path(), "toml", "");
        let mut check = RestartCheck::new(flags.clone(), Config::load_for_process(flags).unwrap());
        let mut after = |text: &str| {
            write(dir.path(), "toml", text);
            check.run(&env)
        };
        assert_eq!(after(""), []);
        assert_one(&after("memory = '1B'"), "memory", true);
        assert_one(&after("memory ="), "not valid TOML", true);
        assert_one(&after(&format!("audit-log = {:?}", dir.path())), "audit-log", true);
        assert_eq!(after(""), []);
        RealDisk.remove_file(&dir.path().join("toml")).unwrap();
        assert_one(&check.run(&env), "cannot be read", true);
    }

    #[test]
    fn configuration_from_a_pipe_is_loaded_and_passes_the_restart_check() {
        let dir = tempfile::tempdir().unwrap();
        let (reader, mut writer) = std::io::pipe().unwrap();
        writeln!(writer, "node-id = 7\ndata-dir = {:?}", dir.path()).unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        let flags = Flags { config: Some(path), ..Flags::default() };
        let config = Config::load_for_process(flags.clone()).unwrap();
        assert_eq!(config.node_id, 7);
        assert_eq!(RestartCheck::new(flags, config).run(&Env::real().unwrap()), []);
    }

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

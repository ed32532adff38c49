//! Runs tests as processes, a fixed number at a time, and measures their wall and CPU time.
//!
//! One thread starts and reaps all processes. The kernel adds a process's CPU time to its parent's account when it is
//! reaped, so the difference around that call belongs to one test, including the nodes that the test has waited for.
//! Output goes to a file, because a process that outlives its test could keep a pipe open for ever. The tests stay in
//! our process group, so that Ctrl-C reaches them. SIGTERM reaches only us, so we kill them before we exit.

#![expect(clippy::disallowed_methods, reason = "xtask does not use the runtime's clock and disk")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// The test harness prints this after one test. A test that is ignored or exits early also has the exit code 0.
const PASSED: &str = "test result: ok. 1 passed;";

pub struct Job {
    pub binary: String,
    pub test: String,
    pub command: Command,
}

pub struct Finished {
    pub name: String,
    pub wall: Duration,
    pub cpu: Duration,
    /// The output of a test that has failed, followed by the reason.
    pub failure: Option<String>,
}

struct Running {
    name: String,
    child: Child,
    log: PathBuf,
    started: Instant,
}

/// Runs all jobs in their order, and calls `report` as each one ends. Kills a job that runs for longer than `limit`.
/// Once `stop` is set, kills the running jobs and fails.
pub fn run(
    jobs: Vec<Job>,
    slots: usize,
    limit: Duration,
    logs: &Path,
    stop: &AtomicBool,
    report: impl Fn(&Finished),
) -> anyhow::Result<Vec<Finished>> {
    // Names are not unique across packages, and another run may be using the directory.
    let logs = logs.join(std::process::id().to_string());
    std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let (mut jobs, mut running, mut finished) = (jobs.into_iter().enumerate(), vec![], vec![]);
    loop {
        for (number, job) in jobs.by_ref().take(slots - running.len()) {
            running.push(Running::spawn(job, logs.join(format!("{number}.log")))?);
        }
        if running.is_empty() {
            std::fs::remove_dir_all(&logs)?;
            return Ok(finished);
        }
        std::thread::sleep(POLL_INTERVAL);
        if stop.load(Ordering::Relaxed) {
            running.iter_mut().try_for_each(Running::kill)?;
            anyhow::bail!("stopped by a signal");
        }
        for mut test in std::mem::take(&mut running) {
            match test.poll(limit)? {
                Some(result) => {
                    report(&result);
                    finished.push(result);
                }
                None => running.push(test),
            }
        }
    }
}

impl Running {
    fn spawn(mut job: Job, log: PathBuf) -> anyhow::Result<Self> {
        let name = format!("{} {}", job.binary, job.test);
        let file =
            File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let child = job.command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn();
        let child = child.with_context(|| format!("{name} could not be started"))?;
        Ok(Self { name, child, log, started: Instant::now() })
    }

    /// A killed test cannot stop its nodes. Without `pkill` they keep running.
    fn kill(&mut self) -> std::io::Result<()> {
        let test = self.child.id().to_string();
        drop(Command::new("pkill").args(["-KILL", "-P", &test]).status());
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    fn poll(&mut self, limit: Duration) -> anyhow::Result<Option<Finished>> {
        let (wall, cpu_before) = (self.started.elapsed(), cpu_of_children()?);
        let status = match self.child.try_wait()? {
            None if wall <= limit => return Ok(None),
            None => {
                self.kill()?;
                None
            }
            status => status,
        };
        let cpu = cpu_of_children()? - cpu_before;
        let output = String::from_utf8_lossy(&std::fs::read(&self.log)?).into_owned();
        let failure = failure(status, &output, limit).map(|reason| format!("{output}\n{reason}\n"));
        Ok(Some(Finished { name: self.name.clone(), wall, cpu, failure }))
    }
}

/// Says why a test has failed, if it has. `status` is `None` if it was killed for taking too long.
fn failure(status: Option<ExitStatus>, output: &str, limit: Duration) -> Option<String> {
    match status {
        None => Some(format!(
            "The test was killed after {} s, and may have left processes behind.",
            limit.as_secs()
        )),
        Some(status) if !status.success() => Some(format!("The test ended with {status}.")),
        Some(_) if !output.contains(PASSED) => Some("The test did not report a result.".to_owned()),
        Some(_) => None,
    }
}

fn cpu_of_children() -> anyhow::Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
    Ok(Duration::from_micros(microseconds.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs shell scripts as tests, with two slots, and returns the results in the order of the scripts.
    fn run_scripts(scripts: &[&str], limit: Duration) -> Vec<Finished> {
        let dir = tempfile::tempdir().unwrap();
        let jobs = scripts.iter().enumerate().map(|(number, script)| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).env("PASSED", PASSED).current_dir(&dir);
            Job { binary: "sh".to_owned(), test: number.to_string(), command }
        });
        let stop = AtomicBool::new(false);
        let mut finished = run(jobs.collect(), 2, limit, dir.path(), &stop, |_| ()).unwrap();
        finished.sort_by_key(|test| test.name.clone());
        finished
    }

    #[test]
    fn test_passes_only_if_it_exits_with_zero_and_reports_a_pass() {
        let scripts = ["echo $PASSED", "echo $PASSED; echo why >&2; exit 1", "true", "kill -9 $$"];
        let finished = run_scripts(&scripts, Duration::from_secs(60));
        let failed: Vec<bool> = finished.iter().map(|test| test.failure.is_some()).collect();
        assert_eq!(failed, [false, true, true, true]);
        assert!(finished[1].failure.as_ref().unwrap().contains("why"));
    }

    #[test]
    fn later_tests_pass_through_the_slot_beside_a_long_one() {
        let long = "until [ -e last ]; do :; done; echo $PASSED";
        let scripts = [long, "echo $PASSED", "touch last; echo $PASSED"];
        let finished = run_scripts(&scripts, Duration::from_secs(60));
        assert!(finished.iter().all(|test| test.failure.is_none()));
        assert!(finished[0].cpu > Duration::ZERO);
    }

    #[test]
    fn stop_kills_the_running_tests() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = ["echo $$ > new; mv new pid; exec sleep 600", "until [ -e pid ]; do :; done"];
        let jobs = jobs.map(|script| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).current_dir(&dir);
            Job { binary: "sh".to_owned(), test: script.to_owned(), command }
        });
        let stop = AtomicBool::new(false);
        let after_the_first = |_: &Finished| stop.store(true, Ordering::Relaxed);
        assert!(run(jobs.into(), 2, Duration::MAX, dir.path(), &stop, after_the_first).is_err());
        let mut probe = Command::new("sh");
        probe.args(["-c", "kill -0 $(cat pid)"]).current_dir(&dir);
        assert!(!probe.output().unwrap().status.success());
    }

    #[test]
    fn test_that_hangs_is_killed_and_fails() {
        let finished = run_scripts(&["exec sleep 600"], Duration::ZERO);
        assert!(finished[0].failure.as_ref().unwrap().contains("killed after 0 s"));
    }
}

//! Runs the command of `--exec`.
//!
//! The hook has its own process group, which is killed if the hook times out or its future is dropped. A hook that
//! exits by itself may leave processes behind, such as the nodes that it has started.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

const SHELL: &str = "/bin/sh";

pub fn parse_command(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err("must not be empty; omit --exec to get only advice".to_owned());
    }
    Ok(text.to_owned())
}

struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A child has an id only until it is reaped, so the id cannot have been reused.
        if let Some(leader) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Runs `line` with its output on standard error. Where there is no shell, as in the image, it is split at spaces.
pub async fn run(line: &str, variables: &[(&str, String)], limit: Duration) -> Result<(), String> {
    let has_shell = Path::new(SHELL).exists();
    let words = if has_shell { vec![SHELL, "-c", line] } else { line.split_whitespace().collect() };
    let (program, args) = words.split_first().ok_or("it is empty")?;
    let mut command = Command::new(program);
    command.args(args).envs(variables.iter().cloned()).process_group(0);
    command.stdin(Stdio::null()).stdout(std::io::stderr());
    let mut group = Group(command.spawn().map_err(|error| format!("it did not start: {error}"))?);
    match tokio::time::timeout(limit, group.0.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("it ended with {status}")),
        Ok(Err(error)) => Err(format!("its result is unknown: {error}")),
        Err(_) => Err(format!("it was killed after {}", humantime::format_duration(limit))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hook_gets_its_variables_and_fails_by_its_exit_code_or_its_timeout() {
        let (variables, long) = ([("N", "5".to_owned())], Duration::from_secs(60));
        assert_eq!(run("test $N = 5", &variables, long).await, Ok(()));
        assert_eq!(run("exit 7", &[], long).await.unwrap_err(), "it ended with exit status: 7");
        let hung = run("sleep 600", &[], Duration::from_millis(50)).await;
        assert_eq!(hung.unwrap_err(), "it was killed after 50ms");
    }
}

//! Makes calls through the Python package, so that the same workloads and checkers test it.
//!
//! Each client is a child process that runs `python/driver.py`, and exchanges one line of JSON per call and result. The
//! workloads record a call before they send it there, and its result after it has come back, so the detour only widens
//! an operation's interval.
//!
//! Invariant (W4): an `annulus.Error` other than `OutcomeUnknown` means "not applied", as the package promises.
//!
//! Any other exception, a call that hangs and a process that exits are reported through `Failures`, and end the run.
//! Such a call never returns, so its outcome stays unknown.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Consistency, Error, ErrorKind, Revision};
use annulus_runtime::{OnEnd, Tasks};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};

const DRIVER: &str = include_str!("python/driver.py");
/// Far longer than the timeout of any call.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
const QUEUE_CALLS: usize = 256;

/// Receives the failures of the Python processes, Redis gateways and HTTP clients. Only the first one matters.
pub(crate) type Failures = mpsc::Sender<anyhow::Error>;

/// A Python interpreter that has the package.
#[derive(Clone, Debug)]
pub struct Interpreter {
    pub program: PathBuf,
    /// The version of the package.
    pub version: String,
}

impl Interpreter {
    /// Confirms that `program` can import the package.
    pub(crate) fn find(program: &Path) -> Result<Self> {
        // A directory named `annulus` can be imported too, but has no `connect`.
        let script = "from annulus import connect; import importlib.metadata as m; print(m.version('annulus'))";
        let shown = program.display();
        let output = std::process::Command::new(program).args(["-c", script]).output();
        let output = output.with_context(|| format!("cannot run {shown}; pass --python PATH"))?;
        ensure!(
            output.status.success(),
            "{shown} cannot import the annulus package; install it with `{shown} -m pip install ./client/python`, \
             or pass another --python PATH ({})",
            String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("no output")
        );
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Ok(Self { program: program.to_owned(), version })
    }

    /// Starts a process, and returns its module `annulus` or `annulus.aio`. The process ends with its last object.
    pub(crate) fn spawn(&self, is_async: bool, failures: &Failures) -> Result<Object> {
        let child = Command::new(&self.program)
            .args(["-c", DRIVER, if is_async { "asyncio" } else { "blocking" }])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must not reach the process, because the run may still have to finish.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", self.program.display()))?;
        let (requests, queue) = mpsc::channel(QUEUE_CALLS);
        let (tasks, reporter) = (Tasks::new(), failures.clone());
        tasks.spawn("python", OnEnd::Ignore, async move {
            if let Err(error) = exchange(child, queue).await {
                drop(reporter.try_send(error));
            }
        });
        let driver = Arc::new(Driver { requests, failures: failures.clone(), _tasks: tasks });
        Ok(Object { driver, number: 0 })
    }
}

struct Driver {
    requests: mpsc::Sender<Request>,
    failures: Failures,
    _tasks: Tasks,
}

struct Request {
    object: u64,
    name: &'static str,
    arguments: Value,
    reply: Option<oneshot::Sender<Reply>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Returned(Value),
    /// The class and the message of an `annulus.Error`.
    Raised(String, String),
    /// The traceback of any other exception.
    Crashed(String),
}

/// Writes requests to the process and hands out its replies, until either side ends.
async fn exchange(mut child: Child, mut queue: mpsc::Receiver<Request>) -> Result<()> {
    let (mut input, output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
    let (mut lines, mut waiting, mut call) =
        (BufReader::new(output).lines(), BTreeMap::new(), 0u64);
    loop {
        tokio::select! {
            request = queue.recv() => {
                let Some(Request { object, name, arguments, reply }) = request else { return Ok(()) };
                call += 1;
                waiting.extend(reply.map(|reply| (call, reply)));
                let line = format!("{}\n", json!([call, object, name, arguments]));
                input.write_all(line.as_bytes()).await.context("the process has exited")?;
            }
            line = lines.next_line() => {
                let Some(line) = line? else { bail!("the process ended with {}", child.wait().await?) };
                let (call, reply): (u64, Reply) =
                    serde_json::from_str(&line).with_context(|| format!("unexpected output {line:?}"))?;
                if let Some(caller) = waiting.remove(&call) {
                    drop(caller.send(reply));
                }
            }
        }
    }
}

/// An object in a Python process, such as a client, a lock or a watch.
pub struct Object {
    driver: Arc<Driver>,
    number: u64,
}

impl Object {
    /// Calls a method with keyword arguments.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        name: &'static str,
        arguments: Value,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let request = Request { object: self.number, name, arguments, reply: Some(sender) };
        drop(self.driver.requests.send(request).await);
        let failure = match tokio::time::timeout(HANG_TIMEOUT, receiver).await {
            Ok(Ok(Reply::Returned(value))) => match T::deserialize(&value) {
                Ok(result) => return Ok(result),
                Err(error) => Some(anyhow!("{name} returned {value}: {error}")),
            },
            Ok(Ok(Reply::Raised(class, message))) => return Err(error_of(&class, message)),
            Ok(Ok(Reply::Crashed(traceback))) => Some(anyhow!("{name} crashed: {traceback}")),
            // `exchange` reports why the process is gone.
            Ok(Err(_)) => None,
            Err(_) => Some(anyhow!("{name} did not return within {HANG_TIMEOUT:?}")),
        };
        drop(failure.map(|failure| self.driver.failures.try_send(failure)));
        std::future::pending().await
    }

    /// Reads an attribute, or calls a method without arguments.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, name: &'static str) -> Result<T, Error> {
        self.call(name, json!({})).await
    }

    /// Calls a method that returns another object.
    pub(crate) async fn open(&self, name: &'static str, arguments: Value) -> Result<Self, Error> {
        let number = self.call(name, arguments).await?;
        Ok(Self { driver: Arc::clone(&self.driver), number })
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        let request =
            Request { object: self.number, name: "forget", arguments: Value::Null, reply: None };
        // With a full queue, the object lives until its process ends.
        drop(self.driver.requests.try_send(request));
    }
}

/// An argument of one of the driver's `TYPES`, such as `Fence(key, token)`.
pub(crate) fn instance(class: &str, arguments: &Value) -> Value {
    json!({"type": class, "of": arguments})
}

/// The `consistency` argument of a read.
pub(crate) fn consistency(consistency: &Consistency) -> Value {
    match consistency {
        Consistency::Linearizable => json!("linearizable"),
        Consistency::Session => json!("session"),
        Consistency::Bounded(bound) => instance("Bounded", &json!([bound.as_secs_f64()])),
        Consistency::Any => json!("any"),
    }
}

/// Maps an exception to the error that the Rust client has for it, as far as the workloads tell errors apart.
fn error_of(class: &str, message: String) -> Error {
    Error::refused(match class {
        "OutcomeUnknown" => return Error::unknown(ErrorKind::OutcomeUnknown),
        "LeaseEnded" => return annulus_types::Error::lease_ended().into(),
        "SnapshotEnded" => return annulus_types::Error::snapshot_ended(&message).into(),
        "PreconditionFailed" | "OutOfBounds" | "LockBusy" => {
            ErrorKind::PreconditionFailed { current: None }
        }
        "Fenced" => ErrorKind::Fenced { current: None },
        "Compacted" => ErrorKind::Compacted { oldest: Revision(0) },
        "HistoryLost" => ErrorKind::HistoryLost,
        "BadRequest" => ErrorKind::BadRequest { field: "argument".to_owned(), message },
        _ if message.contains("internal error") => ErrorKind::Internal { id: message },
        _ => ErrorKind::NotReady { reason: format!("{class}: {message}") },
    })
}

#[cfg(test)]
mod tests {
    use annulus_client::MayHaveApplied;

    use super::*;

    #[test]
    fn only_outcome_unknown_may_have_applied() {
        let outcome = |class| error_of(class, String::new()).may_have_applied;
        assert_eq!(outcome("OutcomeUnknown"), MayHaveApplied::Unknown);
        for class in ["Unavailable", "Fenced", "LeaseEnded", "Error"] {
            assert_eq!(outcome(class), MayHaveApplied::No, "{class}");
        }
        assert!(error_of("LeaseEnded", String::new()).is_lease_ended());
    }

    #[tokio::test]
    async fn process_that_exits_fails_the_run_and_its_call_never_returns() {
        let (failures, mut failed) = mpsc::channel(1);
        let exiting = Interpreter { program: "false".into(), version: String::new() };
        let module = exiting.spawn(false, &failures).unwrap();
        tokio::select! {
            result = module.ask::<()>("connect") => panic!("{result:?}"),
            failure = failed.recv() => assert!(failure.unwrap().to_string().contains("the process")),
        }
    }
}

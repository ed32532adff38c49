//! The state of one client: its identity, database and open transaction. It decides what each request becomes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use crate::commands::{Command, Kind};
use crate::gateway::Gateway;
use crate::job::{Job, Watched, stored_keys};
use crate::limits::{
    QUEUED_COMMANDS, QUEUED_CONNECTION_COMMANDS, REQUEST_BYTES, SCRIPT_THREADS_PER_CONNECTION,
    SMALL_REQUEST_BYTES,
};
use crate::optimistic::Executor;
use crate::reply::{Outcome, Reply, failure};

const MAX_CONCURRENT_READS: usize = 16;

#[derive(Debug)]
pub struct Session {
    pub gateway: Arc<Gateway>,
    pub id: i64,
    pub name: Option<Bytes>,
    pub is_resp3: bool,
    pub db: u8,
    pub logged_in: Option<Arc<Executor>>,
    pub script_threads: Arc<Semaphore>,
    block: Option<Block>,
    watched: Watched,
    watched_bytes: usize,
    /// Why a `WATCH` failed. A client that pipelines does not see that in time, so the next `EXEC` must fail too.
    watch_failure: Option<String>,
}

/// The commands since `MULTI`.
#[derive(Debug, Default)]
struct Block {
    commands: Vec<Command>,
    bytes: usize,
    /// The connection commands other than `SELECT`.
    connection_commands: usize,
    has_failed: bool,
}

pub enum Step {
    Reply(Reply),
    Job(Arc<Executor>, Job),
    /// A command for `local`.
    Local(Command),
    /// A block that has run, except for its connection commands, and its reply so far.
    Completion(Arc<Job>, Reply),
}

impl Step {
    pub fn size(&self) -> usize {
        match self {
            Self::Reply(reply) => reply.size(),
            Self::Job(_, job) => job.size(),
            Self::Local(command) => command.size(),
            Self::Completion(job, reply) => job.size() + reply.size(),
        }
    }
}

impl Session {
    pub fn new(gateway: Arc<Gateway>, id: i64) -> Self {
        Self {
            gateway,
            id,
            name: None,
            is_resp3: false,
            db: 0,
            logged_in: None,
            script_threads: Arc::new(Semaphore::new(SCRIPT_THREADS_PER_CONNECTION)),
            block: None,
            watched: Watched::new(),
            watched_bytes: 0,
            watch_failure: None,
        }
    }

    pub fn executor(&self) -> Outcome<&Arc<Executor>> {
        self.logged_in.as_ref().map_or_else(|| self.gateway.anonymous(), Ok)
    }

    pub fn must_log_in(&self) -> bool {
        self.logged_in.is_none() && self.gateway.requires_auth()
    }

    pub fn max_request_bytes(&self) -> usize {
        if self.must_log_in() { SMALL_REQUEST_BYTES } else { REQUEST_BYTES }
    }

    pub fn is_in_block(&self) -> bool {
        self.block.is_some()
    }

    /// The memory that the open block and the watched keys take.
    pub fn held_bytes(&self) -> usize {
        let size = |block: &Block| block.bytes + block.commands.capacity() * size_of::<Command>();
        self.watched_bytes + self.block.as_ref().map_or(0, size)
    }

    pub fn route(&mut self, args: Vec<Bytes>) -> Step {
        let is_exec = args[0].eq_ignore_ascii_case(b"exec");
        match Command::parse(args).and_then(|command| self.admit(command)) {
            Ok(step) => step,
            Err(problem) if is_exec => {
                self.end_block();
                let problem = problem.strip_prefix("ERR ").unwrap_or(&problem);
                Step::Reply(Reply::Error(format!(
                    "EXECABORT Transaction discarded because of: {problem}"
                )))
            }
            Err(problem) => {
                if let Some(block) = &mut self.block {
                    *block = Block { has_failed: true, ..Block::default() };
                }
                Step::Reply(Reply::Error(problem))
            }
        }
    }

    /// An error fails the open `MULTI` block.
    fn admit(&mut self, command: Command) -> Outcome<Step> {
        let name = command.spec.name;
        if name == "quit" || (matches!(name, "auth" | "hello") && self.block.is_none()) {
            return Ok(Step::Local(command));
        }
        let executor = match self.executor() {
            Ok(executor) => Arc::clone(executor),
            // The commands that follow must not run one by one, should the cluster respond by then.
            Err(problem) if name == "multi" && !self.must_log_in() => {
                self.block = Some(Block::default());
                return Err(problem);
            }
            Err(problem) => return Err(problem),
        };
        let outcome = match (name, &mut self.block) {
            ("exec", Some(_)) => self.exec(executor),
            ("exec" | "discard", None) => Err(format!("ERR {} without MULTI", name.to_uppercase())),
            ("discard", Some(_)) | ("unwatch", None) => {
                self.end_block();
                Ok(Step::Reply(Reply::OK))
            }
            ("multi", None) => {
                self.block = Some(Block::default());
                Ok(Step::Reply(Reply::OK))
            }
            (_, Some(block)) => Ok(Step::Reply(block.push(command)?)),
            (_, None) if matches!(command.spec.kind, Kind::Connection | Kind::Other) => {
                Ok(Step::Local(command))
            }
            (_, None) => self.job(executor, vec![command], None),
        };
        Ok(outcome.unwrap_or_else(|problem| Step::Reply(Reply::Error(problem))))
    }

    fn end_block(&mut self) -> (Block, Watched, Option<String>) {
        self.watched_bytes = 0;
        (
            self.block.take().unwrap_or_default(),
            std::mem::take(&mut self.watched),
            self.watch_failure.take(),
        )
    }

    fn exec(&mut self, executor: Arc<Executor>) -> Outcome<Step> {
        match self.end_block() {
            (block, ..) if block.has_failed => {
                Err("EXECABORT Transaction discarded because of previous errors.".to_owned())
            }
            (.., Some(problem)) => {
                Err(format!("EXECABORT Transaction discarded because WATCH failed: {problem}"))
            }
            (block, watched, None) => self.job(executor, block.commands, Some(watched)),
        }
    }

    fn job(
        &self,
        executor: Arc<Executor>,
        mut commands: Vec<Command>,
        watched: Option<Watched>,
    ) -> Outcome<Step> {
        commands.iter_mut().for_each(|command| self.gateway.scripts.resolve(command));
        Ok(Step::Job(executor, Job::new(self.db, commands, watched, &self.script_threads)?))
    }

    pub async fn watch(&mut self, keys: &[Bytes]) -> Outcome {
        let versions = self
            .read_versions(keys)
            .await
            .inspect_err(|problem| self.watch_failure = Some(problem.clone()))?;
        self.watched_bytes += versions
            .iter()
            .map(|(key, version)| size_of_val(key) + key.len() + size_of_val(version))
            .sum::<usize>();
        self.watched.extend(versions);
        Ok(Reply::OK)
    }

    /// Skips the keys that are already watched.
    async fn read_versions(&self, keys: &[Bytes]) -> Outcome<Watched> {
        let client = &self.executor()?.client;
        let mut keys = stored_keys(keys.iter().map(|key| (self.db, key)), Some(&self.watched))?;
        keys.retain(|key| !self.watched.contains_key(key));
        let read = |key: Bytes| async move {
            client.get(key.clone()).await.map(|found| (key, found.version))
        };
        stream::iter(keys)
            .map(read)
            .buffer_unordered(MAX_CONCURRENT_READS)
            .try_collect()
            .await
            .map_err(failure)
    }
}

impl Block {
    fn push(&mut self, command: Command) -> Outcome {
        if matches!(command.spec.kind, Kind::Other) {
            return Err(format!(
                "ERR Command '{}' not allowed inside a transaction",
                command.spec.name
            ));
        }
        if matches!(command.spec.kind, Kind::Connection) && command.spec.name != "select" {
            self.connection_commands += 1;
        }
        if self.connection_commands > QUEUED_CONNECTION_COMMANDS {
            return Err(format!(
                "ERR a transaction may queue CLIENT, COMMAND and INFO at most {QUEUED_CONNECTION_COMMANDS} times; \
                 send them outside it"
            ));
        }
        if !self.has_failed {
            self.bytes += command.size();
            self.commands.push(command);
        }
        if self.commands.len() > QUEUED_COMMANDS || self.bytes > REQUEST_BYTES {
            return Err(format!(
                "ERR a transaction may queue at most {QUEUED_COMMANDS} commands with {REQUEST_BYTES} bytes; split it"
            ));
        }
        Ok(Reply::status("QUEUED"))
    }
}

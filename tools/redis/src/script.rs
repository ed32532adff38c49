//! The script cache, and the threads on which scripts run.

mod budget;
mod convert;
mod pattern;
mod sandbox;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::{Env, ThreadPool};
use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio::sync::{Semaphore, oneshot};

pub use self::budget::Budget;
use self::convert::sha1_hex;
use crate::args::keyword;
use crate::commands::Command;
use crate::limits::{SCRIPT_BYTES, SCRIPT_CACHE_BYTES, SCRIPT_THREADS};
use crate::reply::Outcome;
use crate::view::View;

/// Lua allows 200 nested C calls, and each can have a buffer of 8 KiB on the stack.
const STACK_BYTES: usize = 16 * 1024 * 1024;
const SHA_DIGITS: usize = 40;

#[derive(Debug)]
pub struct Scripts {
    env: Env,
    /// Sources by their SHA-1.
    cache: Mutex<Cache<String, Bytes, SourceSize>>,
    /// Limits the size of `pool`.
    threads: Semaphore,
    pool: ThreadPool,
}

#[derive(Clone, Debug)]
struct SourceSize;

impl Weighter<String, Bytes> for SourceSize {
    fn weight(&self, _: &String, source: &Bytes) -> u64 {
        256 + source.len() as u64
    }
}

impl Scripts {
    pub fn new(env: Env) -> std::io::Result<Self> {
        let cache = Mutex::new(Cache::with_weighter(SCRIPT_CACHE_BYTES as u64, SourceSize));
        let pool = ThreadPool::new("redis script", usize::MAX).with_stack_bytes(STACK_BYTES);
        pool.keep_one_thread()?;
        Ok(Self { env, cache, threads: Semaphore::new(SCRIPT_THREADS), pool })
    }

    /// Caches a script without compiling it, and returns its SHA-1.
    fn insert(&self, source: &Bytes) -> String {
        let sha = sha1_hex(source);
        if source.len() <= SCRIPT_BYTES {
            self.cache.lock().insert(sha.clone(), source.clone());
        }
        sha
    }

    pub fn get(&self, sha: &[u8]) -> Option<Bytes> {
        self.cache.lock().get(&keyword(sha)).cloned()
    }

    pub fn flush(&self) {
        self.cache.lock().clear();
    }

    /// Caches a script if it compiles, and returns its SHA-1. Blocks.
    pub fn load(&self, source: &Bytes) -> Outcome<String> {
        sandbox::compile(source).map(|_| self.insert(source))
    }

    /// Caches the script of `EVAL`, or looks up that of `EVALSHA`. This must follow the order of the requests, which
    /// the runs do not.
    pub fn resolve(&self, command: &mut Command) {
        command.script = match command.spec.name {
            "eval" | "eval_ro" if command.script_args().is_ok() => {
                self.insert(&command.args[1]);
                Some(command.args[1].clone())
            }
            "evalsha" | "evalsha_ro" => self.get(&command.args[1]),
            _ => None,
        };
    }

    /// Runs a resolved `EVAL` or `EVALSHA`. Blocks.
    pub fn run(&self, command: &Command, view: &mut View, budget: &Budget) -> Outcome {
        let missing = "NOSCRIPT No matching script.";
        let is_by_sha = command.spec.name.starts_with("evalsha");
        if is_by_sha && command.args[1].len() != SHA_DIGITS {
            return Err(missing.to_owned());
        }
        let (keys, argv) = command.script_args()?;
        let source = command.script.as_ref().ok_or(missing)?;
        let script = sandbox::compile(source).map_err(|problem| {
            self.cache.lock().remove(&sha1_hex(source));
            if is_by_sha { missing.to_owned() } else { problem }
        })?;
        script.run(
            keys,
            argv,
            command.spec.is_read_only,
            view,
            budget,
            self.env.random.u64() as i32,
        )
    }

    /// Runs `work` on a script thread, once the connection's `share` and the gateway have one to spare.
    pub async fn on_thread<T: Send + 'static>(
        &self,
        share: &Semaphore,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let _permits = (share.acquire().await, self.threads.acquire().await);
        let (sender, result) = oneshot::channel();
        self.pool
            .submit(move || drop(sender.send(work())))
            .map_err(|_| Error::refused(ErrorKind::Overloaded))?;
        result.await.map_err(|_| {
            Error::refused(ErrorKind::Internal { id: "a script's thread failed".to_owned() })
        })
    }
}

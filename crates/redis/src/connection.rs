//! One client connection: reads requests, runs them concurrently, and replies in order.
//!
//! A job waits for the earlier jobs that share a key with it. A command without keys is a *barrier*: it waits for all
//! earlier commands, and later ones wait for it.
//!
//! Requests that have arrived are executed even if the client has gone, because some clients never read replies.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Stream;
use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::job::Job;
use crate::limits::{REQUEST_BYTES, RUNNING_REPLY_BYTES, UNSENT_BYTES, UNSENT_TIMEOUT};
use crate::local;
use crate::optimistic::Executor;
use crate::reply::Reply;
use crate::request::Parser;
use crate::session::{Session, Step};

const READ_BYTES: usize = 8 * 1024;
/// An empty buffer above this size is freed.
const KEPT_BUFFER_BYTES: usize = 128 * 1024;
/// Bounds the replies that wait behind a running job.
const MAX_RUNNING: usize = 1_024;
const LINGER: Duration = Duration::from_secs(2);

/// Has no permits, and is closed when its job has finished.
type Done = Arc<Semaphore>;

/// The result of a job, or of a request that needed none.
struct Finished {
    reply: Reply,
    job: Option<(Arc<Job>, Done)>,
}

pub struct Connection {
    session: Session,
    parser: Parser,
    input: BytesMut,
    output: BytesMut,
    running: FuturesOrdered<BoxFuture<'static, Finished>>,
    running_bytes: usize,
    reserved_reply_bytes: usize,
    /// The last running job of each key.
    last_jobs: HashMap<Bytes, Done>,
    barrier: Option<Step>,
    /// Whether no more requests are taken.
    is_closing: bool,
}

impl Connection {
    pub fn new(session: Session) -> Self {
        Self {
            session,
            parser: Parser::default(),
            input: BytesMut::new(),
            output: BytesMut::new(),
            running: FuturesOrdered::new(),
            running_bytes: 0,
            reserved_reply_bytes: 0,
            last_jobs: HashMap::new(),
            barrier: None,
            is_closing: false,
        }
    }

    pub async fn serve(mut self, stream: Stream) {
        let gateway = Arc::clone(&self.session.gateway);
        let mut stop = std::pin::pin!(gateway.env.tasks.stop_requested());
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (mut has_ended, mut is_broken, mut needs_flush) = (false, false, false);
        loop {
            let needs_input = self.start_requests().await;
            self.is_closing |= (needs_input && has_ended) || gateway.env.tasks.is_stopping();
            if is_broken {
                self.output.clear();
            }
            let must_send = !is_broken && (needs_flush || !self.output.is_empty());
            if !must_send && self.running.is_empty() && self.barrier.is_none() {
                if self.is_closing {
                    break;
                } else if !needs_input {
                    continue;
                }
            }
            for buffer in [&mut self.input, &mut self.output] {
                if buffer.is_empty() && buffer.try_reclaim(KEPT_BUFFER_BYTES) {
                    *buffer = BytesMut::new();
                }
            }
            self.input.reserve(READ_BYTES);
            let is_full = self.output.len() >= UNSENT_BYTES;
            tokio::select! {
                biased;
                // Even if the client does not read: a write that stalls would hold up those of other connections.
                Some(finished) = self.running.next() => self.finish(finished),
                sent = send(&mut writer, &mut self.output, is_full || has_ended || self.is_closing), if must_send => match sent {
                    Ok(has_written) => needs_flush = has_written,
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                        return gateway.metrics.count_closed("unread_replies");
                    }
                    Err(_) => is_broken = true,
                },
                read = reader.read_buf(&mut self.input), if needs_input && !self.is_closing => {
                    has_ended = !matches!(read, Ok(1..));
                }
                _ = &mut stop, if !self.is_closing => self.is_closing = true,
            }
        }
        close(reader.unsplit(writer), b"").await;
    }

    /// Starts as many buffered requests as the limits allow. Returns whether it has run out of them.
    async fn start_requests(&mut self) -> bool {
        while self.output.len() < UNSENT_BYTES {
            if let Some(step) = self.barrier.take_if(|_| self.running.is_empty()) {
                Box::pin(self.run_alone(step)).await;
                // A long pipeline of `PING` would otherwise never yield.
                tokio::task::consume_budget().await;
                continue;
            }
            let is_busy = self.running.len() >= MAX_RUNNING
                || self.running_bytes >= REQUEST_BYTES
                || self.reserved_reply_bytes >= RUNNING_REPLY_BYTES;
            if is_busy
                || self.is_closing
                || self.barrier.is_some()
                || self.session.gateway.env.tasks.is_stopping()
            {
                break;
            }
            match self.parser.next(&mut self.input, self.session.max_request_bytes()) {
                Ok(None) => return true,
                // A web page can make a browser post commands to a local port.
                Ok(Some(args))
                    if args[0].eq_ignore_ascii_case(b"post")
                        || args[0].eq_ignore_ascii_case(b"host:") =>
                {
                    self.reject("this port speaks the Redis protocol, not HTTP");
                }
                Ok(Some(args)) => match self.session.route(args) {
                    Step::Reply(reply) => self.push_reply(reply),
                    Step::Job(executor, job) if !job.keys.is_empty() => {
                        self.start(executor, Arc::new(job))
                    }
                    step => self.barrier = Some(step),
                },
                Err(problem) => self.reject(&problem),
            }
        }
        false
    }

    fn reject(&mut self, problem: &str) {
        self.session.gateway.metrics.count_closed("protocol_error");
        self.push_reply(Reply::Error(format!("ERR Protocol error: {problem}")));
        self.is_closing = true;
    }

    fn push_reply(&mut self, reply: Reply) {
        self.running.push_back(ready(Finished { reply, job: None }).boxed());
    }

    fn start(&mut self, executor: Arc<Executor>, job: Arc<Job>) {
        let done = Arc::new(Semaphore::new(0));
        let earlier: Vec<Done> = job
            .keys
            .iter()
            .filter_map(|key| self.last_jobs.insert(key.clone(), Arc::clone(&done)))
            .collect();
        self.running_bytes += job.size();
        self.reserved_reply_bytes += job.max_reply_bytes();
        let seconds = self.session.gateway.metrics.command_seconds.with_label_values(&[job.name()]);
        self.running.push_back(Box::pin(async move {
            for other in earlier {
                let _closed = other.acquire().await;
            }
            let started = Instant::now();
            let reply = executor.execute(&job).await;
            seconds.observe(started.elapsed().as_secs_f64());
            done.close();
            Finished { reply, job: Some((job, done)) }
        }));
    }

    fn finish(&mut self, Finished { reply, job }: Finished) {
        if let Some((job, done)) = job {
            self.running_bytes -= job.size();
            self.reserved_reply_bytes -= job.max_reply_bytes();
            for key in &job.keys {
                if self.last_jobs.get(key).is_some_and(|last| Arc::ptr_eq(last, &done)) {
                    self.last_jobs.remove(key);
                }
            }
        }
        self.write(reply);
    }

    async fn run_alone(&mut self, step: Step) {
        let started = Instant::now();
        let (name, reply) = match step {
            Step::Reply(reply) => return self.write(reply),
            Step::Job(executor, job) => (job.name(), executor.execute(&Arc::new(job)).await),
            Step::Local(command) => {
                (command.spec.name, local::execute(&mut self.session, &command).await.into())
            }
        };
        self.session
            .gateway
            .metrics
            .command_seconds
            .with_label_values(&[name])
            .observe(started.elapsed().as_secs_f64());
        self.is_closing |= name == "quit";
        self.write(reply);
    }

    fn write(&mut self, mut reply: Reply) {
        if let Reply::Error(text) = &mut reply {
            self.session.gateway.metrics.count_error(text);
            // After `TRYAGAIN`, go-redis repeats the whole pipeline, including the later commands that succeeded.
            let is_last = self.running.is_empty()
                && self.barrier.is_none()
                && self.input.is_empty()
                && self.parser.is_idle();
            if let Some(cause) = text.strip_prefix("TRYAGAIN ").filter(|_| !is_last) {
                *text = format!("ERR not applied: {cause}");
            }
        }
        reply.encode(self.session.is_resp3, &mut self.output);
    }
}

/// Writes some of `output`, or flushes if it is empty. Returns whether it has written. Cancel-safe.
async fn send(
    writer: &mut WriteHalf<Stream>,
    output: &mut BytesMut,
    is_urgent: bool,
) -> io::Result<bool> {
    let sending = async {
        if output.is_empty() {
            writer.flush().await.map(|()| false)
        } else {
            writer.write_buf(output).await.map(|_| true)
        }
    };
    if is_urgent { timeout(UNSENT_TIMEOUT, sending).await? } else { sending.await }
}

/// Sends `last_words` and closes the stream. Closing with unread input would send a reset, which can discard replies.
pub async fn close(mut stream: Stream, last_words: &[u8]) {
    let closing = async {
        stream.write_all(last_words).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The connection ends either way.
    let _ = timeout(LINGER, closing).await;
}

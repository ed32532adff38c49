//! One client connection: reads requests, runs them concurrently, and replies in order.
//!
//! A job follows the earlier jobs that share a key with it, as `order` arranges. A command without keys is a *barrier*:
//! it waits for all earlier commands, and later ones wait for it. The connection commands of a block form a barrier
//! behind its job.
//!
//! Requests that have arrived are executed even if the client has gone, because some clients never read replies.
//!
//! A shortage of `memory` cannot deadlock connections. One pauses only between requests, outside a block, and until its
//! own replies are sent. A large request waits for its turn before its value is read, and every turn ends by itself.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Stream;
use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};

use crate::buffers::{Buffer, KEPT_BYTES, Output};
use crate::commands::Command;
use crate::job::Job;
use crate::limits::{
    REQUEST_BYTES, RUNNING_REPLY_BYTES, SMALL_HOLDING_BYTES, TURN_TIME, UNSENT_BYTES,
    UNSENT_TIMEOUT,
};
use crate::local;
use crate::memory::{Account, Charge};
use crate::optimistic::Executor;
use crate::order::Order;
use crate::reply::{Reply, UNKNOWN_OUTCOME, safe_reason};
use crate::request::Parser;
use crate::session::{Session, Step};

const READ_BYTES: usize = 8 * 1024;
/// A busy connection buffers this much input, so that it notices when its client hangs up.
const READ_AHEAD_BYTES: usize = 16 * 1024;
/// Bounds the replies that wait behind a running job.
const MAX_RUNNING: usize = 1_024;
/// An estimate of the bookkeeping for one running request.
const RUNNING_ENTRY_BYTES: usize = 256;
/// After this many small replies in a row, a connection no longer expects large ones.
const SMALL_REPLY_STREAK: usize = 128;
const LINGER: Duration = Duration::from_secs(2);

/// The result of a job, or of a request that needed none.
struct Finished {
    reply: Reply,
    job: Option<(Arc<Job>, Charge)>,
}

/// Whether the request that is arriving has had its turn, which only a large one needs.
#[derive(Default)]
struct Turn {
    permit: Option<OwnedSemaphorePermit>,
    ends_at: Option<Instant>,
}

pub struct Connection {
    session: Session,
    remote: SocketAddr,
    parser: Parser,
    input: Buffer,
    output: Output,
    account: Arc<Account>,
    /// Covers all but the jobs and the barrier, which have their own.
    charge: Charge,
    turn: Turn,
    small_replies: usize,
    /// Whether the next request waits for memory.
    is_paused: bool,
    running: FuturesOrdered<BoxFuture<'static, Finished>>,
    running_bytes: usize,
    reserved_reply_bytes: usize,
    order: Order,
    barrier: Option<(Step, Charge)>,
    /// Whether the last running job is a block that becomes the barrier when it finishes.
    awaits_completion: bool,
    /// Whether no more requests are taken.
    is_closing: bool,
}

impl Connection {
    pub fn new(session: Session, remote: SocketAddr) -> Self {
        let account = session.gateway.memory.account(session.id);
        let order = Order::new(session.id, Arc::clone(&session.gateway.late_writes));
        Self {
            session,
            remote,
            parser: Parser::default(),
            input: Buffer::default(),
            output: Output::default(),
            charge: account.charge(0, 0),
            account,
            turn: Turn::default(),
            small_replies: 0,
            is_paused: false,
            running: FuturesOrdered::new(),
            running_bytes: 0,
            reserved_reply_bytes: 0,
            order,
            barrier: None,
            awaits_completion: false,
            is_closing: false,
        }
    }

    pub async fn serve(mut self, stream: Stream) {
        let (gateway, account) = (Arc::clone(&self.session.gateway), Arc::clone(&self.account));
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut last_words = String::new();
        tokio::select! {
            biased;
            () = account.evicted() => {
                let (id, held_bytes) = (self.session.id, account.held_bytes());
                tracing::warn!(id, held_bytes, "reached --memory; closing the connection that holds the most");
                gateway.metrics.count_closed("memory");
                // Otherwise the client could take the line for the rest of a value.
                if self.output.is_empty() {
                    last_words = format!(
                        "-{UNKNOWN_OUTCOME}: the gateway reached its --memory limit, and closed this connection\r\n"
                    );
                }
            }
            result = self.exchange(&mut reader, &mut writer) => if result.is_err() {
                return gateway.metrics.count_closed("unread_replies");
            },
        }
        drop(self);
        close(reader.unsplit(writer), last_words.as_bytes()).await;
    }

    /// Serves requests until the connection should close. Fails if the client leaves its replies unread for too long.
    async fn exchange(
        &mut self,
        reader: &mut ReadHalf<Stream>,
        writer: &mut WriteHalf<Stream>,
    ) -> io::Result<()> {
        let gateway = Arc::clone(&self.session.gateway);
        let mut stop = std::pin::pin!(gateway.env.tasks.stop_requested());
        let (mut has_ended, mut is_broken, mut needs_flush) = (false, false, false);
        loop {
            if has_ended || is_broken {
                self.order.end_input();
            }
            // Replies that nobody will read must not keep the remaining requests from starting.
            if is_broken {
                self.output = Output::default();
            }
            let needs_input = self.start_requests().await;
            self.is_closing |= (needs_input && has_ended) || gateway.env.tasks.is_stopping();
            if is_broken {
                self.output = Output::default();
            }
            let must_send = !is_broken && (needs_flush || !self.output.is_empty());
            if !must_send && self.running.is_empty() && self.barrier.is_none() {
                if self.is_closing {
                    return Ok(());
                } else if !needs_input {
                    continue;
                }
            }
            self.input.bytes.reserve(READ_BYTES);
            self.recount();
            let is_urgent =
                self.output.len() >= UNSENT_BYTES || self.is_paused || has_ended || self.is_closing;
            let wants_input = needs_input && !self.is_closing;
            let large_bytes = self.large_value_bytes().filter(|_| wants_input);
            let may_read = if wants_input {
                large_bytes.is_none()
            } else {
                !has_ended && !self.running.is_empty() && self.input.bytes.len() < READ_AHEAD_BYTES
            };
            let turn_end = self.turn.ends_at.filter(|_| self.turn.permit.is_some());
            tokio::select! {
                biased;
                // Even if the client does not read: a write that stalls would hold up those of other connections.
                Some(finished) = self.running.next() => self.finish(finished),
                sent = send(writer, &mut self.output, is_urgent), if must_send => match sent {
                    Ok(has_written) => needs_flush = has_written,
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                    Err(_) => is_broken = true,
                },
                read = reader.read_buf(&mut self.input.bytes), if may_read => {
                    has_ended = !matches!(read, Ok(1..));
                }
                permit = gateway.memory.turn(large_bytes.unwrap_or(0)), if large_bytes.is_some() => {
                    self.turn = Turn { permit, ends_at: Some(Instant::now() + TURN_TIME) };
                }
                Some(()) = async { sleep_until(turn_end?).await; Some(()) } => self.turn.permit = None,
                () = gateway.memory.relief(), if self.is_paused => {}
                _ = &mut stop, if !self.is_closing => self.is_closing = true,
            }
        }
    }

    /// Frees unused buffers, and brings the connection's own charge up to date.
    fn recount(&mut self) {
        // The buffers that an idle connection keeps are free, or idle connections alone could reach the limit.
        let buffers = (self.input.trim() + self.output.trim()).saturating_sub(2 * KEPT_BYTES);
        let requests = self.parser.held_bytes() + self.running.len() * RUNNING_ENTRY_BYTES;
        self.charge.set(buffers + requests + self.session.held_bytes(), 0);
    }

    /// The length of the large value that the head of a request announces, if the request still needs its turn.
    fn large_value_bytes(&self) -> Option<usize> {
        let may_wait = self.turn.ends_at.is_none()
            && !self.session.is_in_block()
            && self.parser.held_bytes() <= SMALL_HOLDING_BYTES;
        self.parser
            .awaited_bytes(&self.input.bytes)
            .filter(|bytes| may_wait && *bytes > SMALL_HOLDING_BYTES)
    }

    /// Starts as many buffered requests as the limits allow. Returns whether it has run out of them.
    async fn start_requests(&mut self) -> bool {
        self.is_paused = false;
        while self.output.len() < UNSENT_BYTES {
            self.recount();
            if let Some((step, _charge)) = self.barrier.take_if(|_| self.running.is_empty()) {
                Box::pin(self.run_alone(step)).await;
                // A long pipeline of `PING` would otherwise never yield.
                tokio::task::consume_budget().await;
                continue;
            }
            let is_busy = self.running.len() >= MAX_RUNNING
                || self.running_bytes >= REQUEST_BYTES
                || self.reserved_reply_bytes
                    >= RUNNING_REPLY_BYTES.min(self.session.gateway.memory.limit_bytes / 4);
            if is_busy
                || self.is_closing
                || self.barrier.is_some()
                || self.awaits_completion
                || self.session.gateway.env.tasks.is_stopping()
            {
                break;
            }
            let has_new_request = self.parser.is_idle() && !self.input.bytes.is_empty();
            let owes_replies = !self.running.is_empty() || !self.output.is_empty();
            self.is_paused = has_new_request
                && owes_replies
                && !self.session.is_in_block()
                && self.account.must_slow_down();
            if self.is_paused {
                break;
            }
            let request = self.parser.next(&mut self.input.bytes, self.session.max_request_bytes());
            let turn =
                if self.parser.is_idle() { std::mem::take(&mut self.turn).permit } else { None };
            self.recount();
            match request {
                Ok(None) => return true,
                // A web page can make a browser post commands to a local port.
                Ok(Some(args))
                    if args[0].eq_ignore_ascii_case(b"post")
                        || args[0].eq_ignore_ascii_case(b"host:") =>
                {
                    self.reject("this port speaks the Redis protocol, not HTTP");
                }
                Ok(Some(args)) => self.dispatch(args, turn),
                Err(problem) => self.reject(&problem),
            }
        }
        false
    }

    fn dispatch(&mut self, args: Vec<Bytes>, turn: Option<OwnedSemaphorePermit>) {
        let step = self.session.route(args);
        // `EXEC` moves the block to a job, which must not count twice.
        self.recount();
        match step {
            Step::Reply(reply) => self.push_reply(reply),
            Step::Job(executor, job) if !job.keys.is_empty() => {
                self.start(executor, Arc::new(job), turn)
            }
            step => {
                let charge = self.account.charge(step.size(), 0);
                self.barrier = Some((step, charge));
            }
        }
    }

    fn reject(&mut self, problem: &str) {
        self.session.gateway.metrics.count_closed("protocol_error");
        self.push_reply(Reply::Error(format!("ERR Protocol error: {problem}")));
        self.is_closing = true;
    }

    fn push_reply(&mut self, reply: Reply) {
        self.running.push_back(ready(Finished { reply, job: None }).boxed());
    }

    fn start(
        &mut self,
        executor: Arc<Executor>,
        job: Arc<Job>,
        turn: Option<OwnedSemaphorePermit>,
    ) {
        let (job_bytes, may_be_large) = (job.size(), self.small_replies < SMALL_REPLY_STREAK);
        let mut charge =
            self.account.charge(job_bytes, if may_be_large { job.max_reply_bytes() } else { 0 });
        self.awaits_completion = job.needs_completion();
        self.running_bytes += job_bytes;
        self.reserved_reply_bytes += job.max_reply_bytes();
        let seconds = self.session.gateway.metrics.command_seconds.with_label_values(&[job.name()]);
        let execution = self.order.start(executor, Arc::clone(&job), seconds);
        self.running.push_back(Box::pin(async move {
            let reply = execution.await;
            // The reply may have to wait for those of earlier jobs.
            charge.set(job_bytes + reply.size(), 0);
            drop(turn);
            Finished { reply, job: Some((job, charge)) }
        }));
    }

    fn finish(&mut self, Finished { reply, job }: Finished) {
        let name = job.as_ref().map(|(job, _)| job.name());
        if let Some((job, charge)) = job {
            self.small_replies =
                if reply.size() > SMALL_HOLDING_BYTES { 0 } else { self.small_replies + 1 };
            self.running_bytes -= job.size();
            self.reserved_reply_bytes -= job.max_reply_bytes();
            self.order.finish();
            if job.needs_completion() {
                debug_assert!(self.running.is_empty() && self.barrier.is_none());
                self.awaits_completion = false;
                self.barrier = Some((Step::Completion(job, reply), charge));
                return;
            }
        }
        self.write(name, reply);
    }

    async fn run_alone(&mut self, step: Step) {
        let started = Instant::now();
        let (name, reply) = match step {
            Step::Reply(reply) => return self.write(None, reply),
            Step::Job(executor, job) => {
                let job = Arc::new(job);
                let reply = executor.execute(&job, self.session.id).await;
                (job.name(), self.complete(&job, reply).await)
            }
            Step::Completion(job, reply) => {
                let reply = self.complete(&job, reply).await;
                return self.write(Some(job.name()), reply);
            }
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
        self.write(Some(name), reply);
    }

    /// Completes a block. Clients expect no transient failure of `EXEC`, so their next commands may rely on its `SELECT`.
    /// The connection then closes, instead of running them in the wrong database.
    async fn complete(&mut self, job: &Job, reply: Reply) -> Reply {
        if let Reply::Error(text) = &reply
            && (text.starts_with("TRYAGAIN ") || text.starts_with(UNKNOWN_OUTCOME))
        {
            let selected = job.commands.iter().rev().find_map(Command::selected_db);
            self.is_closing |= selected.is_some_and(|db| db != job.db);
        }
        local::complete_block(&mut self.session, job, reply).await
    }

    fn write(&mut self, command: Option<&'static str>, mut reply: Reply) {
        if let Reply::Error(text) = &mut reply {
            let kind = self.session.gateway.metrics.count_error(text);
            tracing::debug!(kind, command, reason = safe_reason(text), remote = %self.remote, "sent an error reply");
            // After `TRYAGAIN`, go-redis repeats the whole pipeline, including the later commands that succeeded.
            let is_last = self.running.is_empty()
                && self.barrier.is_none()
                && self.input.bytes.is_empty()
                && self.parser.is_idle();
            if let Some(cause) = text.strip_prefix("TRYAGAIN ").filter(|_| !is_last) {
                *text = format!("ERR not applied: {cause}");
            }
        }
        self.output.push(&reply, self.session.is_resp3);
    }
}

/// Writes some of `output`, or flushes if it is empty. Returns whether it has written. Cancel-safe.
async fn send(
    writer: &mut WriteHalf<Stream>,
    output: &mut Output,
    is_urgent: bool,
) -> io::Result<bool> {
    let sending = async {
        if output.is_empty() {
            writer.flush().await.map(|()| false)
        } else {
            output.write_to(writer).await.map(|()| true)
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

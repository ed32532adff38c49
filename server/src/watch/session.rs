//! One `WatchShards` stream: starts and stops its parts, and packs their updates into messages.
//!
//! A session is polled only while the connection has room. Parts therefore run as tasks of their own, so that
//! a blocked connection never leaves one suspended with a lock or permit that other watchers need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::v1;
use annulus_proto::v1::watch_command::Command;
use annulus_runtime::{Env, OnEnd, Tasks};
use annulus_types::limits::SHARDS;
use annulus_types::{Error, ErrorKind};
use bytes::Bytes;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{self, BoxStream, Fuse};
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Interval;
use tonic::Status;

use super::cursor::Filter;
use super::mailbox::{Copies, Mailbox, Queued};
use super::outlet::{Control, Outlet};
use super::sender::Pieces;
use super::{WatchService, part, unreadable};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A message takes no further updates at this size. An update has at most three values of 1 MiB and 384 KiB besides.
const MESSAGE_BYTES: usize = 256 * 1024;
/// Bounds the refusals that one request can cause, which share a message.
const MAX_COMMANDS: usize = 1_024;

struct Session {
    service: WatchService,
    tasks: Tasks,
    caller: Caller,
    requests: Fuse<BoxStream<'static, Result<v1::WatchShardsRequest, Status>>>,
    parts: BTreeMap<u64, Handle>,
    mailbox: Arc<Mailbox>,
    updates: mpsc::Receiver<Queued>,
    /// The copies of a shared update that did not fit in the last message. They precede `updates`.
    copies: Copies,
    heartbeats: Interval,
    /// Whether a routing table was sent since the last request or heartbeat.
    has_sent_table: bool,
}

/// Controls a part, and stops it when dropped.
struct Handle {
    control: Arc<Control>,
    task: AbortHandle,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) fn serve(
    service: WatchService,
    env: &Env,
    caller: Caller,
    requests: BoxStream<'static, Result<v1::WatchShardsRequest, Status>>,
) -> BoxStream<'static, Result<Pieces, Error>> {
    let id = service.next_session.fetch_add(1, Relaxed);
    let (mailbox, updates) = Mailbox::new(id, Arc::clone(&service.memory), service.events.clone());
    let session = Session {
        service,
        tasks: env.tasks.clone(),
        caller,
        requests: requests.fuse(),
        parts: BTreeMap::new(),
        mailbox,
        updates,
        copies: Copies::default(),
        heartbeats: env.clock.interval(HEARTBEAT_INTERVAL),
        has_sent_table: false,
    };
    let next = |mut session: Box<Session>| async move {
        session.next_message().await.map(|message| Some((message, session)))
    };
    stream::try_unfold(Box::new(session), next).boxed()
}

impl Session {
    async fn next_message(&mut self) -> Result<Pieces, Error> {
        loop {
            tokio::select! {
                biased;
                _ = self.heartbeats.tick() => {
                    self.has_sent_table = false;
                    return Ok(Pieces::new());
                }
                Some(request) = self.requests.next() => {
                    self.has_sent_table = false;
                    let request = request.map_err(|status| unreadable(&status))?;
                    self.mailbox.shares_updates.fetch_or(request.share_updates, Relaxed);
                    let refusals = self.execute(request.commands)?;
                    if !refusals.is_empty() {
                        let reply = v1::WatchShardsReply { updates: refusals };
                        return Ok([reply.encode_to_vec().into()].into());
                    }
                }
                () = std::future::ready(()), if !self.copies.is_empty() => return Ok(self.pack(None)),
                Some(first) = self.updates.recv() => return Ok(self.pack(Some(first))),
            }
        }
    }

    fn pack(&mut self, mut first: Option<Queued>) -> Pieces {
        let (mut bytes, mut pieces) = (0, Pieces::new());
        while bytes < MESSAGE_BYTES {
            let mut push = |piece: Bytes| {
                bytes += piece.len();
                pieces.push_back(piece);
            };
            if let Some(copy) = self.copies.next() {
                copy.into_iter().for_each(push);
                continue;
            }
            match first.take().or_else(|| self.updates.try_recv().ok()) {
                Some(Queued::Update(reply, _place)) => push(reply),
                Some(Queued::Shared(copies)) => self.copies = copies,
                Some(Queued::Failure(part, error, _place)) => push(self.end(part, *error)),
                None => break,
            }
        }
        pieces
    }

    /// Forgets a part that has failed, and returns the encoded reply that says so.
    fn end(&mut self, part: u64, mut error: Error) -> Bytes {
        self.parts.remove(&part);
        if matches!(error.kind, ErrorKind::StaleRoute { .. })
            && let Some(serving) = self.service.serving.peek()
            && !std::mem::replace(&mut self.has_sent_table, true)
        {
            error = serving.stale_route_with_table();
        }
        v1::WatchShardsReply { updates: vec![failure(part, &error)] }.encode_to_vec().into()
    }

    /// Executes commands, and returns an error update for each part that it refuses.
    fn execute(&mut self, commands: Vec<v1::WatchCommand>) -> Result<Vec<v1::WatchUpdate>, Error> {
        if commands.len() > MAX_COMMANDS {
            let message = format!("must have at most {MAX_COMMANDS} items, got {}", commands.len());
            return Err(Error::bad_request("commands", message));
        }
        let mut refusals = Vec::new();
        for v1::WatchCommand { part, command } in commands {
            let control = self.parts.get(&part).map(|handle| Arc::clone(&handle.control));
            match (command, control) {
                (Some(Command::Open(_)), Some(_)) => {
                    return Err(Error::bad_request("part", format!("{part} is already open")));
                }
                (Some(Command::Open(request)), None) => {
                    refusals
                        .extend(self.open(part, request).err().map(|error| failure(part, &error)));
                }
                (Some(Command::Consumed(total)), Some(control)) => {
                    control.consumed.fetch_max(total, Relaxed);
                    control.signal.notify.notify_one();
                }
                (Some(Command::Progress(id)), Some(control)) => {
                    control.progress.send_modify(|latest| *latest = id.max(*latest));
                    control.signal.notify.notify_one();
                }
                (Some(Command::Close(_)), _) => drop(self.parts.remove(&part)),
                // The part has just failed, or the command is from a newer release.
                _ => {}
            }
        }
        Ok(refusals)
    }

    fn open(&mut self, part: u64, request: v1::WatchPart) -> Result<(), Error> {
        let shards = request.tokens.len();
        if !(1..=SHARDS as usize).contains(&shards) || request.cursors.len() != shards {
            let message = format!("must have 1 to {SHARDS} items, each with a cursor");
            return Err(Error::bad_request("tokens", message));
        }
        let filter = Filter::new(&request.key, request.prefix)?;
        let admitted =
            self.service.admit(&self.caller, request.header.as_ref(), filter, shards as u32)?;
        let WatchService { feeds, broadcasts, .. } = self.service.clone();
        let mut outlet = Outlet::new(part, Arc::clone(&self.mailbox));
        let (control, mailbox) = (Arc::clone(&outlet.control), Arc::clone(&self.mailbox));
        let (served, task) = abortable(async move {
            let error = tokio::select! {
                biased;
                error = admitted.revoked() => error,
                Err(error) = part::serve(&feeds, &broadcasts, &admitted, request, &mut outlet) => error,
            };
            drop(outlet);
            // This fails only if the session has ended.
            let _ = mailbox.fail(part, error).await;
        });
        self.tasks.spawn("watch part", OnEnd::Ignore, served.map(drop));
        self.parts.insert(part, Handle { control, task });
        Ok(())
    }
}

fn failure(part: u64, error: &Error) -> v1::WatchUpdate {
    v1::WatchUpdate { part, error: Some(error.into()), ..Default::default() }
}

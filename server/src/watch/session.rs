//! One `WatchShards` stream: starts and stops its parts, and packs their updates into messages.
//!
//! The transport polls a session only while the connection has room. Parts therefore run as tasks of their own, so that
//! a blocked connection never leaves one suspended with a lock or permit that other watchers need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::v1;
use annulus_proto::v1::watch_command::Command;
use annulus_runtime::{Env, OnEnd, Tasks};
use annulus_types::Error;
use annulus_types::limits::SHARDS;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{self, BoxStream, Fuse};
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Interval;
use tonic::Streaming;

use super::cursor::Filter;
use super::part::{self, Control, Outlet};
use super::{WatchService, stopping};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A message takes no further updates at this size. An update has at most three values of 1 MiB and 384 KiB besides.
const MESSAGE_BYTES: usize = 256 * 1024;
const MAX_QUEUED_UPDATES: usize = 128;
/// Bounds the refusals that one request can cause, which share a message.
const MAX_COMMANDS: usize = 1_024;

struct Session {
    service: WatchService,
    tasks: Tasks,
    caller: Caller,
    requests: Fuse<Streaming<v1::WatchShardsRequest>>,
    parts: BTreeMap<u64, Handle>,
    sender: mpsc::Sender<v1::WatchUpdate>,
    updates: mpsc::Receiver<v1::WatchUpdate>,
    heartbeats: Interval,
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
    requests: Streaming<v1::WatchShardsRequest>,
) -> BoxStream<'static, Result<v1::WatchShardsReply, Error>> {
    let (sender, updates) = mpsc::channel(MAX_QUEUED_UPDATES);
    let session = Session {
        service,
        tasks: env.tasks.clone(),
        caller,
        requests: requests.fuse(),
        parts: BTreeMap::new(),
        sender,
        updates,
        heartbeats: env.clock.interval(HEARTBEAT_INTERVAL),
    };
    let next = |mut session: Box<Session>| async move {
        let updates = session.next_message().await?;
        Ok(Some((v1::WatchShardsReply { updates }, session)))
    };
    stream::try_unfold(Box::new(session), next).boxed()
}

impl Session {
    async fn next_message(&mut self) -> Result<Vec<v1::WatchUpdate>, Error> {
        loop {
            tokio::select! {
                biased;
                _ = self.tasks.stop_requested() => return Err(stopping()),
                _ = self.heartbeats.tick() => return Ok(Vec::new()),
                Some(request) = self.requests.next() => {
                    let unreadable = |status: tonic::Status| Error::not_ready(status.message());
                    let refusals = self.execute(request.map_err(unreadable)?.commands)?;
                    if !refusals.is_empty() {
                        return Ok(refusals);
                    }
                }
                Some(first) = self.updates.recv() => return Ok(self.pack(first)),
            }
        }
    }

    fn pack(&mut self, first: v1::WatchUpdate) -> Vec<v1::WatchUpdate> {
        let (mut bytes, mut updates) = (first.encoded_len(), vec![first]);
        while bytes < MESSAGE_BYTES
            && let Ok(update) = self.updates.try_recv()
        {
            bytes += update.encoded_len();
            updates.push(update);
        }
        for update in updates.iter().filter(|update| update.error.is_some()) {
            self.parts.remove(&update.part);
        }
        let batches = updates.iter().flat_map(|update| &update.batches);
        self.service.events.inc_by(batches.map(|batch| batch.events.len() as u64).sum());
        updates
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
        let (control, feeds) = (Arc::<Control>::default(), Arc::clone(&self.service.feeds));
        let updates = self.sender.clone();
        let mut outlet = Outlet { part, control: Arc::clone(&control), updates, sent: 0 };
        let (served, task) = abortable(async move {
            let error = tokio::select! {
                biased;
                error = admitted.revoked() => error,
                Err(error) = part::serve(&feeds, &admitted, request, &mut outlet) => error,
            };
            // This fails only if the session has ended.
            let _ = outlet.send(failure(part, &error)).await;
        });
        self.tasks.spawn("watch part", OnEnd::Ignore, served.map(drop));
        self.parts.insert(part, Handle { control, task });
        Ok(())
    }
}

fn failure(part: u64, error: &Error) -> v1::WatchUpdate {
    v1::WatchUpdate { part, error: Some(error.into()), ..Default::default() }
}

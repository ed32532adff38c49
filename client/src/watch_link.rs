//! The `WatchShards` stream to one node, which the parts of all watchers share.
//!
//! A task reads the stream eagerly and puts each update into its part's queue, so an unread watcher never fills the
//! connection's HTTP/2 window. The node keeps each queue short: it pauses a part until the watcher reports what it has
//! consumed. Inside a node, a `meter` also bounds all queues together. An update for several parts is decoded and
//! checked once, and their queues share it.
//!
//! A link that breaks or falls silent fails all its parts. The next part opens a new link.

mod meter;
mod received;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::watch_client::WatchClient;
use annulus_proto::v1::watch_command::Command;
use annulus_runtime::{OnEnd, Tasks};
use annulus_types::{Error, ErrorKind, NodeId};
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use futures_util::stream::{self, Stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, watch};
use tokio::time::{Instant, timeout};
use tonic::Streaming;

pub(crate) use self::meter::{Meter, Reserve};
use self::received::Received;
use crate::channels::{Channel, Channels, Destination, Limits, ReplyFuture, late};
use crate::retry::Failure;

/// The flow control of a part, as specified for `WatchCommand.consumed`.
const WINDOW_BYTES: u64 = 256 * 1024;
const UPDATE_OVERHEAD_BYTES: u64 = 256;
/// Enough for a window of the smallest updates, and a final error.
const MAX_QUEUED_UPDATES: usize = (WINDOW_BYTES / UPDATE_OVERHEAD_BYTES) as usize + 2;
const MAX_COMMANDS_PER_REQUEST: usize = 64;
const OPEN_WORK_TIMEOUT: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a link may be silent. The limit adapts, because one message can take longer on a slow network.
const MIN_SILENCE: Duration = Duration::from_secs(3);
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// A link without parts is closed after this time.
const MAX_IDLE: Duration = Duration::from_secs(10);
/// The credentials of an older link may have been replaced since, so a refusal there is not final.
const FRESH_CREDENTIALS: Duration = Duration::from_secs(1);

type Opening = Shared<BoxFuture<'static, Result<Arc<Link>, Failure>>>;

/// The links of a client, by address and expected node.
#[derive(Default)]
pub(crate) struct Links(Mutex<BTreeMap<(String, Option<NodeId>), Opening>>);

impl fmt::Debug for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Links").finish_non_exhaustive()
    }
}

#[derive(Default)]
pub(crate) struct Link {
    state: Mutex<LinkState>,
    has_commands: Notify,
}

#[derive(Default)]
struct LinkState {
    queues: BTreeMap<u64, Queue>,
    last_part: u64,
    /// The unsent commands: the latest of each kind for each part, in the order in which they must arrive.
    commands: BTreeMap<(u64, u8), Command>,
    failure: Option<Failure>,
    /// The limit of silence that the link exceeded, if that ended it.
    exceeded: Duration,
}

/// An update, and the memory that it occupies if its part has a meter.
type Charged = (Received, Option<OwnedSemaphorePermit>);

struct Queue {
    /// `None` once an update was dropped.
    sender: Option<mpsc::Sender<Charged>>,
    meter: Option<Meter>,
}

impl Queue {
    /// Returns `None` if it drops the update.
    fn push(&mut self, received: &mut Received) -> Option<()> {
        let sender = self.sender.as_ref()?;
        let charge = match &mut self.meter {
            Some(meter) => Some(meter.charge(received.memory_bytes)?),
            None => None,
        };
        // An update shares its message's buffer with those of other watchers, which a backlog must not keep alive.
        if charge.is_some() || sender.max_capacity() - sender.capacity() > 1 {
            received.detach();
        }
        // This fails only if the node ignores the window.
        sender.try_send((received.clone(), charge)).ok()
    }
}

impl Links {
    /// Returns the link to a node, and opens it if necessary.
    pub(crate) fn get(
        &self,
        channels: &Arc<Channels>,
        tasks: &Tasks,
        to: Destination<'_>,
    ) -> Opening {
        let (mut links, key) = (self.0.lock(), (to.addr.to_owned(), to.node));
        let mut silence = MIN_SILENCE;
        if let Some(opening) = links.get(&key) {
            match opening.peek().map(|opened| opened.as_ref().map(|link| link.state.lock())) {
                Some(Err(_)) => {}
                Some(Ok(state)) if state.failure.is_some() => {
                    silence = silence.max(state.exceeded * 2)
                }
                _ => return opening.clone(),
            }
        }
        let (channels, spawner) = (Arc::clone(channels), tasks.clone());
        let (addr, cluster, node) = (to.addr.to_owned(), to.cluster, to.node);
        let opening = async move {
            let link = Arc::<Link>::default();
            // The request has no gRPC timeout, which would end the stream.
            let send =
                |channel: Channel, _: Limits| -> ReplyFuture<Streaming<v1::WatchShardsReply>> {
                    let requests = Arc::clone(&link).requests();
                    Box::pin(async move { WatchClient::new(channel).watch_shards(requests).await })
                };
            let to = Destination { addr: &addr, cluster, node };
            let limits = Limits::new(OPEN_WORK_TIMEOUT, OPEN_TIMEOUT);
            let opened = Box::pin(channels.call(to, 0, limits, send)).await;
            let replies = opened.inspect_err(|failure| link.fail(failure.clone()))?;
            let reader = Arc::clone(&link);
            spawner.spawn("watch link", OnEnd::Ignore, async move {
                reader.fail(reader.read(replies, &addr, silence).await);
            });
            Ok(link)
        };
        let opening = opening.boxed().shared();
        tasks.spawn("open watch link", OnEnd::Ignore, opening.clone().map(drop));
        links.insert(key, opening.clone());
        opening
    }
}

impl Link {
    /// Opens a part. It asks for progress whenever `progress` changes, and at once if that is above 0.
    pub(crate) fn open(
        self: Arc<Self>,
        request: v1::WatchPart,
        mut progress: watch::Receiver<u64>,
        meter: Option<Meter>,
    ) -> Part {
        let (sender, updates) = mpsc::channel(MAX_QUEUED_UPDATES);
        let rest = meter.is_some().then(|| Box::new(request.clone()));
        let id = {
            let mut state = self.state.lock();
            state.last_part += 1;
            let id = state.last_part;
            if state.failure.is_none() {
                state.queues.insert(id, Queue { sender: Some(sender), meter });
            }
            id
        };
        let shards = request.tokens.len();
        self.send(id, Command::Open(request));
        let requested = *progress.borrow_and_update();
        if requested > 0 {
            self.send(id, Command::Progress(requested));
        }
        Part {
            link: self,
            id,
            shards,
            updates,
            progress,
            consumed: 0,
            reported: 0,
            rest,
            charge: None,
        }
    }

    fn send(&self, part: u64, command: Command) {
        let order = match command {
            Command::Open(_) => 0,
            Command::Consumed(_) => 1,
            Command::Progress(_) => 2,
            Command::Close(_) => 3,
        };
        self.state.lock().commands.insert((part, order), command);
        self.has_commands.notify_one();
    }

    /// Takes the next commands, or returns `None` if the link has failed.
    pub(crate) fn take_commands(&self) -> Option<Vec<v1::WatchCommand>> {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return None;
        }
        let commands =
            std::iter::from_fn(|| state.commands.pop_first()).take(MAX_COMMANDS_PER_REQUEST);
        Some(
            commands
                .map(|((part, _), command)| v1::WatchCommand { part, command: Some(command) })
                .collect(),
        )
    }

    fn requests(self: Arc<Self>) -> impl Stream<Item = v1::WatchShardsRequest> + Send + 'static {
        let next = |link: Arc<Self>| async move {
            loop {
                let commands = link.take_commands()?;
                if !commands.is_empty() {
                    return Some((v1::WatchShardsRequest { commands, share_updates: true }, link));
                }
                link.has_commands.notified().await;
            }
        };
        stream::unfold(self, next)
    }

    /// Dispatches the node's messages until the link ends.
    async fn read(
        &self,
        mut replies: Streaming<v1::WatchShardsReply>,
        addr: &str,
        mut silence: Duration,
    ) -> Failure {
        let opened = Instant::now();
        let (mut received, mut used) = (opened, opened);
        loop {
            let updates = match timeout(silence, replies.message()).await {
                Ok(Ok(Some(reply))) => reply.updates,
                Ok(Err(status)) if !status.details().is_empty() => {
                    return Failure::Reported(error_of(&status));
                }
                Ok(_) => return broken(),
                Err(_) => {
                    self.state.lock().exceeded = silence.min(MAX_SILENCE / 2);
                    return Failure::Stalled(late(addr));
                }
            };
            let now = Instant::now();
            let gap = now - std::mem::replace(&mut received, now);
            silence = (silence * 9 / 10).max(gap * 2).clamp(MIN_SILENCE, MAX_SILENCE);
            let mut errors = updates.iter().filter_map(|update| update.error.clone());
            if now - opened > FRESH_CREDENTIALS
                && errors.any(|error| Error::from(error).kind == ErrorKind::Unauthenticated)
            {
                return broken();
            }
            if self.dispatch(updates) {
                used = now;
            } else if now - used > MAX_IDLE {
                return broken();
            }
        }
    }

    /// Queues updates for their parts. Returns whether the link has any parts.
    pub(crate) fn dispatch(&self, updates: Vec<v1::WatchUpdate>) -> bool {
        for mut update in updates {
            let parts = std::iter::once(update.part).chain(std::mem::take(&mut update.other_parts));
            let mut received = Received::new(update);
            let mut state = self.state.lock();
            for part in parts {
                if let Some(queue) = state.queues.get_mut(&part)
                    && queue.push(&mut received).is_none()
                {
                    // The watcher reads the queue to its end, and then opens a new part.
                    queue.sender = None;
                }
            }
        }
        !self.state.lock().queues.is_empty()
    }

    pub(crate) fn fail(&self, failure: Failure) {
        let mut state = self.state.lock();
        state.failure = Some(failure);
        state.queues.clear();
        state.commands.clear();
        self.has_commands.notify_one();
    }
}

fn broken() -> Failure {
    Failure::NoReply(Error::unknown(ErrorKind::OutcomeUnknown))
}

/// One part of a watch on a link. Dropping it closes the part.
pub(crate) struct Part {
    link: Arc<Link>,
    id: u64,
    shards: usize,
    updates: mpsc::Receiver<Charged>,
    progress: watch::Receiver<u64>,
    /// The total cost of the updates that were taken from the queue, and the total that the node was told.
    consumed: u64,
    reported: u64,
    /// With a meter, the request that continues after the last update, and that update's memory.
    rest: Option<Box<v1::WatchPart>>,
    charge: Option<OwnedSemaphorePermit>,
}

impl Part {
    /// Waits for the next update, and validates it. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Arc<v1::WatchUpdate>, Failure> {
        self.charge = None;
        let (received, charge) = loop {
            tokio::select! {
                biased;
                Ok(()) = self.progress.changed() => {
                    let requested = *self.progress.borrow_and_update();
                    self.link.send(self.id, Command::Progress(requested));
                }
                charged = self.updates.recv() => match charged {
                    Some(charged) => break charged,
                    None => Box::pin(self.reopen()).await?,
                },
            }
        };
        if let Some(error) = &received.update.error {
            return Err(Failure::Reported(error.clone().into()));
        }
        if !received.is_valid(self.shards) {
            let id = "invalid watch update: bad cursor or checksum".to_owned();
            return Err(Failure::Reported(Error::refused(ErrorKind::Internal { id })));
        }
        self.consumed += received.encoded_bytes(self.id) as u64 + UPDATE_OVERHEAD_BYTES;
        if self.consumed - self.reported >= WINDOW_BYTES / 4 {
            self.reported = self.consumed;
            self.link.send(self.id, Command::Consumed(self.consumed));
        }
        if let Some(rest) = &mut self.rest {
            for batch in &received.update.batches {
                rest.cursors[batch.index as usize] = batch.cursor.clone().unwrap_or_default();
            }
        }
        self.charge = charge;
        Ok(received.update)
    }

    /// Continues after the end of the queue if only memory was lacking. Otherwise returns the failure.
    async fn reopen(&mut self) -> Result<(), Failure> {
        let room = {
            let state = self.link.state.lock();
            let meter = state.queues.get(&self.id).and_then(|queue| queue.meter.as_ref());
            let room = meter.and_then(|it| Some(Meter::with_room(it.reserve(), it.dropped_bytes?)));
            room.ok_or_else(|| state.failure.clone().unwrap_or_else(broken))?
        };
        let meter = room.await;
        let rest = self.rest.take().expect("a part with a meter keeps its request");
        *self = Arc::clone(&self.link).open(*rest, self.progress.clone(), Some(meter));
        Ok(())
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.link.state.lock().queues.remove(&self.id);
        self.link.send(self.id, Command::Close(true));
    }
}

//! Runs the parts of one watch, and merges their updates into one sequence of events.
//!
//! A part's next update is taken only when all earlier ones were delivered. Its failure therefore arrives when the
//! position is exactly where the part ended. The shards of a failed part are grouped again by the current routes, which
//! also follows splits.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::OnEnd;
use annulus_types::limits::{KEY_BYTES, MAX_DEADLINE};
use annulus_types::token::slice_bounds;
use annulus_types::{ErrorKind, GroupId, KeyRange, MayHaveApplied, Token, token_of};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::{Position, Watch};
use crate::client::Client;
use crate::error::Error;
use crate::retry::{Access, Failure, Retry, Step};
use crate::routes::Target;
use crate::watch_link::Part;

/// A reply to a caller without a routing table takes no further events at this size.
const REPLY_BYTES: usize = 256 * 1024;
/// Such a caller gets its position at least this often.
const IDLE_REPLY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) enum Delivery {
    Event(v1::WatchEvent),
    Synced,
    Progress(u64),
}

/// A received item that has yet to be delivered. A `usize` is the index of a cursor in the position.
enum Pending {
    Event(usize, v1::WatchEvent),
    Cursor(usize, v1::WatchCursor),
    Progress(u64),
}

/// The shards of a part, and the state of the attempts to open it.
struct Route {
    shards: Vec<usize>,
    retry: Retry,
    target: Option<Target>,
}

type Received = (Box<Route>, Result<(Part, v1::WatchUpdate), Failure>);

pub(super) struct Merge {
    client: Client,
    /// The header, key and `prefix` of every part.
    template: v1::WatchPart,
    /// A token of each shard in the position.
    tokens: Vec<Token>,
    position: Position,
    pending: VecDeque<Pending>,
    /// Each part's next update. Wrapped only so that a watcher is `Sync`; it is never locked.
    parts: parking_lot::Mutex<FuturesUnordered<BoxFuture<'static, Received>>>,
    requested: watch::Receiver<u64>,
    /// The latest request for progress that each shard has answered.
    answered: Vec<u64>,
    error: Option<annulus_types::Error>,
}

impl Merge {
    /// Opens all parts, and returns once every shard has a cursor.
    pub(super) async fn start(
        watch: Watch,
        requested: watch::Receiver<u64>,
    ) -> Result<Self, Error> {
        let Watch { client, request, position, deadline } = watch;
        if request.key.len() > KEY_BYTES || request.key.is_empty() && !request.prefix {
            let (field, min) = if request.prefix { ("prefix", 0) } else { ("key", 1) };
            let message =
                format!("must have {min} to {KEY_BYTES} bytes, got {}", request.key.len());
            return Err(Error::bad_request(field, message));
        }
        let span = deadline.unwrap_or(client.default_deadline()).min(MAX_DEADLINE);
        let end = Instant::now() + span;
        let shards = client.shard_count(Some(span)).await?;
        let only = match request.prefix {
            true => KeyRange::prefix(request.key.clone()).token(),
            false => Some(token_of(&request.key)),
        };
        let tokens: Vec<Token> = match only {
            Some(token) => vec![token],
            None => (0..shards).map(|slice| slice_bounds(slice, shards).0).collect(),
        };
        let cluster = client.cached_routes(Some(span)).await?.cluster;
        let fresh = Position::new(cluster, &request, tokens.len());
        let position = match position {
            Some(position) => position.check(&fresh).map(|()| position)?,
            None => fresh,
        };
        let v1::WatchRequest { header, key, prefix, .. } = request;
        let mut merge = Self {
            client,
            template: v1::WatchPart { header, key, prefix, ..Default::default() },
            answered: vec![0; tokens.len()],
            tokens,
            position,
            pending: VecDeque::new(),
            parts: parking_lot::Mutex::default(),
            requested,
            error: None,
        };
        merge.open_all(end).await?;
        Ok(merge)
    }

    async fn open_all(&mut self, end: Instant) -> Result<(), annulus_types::Error> {
        self.open(Route::new((0..self.tokens.len()).collect()), Duration::ZERO);
        let stage = "starting the watch".to_owned();
        let mut late = annulus_types::Error::refused(ErrorKind::DeadlineExceeded { stage });
        // The open parts wait here, so that no events pile up while another part is still being opened.
        let mut opened = Vec::new();
        loop {
            match timeout_at(end, self.parts.get_mut().next()).await {
                Ok(Some((route, Ok((part, update))))) => {
                    for batch in update.batches {
                        let shard = route.shards[batch.index as usize];
                        self.position.0.cursors[shard] = batch.cursor.unwrap_or_default();
                    }
                    opened.push((route, part));
                }
                Ok(Some((route, Err(failure)))) => late = self.reopen(route, failure)?,
                Ok(None) => break,
                Err(_) => return Err(late),
            }
        }
        opened.into_iter().for_each(|(route, part)| self.follow(route, part));
        Ok(())
    }

    pub(super) fn position(&self) -> &Position {
        &self.position
    }

    /// Delivers the next item that was received, and moves the position past it.
    pub(super) fn pop(&mut self) -> Option<Delivery> {
        loop {
            if self.position.take_synced() {
                return Some(Delivery::Synced);
            }
            match self.pending.pop_front()? {
                Pending::Event(shard, event) => {
                    self.position.pass(shard, &event);
                    return Some(Delivery::Event(event));
                }
                Pending::Cursor(shard, cursor) => self.position.0.cursors[shard] = cursor,
                Pending::Progress(id) => return Some(Delivery::Progress(id)),
            }
        }
    }

    /// Waits for an update or a failure of any part. Call it only after [`Self::pop`] has returned `None`. Cancel-safe.
    pub(super) async fn receive(&mut self) -> Result<(), annulus_types::Error> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        match self.parts.get_mut().next().await.expect("a running watch always has a part") {
            (route, Ok((part, update))) => {
                self.enqueue(&route.shards, update);
                self.follow(route, part);
            }
            (route, Err(failure)) => {
                if let Err(error) = self.reopen(route, failure) {
                    self.parts.get_mut().clear();
                    self.error = Some(error);
                }
            }
        }
        Ok(())
    }

    fn enqueue(&mut self, shards: &[usize], update: v1::WatchUpdate) {
        for v1::WatchBatch { index, events, cursor } in update.batches {
            let shard = shards[index as usize];
            self.pending.extend(events.into_iter().map(|event| Pending::Event(shard, event)));
            self.pending.extend(cursor.map(|cursor| Pending::Cursor(shard, cursor)));
        }
        if update.progress != 0 {
            let before = self.answered.iter().min().copied();
            for shard in shards {
                self.answered[*shard] = self.answered[*shard].max(update.progress);
            }
            let after = self.answered.iter().min().copied();
            self.pending.extend(after.filter(|_| after > before).map(Pending::Progress));
        }
    }

    fn follow(&mut self, mut route: Box<Route>, mut part: Part) {
        route.retry = Retry::new(Access::Read, false);
        self.parts.get_mut().push(Box::pin(async move {
            let update = part.next().await;
            (route, update.map(|update| (part, update)))
        }));
    }

    /// Opens a failed part again, unless the failure is final. Returns the error to report if time runs out meanwhile.
    fn reopen(
        &mut self,
        mut route: Box<Route>,
        failure: Failure,
    ) -> Result<annulus_types::Error, annulus_types::Error> {
        if failure.is_unimplemented() {
            return Err(annulus_types::Error::refused(ErrorKind::Unimplemented));
        }
        let (failure, is_repaired) = self.client.part_failed(route.target.as_ref(), failure);
        let pause = match route.retry.after(failure, is_repaired, self.client.env().random.u64()) {
            Step::Fail(error) => {
                return Err(annulus_types::Error { may_have_applied: MayHaveApplied::No, ..error });
            }
            Step::AtOnce => Duration::ZERO,
            Step::After(pause) | Step::NewWriter(pause) => pause,
        };
        let late = route.retry.give_up();
        self.open(route, pause);
        Ok(late)
    }

    /// Opens one part for each group among the route's shards.
    fn open(&mut self, route: Box<Route>, pause: Duration) {
        let mut by_group = BTreeMap::<Option<GroupId>, Vec<usize>>::new();
        for shard in &route.shards {
            by_group.entry(self.client.group_of(self.tokens[*shard])).or_default().push(*shard);
        }
        if by_group.len() == 1 {
            return self.attempt(route, pause);
        }
        by_group.into_values().for_each(|shards| self.attempt(Route::new(shards), pause));
    }

    /// The attempt is a task, because it takes locks that the whole client needs, and a watcher may be left unread.
    fn attempt(&mut self, mut route: Box<Route>, pause: Duration) {
        let request = v1::WatchPart {
            tokens: route.shards.iter().map(|shard| self.tokens[*shard].0).collect(),
            cursors: route
                .shards
                .iter()
                .map(|shard| self.position.0.cursors[*shard].clone())
                .collect(),
            ..self.template.clone()
        };
        let (client, requested) = (self.client.clone(), self.requested.clone());
        let (mut done, result) = oneshot::channel();
        let mut target = route.target.take();
        self.client.env().tasks.spawn("open watch", OnEnd::Ignore, async move {
            let attempt = async {
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                let mut part = client.open_part(request, requested, &mut target).await?;
                let update = part.next().await?;
                Ok((part, update))
            };
            let opened = tokio::select! {
                biased;
                () = done.closed() => return,
                opened = attempt => opened,
            };
            // The watcher may have been dropped just now.
            let _ = done.send((target, opened));
        });
        self.parts.get_mut().push(Box::pin(async move {
            let cancelled =
                || Failure::Reported(annulus_types::Error::refused(ErrorKind::Cancelled));
            let (target, opened) = result.await.unwrap_or_else(|_| (None, Err(cancelled())));
            route.target = target;
            (route, opened)
        }));
    }

    /// Waits for the next reply to a caller without a routing table.
    async fn next_reply(&mut self) -> Result<v1::WatchReply, annulus_types::Error> {
        let due = Instant::now() + IDLE_REPLY_INTERVAL;
        let (mut reply, mut bytes) = (v1::WatchReply::default(), 0);
        while bytes < REPLY_BYTES && !reply.synced && reply.progress == 0 {
            match self.pop() {
                Some(Delivery::Event(event)) => {
                    bytes += event.encoded_len();
                    reply.events.push(event);
                }
                Some(Delivery::Synced) => reply.synced = true,
                Some(Delivery::Progress(id)) => reply.progress = id,
                None if bytes > 0 => break,
                None => match timeout_at(due, self.receive()).await {
                    Ok(received) => received?,
                    Err(_) => break,
                },
            }
        }
        Ok(v1::WatchReply { position: self.position.to_string(), ..reply })
    }
}

impl Route {
    fn new(shards: Vec<usize>) -> Box<Self> {
        Box::new(Self { shards, retry: Retry::new(Access::Read, false), target: None })
    }
}

impl Client {
    /// Runs a watch for another caller, whose latest request for progress is in `requested`. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_watch(
        &self,
        request: v1::WatchRequest,
        requested: watch::Receiver<u64>,
    ) -> Result<
        BoxStream<'static, Result<v1::WatchReply, annulus_types::Error>>,
        annulus_types::Error,
    > {
        let start = async {
            let position =
                (!request.position.is_empty()).then(|| request.position.parse()).transpose()?;
            let deadline = Some(annulus_types::limits::DEFAULT_DEADLINE);
            Merge::start(Watch { client: self.clone(), request, position, deadline }, requested)
                .await
        };
        let merge = Box::pin(start).await.map_err(
            |Error { kind, may_have_applied, retry_after_ms, .. }| annulus_types::Error {
                kind,
                may_have_applied,
                retry_after_ms,
            },
        )?;
        let first = v1::WatchReply { position: merge.position.to_string(), ..Default::default() };
        let next = |mut merge: Box<Merge>| async move {
            merge.next_reply().await.map(|reply| Some((reply, merge)))
        };
        Ok(stream::iter([Ok(first)]).chain(stream::try_unfold(Box::new(merge), next)).boxed())
    }
}

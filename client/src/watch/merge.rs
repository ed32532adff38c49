//! Runs the parts of one watch, and merges their updates into one sequence of events.
//!
//! A part's next update is taken only when all earlier ones were delivered. Its failure therefore arrives when the
//! position is exactly where the part ended. The shards of a failed part are grouped again by the current routes, which
//! also follows splits. Parts are never joined, so a watch can have several in one group after a merge.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::OnEnd;
use annulus_types::limits::{KEY_BYTES, MAX_DEADLINE};
use annulus_types::token::slice_bounds;
use annulus_types::{ErrorKind, GroupId, KeyRange, MayHaveApplied, Token, token_of};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::{Position, Watch};
use crate::client::Client;
use crate::error::Error;
use crate::retry::{Access, Failure, Retry, Step};
use crate::routes::Target;
use crate::watch_link::{Part, Reserve};

pub(crate) enum Delivery {
    Event(v1::WatchEvent),
    Synced,
    Progress(u64),
}

/// An update that is being delivered. Other watchers may share it.
struct Pending {
    update: Arc<v1::WatchUpdate>,
    shards: Arc<[usize]>,
    /// The indexes of the next batch, and of the next event in it.
    batch: usize,
    event: usize,
}

impl Pending {
    /// Returns the next event, which must exist, and its shard.
    fn take_event(&mut self) -> (usize, v1::WatchEvent) {
        let (batch, index) = (&self.update.batches[self.batch], self.event);
        let shard = self.shards[batch.index as usize];
        self.event += 1;
        if Arc::strong_count(&self.update) > 1 {
            return (shard, batch.events[index].clone());
        }
        // A watcher that pauses here must not keep the delivered values alive.
        let batch = &mut Arc::make_mut(&mut self.update).batches[self.batch];
        (shard, std::mem::take(&mut batch.events[index]))
    }
}

/// The shards of a part, and the state of the attempts to open it.
struct Route {
    /// In ascending order.
    shards: Arc<[usize]>,
    retry: Retry,
    target: Option<Target>,
}

type Received = (Box<Route>, Result<(Part, Arc<v1::WatchUpdate>), Failure>);

pub(crate) struct Merge {
    client: Client,
    /// The header, key and `prefix` of every part.
    template: v1::WatchPart,
    /// A token of each shard in the position.
    tokens: Vec<Token>,
    position: Position,
    pending: Option<Pending>,
    /// The progress to report after `pending`.
    progress: Option<u64>,
    /// Each part's next update. Wrapped only so that a watcher is `Sync`; it is never locked.
    parts: parking_lot::Mutex<FuturesUnordered<BoxFuture<'static, Received>>>,
    requested: watch::Receiver<u64>,
    /// The latest request for progress that each shard has answered.
    answered: Vec<u64>,
    error: Option<annulus_types::Error>,
    /// Since when each shard without an open part has lacked one.
    pub(crate) unserved: BTreeMap<usize, Instant>,
    /// The memory for received updates, if this client is part of a node.
    reserve: Option<Reserve>,
}

impl Merge {
    /// Opens all parts, and returns once every shard has a cursor.
    pub(crate) async fn start(
        watch: Watch,
        requested: watch::Receiver<u64>,
    ) -> Result<Self, Error> {
        let (mut merge, end) = Self::launch(watch, requested, None).await?;
        merge.await_parts(end).await?;
        Ok(merge)
    }

    /// Begins to open all parts. Also returns the deadline of the start.
    pub(crate) async fn launch(
        watch: Watch,
        requested: watch::Receiver<u64>,
        reserve: Option<Reserve>,
    ) -> Result<(Self, Instant), Error> {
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
            unserved: (0..tokens.len()).map(|shard| (shard, Instant::now())).collect(),
            tokens,
            position,
            pending: None,
            progress: None,
            parts: parking_lot::Mutex::default(),
            requested,
            error: None,
            reserve,
        };
        merge.open(Route::new((0..merge.tokens.len()).collect()), Duration::ZERO);
        Ok((merge, end))
    }

    /// Waits until all parts are open.
    pub(crate) async fn await_parts(&mut self, end: Instant) -> Result<(), annulus_types::Error> {
        let stage = "starting the watch".to_owned();
        let mut late = annulus_types::Error::refused(ErrorKind::DeadlineExceeded { stage });
        // The open parts wait here, so that no events pile up while another part is still being opened.
        let mut opened = Vec::new();
        loop {
            match timeout_at(end, self.parts.get_mut().next()).await {
                Ok(Some((route, Ok((part, update))))) => {
                    for batch in &update.batches {
                        let shard = route.shards[batch.index as usize];
                        self.position.0.cursors[shard] = batch.cursor.clone().unwrap_or_default();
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

    pub(crate) fn position(&self) -> &Position {
        &self.position
    }

    /// Moves the position past the received cursors up to the next item to deliver, and returns whether there is one.
    pub(crate) fn pass_cursors(&mut self) -> bool {
        while let Some(pending) = &mut self.pending {
            match pending.update.batches.get(pending.batch) {
                Some(batch) if pending.event < batch.events.len() => return true,
                Some(batch) => {
                    let shard = pending.shards[batch.index as usize];
                    self.position.0.cursors[shard] = batch.cursor.clone().unwrap_or_default();
                    (pending.batch, pending.event) = (pending.batch + 1, 0);
                }
                None => self.pending = None,
            }
        }
        self.progress.is_some()
    }

    /// Delivers the next item that was received, and moves the position past it.
    pub(crate) fn pop(&mut self) -> Option<Delivery> {
        self.pass_cursors();
        if self.position.take_synced() {
            return Some(Delivery::Synced);
        }
        let Some(pending) = &mut self.pending else {
            return self.progress.take().map(Delivery::Progress);
        };
        let (shard, event) = pending.take_event();
        self.position.pass(shard, &event);
        Some(Delivery::Event(event))
    }

    /// Waits for an update or a failure of any part. Call it only after [`Self::pop`] has returned `None`. Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<(), annulus_types::Error> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        match self.parts.get_mut().next().await.expect("a running watch always has a part") {
            (route, Ok((part, update))) => {
                self.enqueue(Arc::clone(&route.shards), update);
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

    fn enqueue(&mut self, shards: Arc<[usize]>, update: Arc<v1::WatchUpdate>) {
        if update.progress != 0 {
            let before = self.answered.iter().min().copied();
            for shard in &*shards {
                self.answered[*shard] = self.answered[*shard].max(update.progress);
            }
            let after = self.answered.iter().min().copied();
            self.progress = after.filter(|_| after > before);
        }
        self.pending = Some(Pending { update, shards, batch: 0, event: 0 });
    }

    fn follow(&mut self, mut route: Box<Route>, mut part: Part) {
        route.retry = Retry::new(Access::Read, false);
        self.unserved.retain(|shard, _| route.shards.binary_search(shard).is_err());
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
        // A node's own certificate says nothing about the caller for whom it runs a watch.
        if let Some(since) = self.unserved.get(&route.shards[0]).filter(|_| self.reserve.is_none())
        {
            self.client.check_credentials(since.elapsed())?;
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
        for shard in &*route.shards {
            self.unserved.entry(*shard).or_insert_with(Instant::now);
        }
        self.open(route, pause);
        Ok(late)
    }

    /// Opens one part for each group among the route's shards.
    fn open(&mut self, route: Box<Route>, pause: Duration) {
        let mut by_group = BTreeMap::<Option<GroupId>, Vec<usize>>::new();
        for shard in &*route.shards {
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
        let (mut target, reserve) = (route.target.take(), self.reserve.clone());
        self.client.env().tasks.spawn("open watch", OnEnd::Ignore, async move {
            let attempt = async {
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                let mut part = client.open_part(request, requested, reserve, &mut target).await?;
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
}

impl Route {
    fn new(shards: Vec<usize>) -> Box<Self> {
        Box::new(Self {
            shards: shards.into(),
            retry: Retry::new(Access::Read, false),
            target: None,
        })
    }
}

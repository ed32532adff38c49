//! Watches: streams of the changes to a key or a prefix.
//!
//! `merge` divides a watch into one *part* per group, reopens the parts that fail, and merges their events.
//! `watch_link` carries the parts of all watchers to one node. `position` records what was delivered.
//!
//! Invariant: a part is reopened only from the position, and only after everything that it had received was delivered.
//! No event is therefore lost or repeated.

mod merge;
mod position;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::Revision;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::watch;

pub(crate) use self::merge::{Delivery, Merge};
pub use self::position::Position;
use crate::client::Client;
use crate::error::Error;
use crate::forwarding::caller::watch::EndpointWatch;

impl Client {
    /// Watches one key, starting now. Awaiting the result returns once every later change is certain to be reported.
    pub fn watch(&self, key: impl Into<Bytes>) -> Watch {
        let request = v1::WatchRequest { key: key.into(), ..Default::default() };
        Watch { client: self.clone(), request, position: None, deadline: None }
    }

    /// Watches all keys that start with `prefix`. Changes are ordered within each shard, so the keys under a prefix with
    /// a `{tag}` have one order.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// use annulus_client::WatchEvent;
    ///
    /// let mut watcher = client.watch_prefix("config/").initial().await?;
    /// loop {
    ///     match watcher.next().await? {
    ///         WatchEvent::Change(change) => println!("{} {:?}", change.kind.as_str(), change.key),
    ///         WatchEvent::Synced => println!("all existing keys were listed"),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch_prefix(&self, prefix: impl Into<Bytes>) -> Watch {
        let mut watch = self.watch(prefix);
        watch.request.prefix = true;
        watch
    }
}

/// A watch that has yet to start, created by [`Client::watch`] or [`Client::watch_prefix`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Watch {
    pub(crate) client: Client,
    pub(crate) request: v1::WatchRequest,
    pub(crate) position: Option<Position>,
    pub(crate) deadline: Option<Duration>,
}

impl Watch {
    /// First reports every existing key as a put, and then [`WatchEvent::Synced`]. Changes to keys that were already
    /// listed may arrive in between. Cannot be combined with [`Watch::resume`].
    pub fn initial(mut self) -> Self {
        self.request.initial = true;
        self
    }

    /// Continues after a [`Watcher::position`] of the same key or prefix, including an unfinished listing. If the
    /// position is too old, [`Watcher::next`] fails with [`ErrorKind::Compacted`](crate::ErrorKind::Compacted).
    pub fn resume(mut self, position: Position) -> Self {
        self.position = Some(position);
        self
    }

    /// Limits the time to start the watch. Defaults to the client's deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Watch {
    type Output = Result<Watcher, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (progress, requested) = watch::channel(0);
            let source = if self.client.is_forwarding() {
                Source::Endpoint(Box::new(EndpointWatch::start(self, requested).await?))
            } else {
                Source::Shards(Box::new(Merge::start(self, requested).await?))
            };
            Ok(Watcher { source, progress })
        })
    }
}

/// A running watch. It follows leader changes, moves and restarts by itself, and ends when it is dropped.
///
/// A watcher that is not read buffers a bounded amount, and delays neither other watchers nor other calls.
pub struct Watcher {
    source: Source,
    progress: watch::Sender<u64>,
}

enum Source {
    Shards(Box<Merge>),
    Endpoint(Box<EndpointWatch>),
}

impl Watcher {
    /// Waits for the next event, for as long as it takes. Cancel-safe.
    ///
    /// # Errors
    /// An error is final, and later calls repeat it. After `Compacted` or `HistoryLost` events are missing, so start a
    /// new watch with [`Watch::initial`]. `Forbidden` and `Unauthenticated` mean that read access was lost.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        let merge = match &mut self.source {
            Source::Shards(merge) => merge,
            Source::Endpoint(watch) => return watch.next().await,
        };
        loop {
            match merge.pop() {
                Some(Delivery::Event(event)) => return Ok(WatchEvent::Change(Change::new(event))),
                Some(Delivery::Synced) => return Ok(WatchEvent::Synced),
                Some(Delivery::Progress(id)) => return Ok(WatchEvent::Progress(id)),
                None => merge.receive().await?,
            }
        }
    }

    /// Returns the events as a stream, which ends after an error. To save positions, use [`Watcher::next`] instead.
    pub fn stream(self) -> BoxStream<'static, Result<WatchEvent, Error>> {
        let next = |mut watcher: Self| async { Ok(Some((watcher.next().await?, watcher))) };
        stream::try_unfold(self, next).boxed()
    }

    /// The position just after the last event that [`Watcher::next`] returned. It also advances while `next` waits.
    #[must_use]
    pub fn position(&self) -> Position {
        match &self.source {
            Source::Shards(merge) => merge.position().clone(),
            Source::Endpoint(watch) => watch.position.clone(),
        }
    }

    /// Asks for a [`WatchEvent::Progress`] with at least the returned number. It follows the events of all writes that
    /// were acknowledged before this call, which proves that the watcher's view is no older than this call.
    pub fn request_progress(&mut self) -> u64 {
        self.progress.send_modify(|id| *id += 1);
        *self.progress.borrow()
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").finish_non_exhaustive()
    }
}

/// An item of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A key changed, or is part of the initial listing.
    Change(Change),
    /// The initial listing is complete.
    Synced,
    /// Answers the [`Watcher::request_progress`] that returned this number, and all earlier ones.
    Progress(u64),
}

/// The kind of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
    /// The key's TTL or lease ended.
    Expire,
}

impl ChangeKind {
    /// Returns the name used in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Expire => "expire",
        }
    }
}

/// A change to one key.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The value of a put, otherwise empty. It shares a receive buffer, so copy a small value that you keep for long.
    pub value: Bytes,
    /// The revision of the key's shard that made the change. For a put, this is the key's version.
    pub version: Revision,
    /// The remaining TTL of a put, as in [`Found::expires_in`](crate::Found::expires_in).
    pub expires_in: Option<Duration>,
    /// Whether the key comes from the initial listing.
    pub is_initial: bool,
    /// False if more changes of the same atomic write follow. Changes from other shards may arrive in between.
    pub ends_revision: bool,
    has_lease: bool,
    deadline_ms: u64,
}

impl Change {
    /// Whether a put left the key attached to a lease. Reported from state machine version 4 on.
    #[must_use]
    pub fn has_lease(&self) -> bool {
        self.has_lease
    }

    /// When the TTL of a put ends, on its shard's own clock. `None` without a TTL, and also if the change has passed a
    /// node whose release has no marks. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        (self.deadline_ms > 0).then_some(self.deadline_ms)
    }

    pub(crate) fn new(event: v1::WatchEvent) -> Self {
        let kind = match event.kind() {
            v1::WatchEventKind::Put => ChangeKind::Put,
            v1::WatchEventKind::Expire => ChangeKind::Expire,
            v1::WatchEventKind::Delete | v1::WatchEventKind::Unspecified => ChangeKind::Delete,
        };
        Self {
            kind,
            key: event.key,
            value: event.value,
            version: Revision(event.version),
            expires_in: (event.expires_in_ms > 0)
                .then(|| Duration::from_millis(event.expires_in_ms)),
            is_initial: event.initial,
            ends_revision: !event.more,
            has_lease: event.has_lease,
            deadline_ms: event.deadline_ms,
        }
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change")
            .field("kind", &self.kind)
            .field("key", &self.key)
            .field("version", &self.version)
            .field("is_initial", &self.is_initial)
            .finish_non_exhaustive()
    }
}

//! The watch of a [forwarding](crate::Builder::forwarding) client: one `Watch` stream, whose node merges the shards.
//!
//! A stream that breaks or falls silent is opened again at the next endpoint, from the position of its last reply.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{Header, error_of};
use annulus_proto::v1;
use annulus_proto::v1::watch_client::WatchClient;
use annulus_types::limits::MAX_DEADLINE;
use annulus_types::{Error, ErrorKind, token_of};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Response, Status, Streaming};

use crate::channels::{Channels, ReplyFuture, late};
use crate::client::Client;
use crate::retry::{Backoff, Failure};
use crate::watch::{Change, Position, Watch, WatchEvent};

/// An idle watch gets a reply at least every 5 s.
const MAX_SILENCE: Duration = Duration::from_secs(8);

/// Delivers the events of each reply one by one.
pub(crate) struct EndpointWatch {
    /// Wrapped only so that a watcher is `Sync`; it is never locked.
    replies: Mutex<BoxStream<'static, Result<v1::WatchReply, Error>>>,
    pub(crate) position: Position,
    /// The undelivered rest of the last reply: its changes, then `Synced` and `Progress`, and the position after them.
    changes: VecDeque<v1::WatchEvent>,
    markers: VecDeque<WatchEvent>,
    end: Option<Position>,
    /// The latest request for progress that was answered.
    answered: u64,
    error: Option<crate::Error>,
}

impl EndpointWatch {
    pub(crate) async fn start(
        watch: Watch,
        requested: watch::Receiver<u64>,
    ) -> Result<Self, crate::Error> {
        let Watch { client, mut request, position, deadline } = watch;
        request.position = position.as_ref().map(Position::to_string).unwrap_or_default();
        // An unread stream fills its connection's window, so it must not share the connection with other calls.
        let channels = client.channels().separate();
        let mut subscription = Subscription { client, channels, request, requested };
        let (first, open) = subscription.open(deadline).await?;
        let position: Position = first.position.parse()?;
        let next = |(mut subscription, mut open): (Subscription, Open)| async move {
            let reply = subscription.next(&mut open).await?;
            Ok(Some((reply, (subscription, open))))
        };
        Ok(Self {
            replies: Mutex::new(stream::try_unfold((subscription, open), next).boxed()),
            position,
            changes: VecDeque::new(),
            markers: VecDeque::new(),
            end: None,
            answered: 0,
            error: None,
        })
    }

    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<WatchEvent, crate::Error> {
        loop {
            if let Some(error) = &self.error {
                return Err(error.clone());
            }
            let event = match self.changes.pop_front() {
                Some(change) => {
                    self.pass(&change);
                    Some(WatchEvent::Change(Change::new(change)))
                }
                None => self.markers.pop_front(),
            };
            if self.changes.is_empty()
                && self.markers.front() != Some(&WatchEvent::Synced)
                && let Some(end) = self.end.take()
            {
                self.position = end;
            }
            match event {
                Some(event) => return Ok(event),
                None => self.error = self.receive().await.err(),
            }
        }
    }

    async fn receive(&mut self) -> Result<(), crate::Error> {
        let reply = self.replies.get_mut().next().await.expect("only an error ends the replies")?;
        if reply.events.iter().any(|event| crc32fast::hash(&event.value) != event.value_crc32) {
            let id = "invalid watch reply: checksum mismatch".to_owned();
            return Err(crate::Error::refused(ErrorKind::Internal { id }));
        }
        self.end = Some(reply.position.parse()?);
        self.changes = reply.events.into();
        self.markers.extend(reply.synced.then_some(WatchEvent::Synced));
        // A new stream answers the latest request again.
        if reply.progress > self.answered {
            self.answered = reply.progress;
            self.markers.push_back(WatchEvent::Progress(reply.progress));
        }
        Ok(())
    }

    /// Moves the position past one change. Only the node knows how far a listing has come between two of its replies.
    fn pass(&mut self, change: &v1::WatchEvent) {
        let shards = self.position.0.cursors.len() as u64;
        let shard = ((u64::from(token_of(&change.key).0) * shards) >> u32::BITS) as usize;
        if self.position.0.cursors[shard].listing.is_none() {
            self.position.pass(shard, change);
        }
    }
}

/// A stream, and the endpoint that sends it.
type Open = (Streaming<v1::WatchReply>, String);

/// Follows a watch from one endpoint to the next.
struct Subscription {
    client: Client,
    channels: Arc<Channels>,
    /// The request that continues after the last reply.
    request: v1::WatchRequest,
    requested: watch::Receiver<u64>,
}

impl Subscription {
    /// Opens a stream, and also returns its first reply.
    async fn open(&mut self, deadline: Option<Duration>) -> Result<(v1::WatchReply, Open), Error> {
        let send = |channel, header, _| -> ReplyFuture<_> {
            let mut requested = self.requested.clone();
            let progress = *requested.borrow_and_update();
            let first = v1::WatchRequest { header: Some(header), progress, ..self.request.clone() };
            let later = stream::unfold(requested, |mut requested| async move {
                requested.changed().await.ok()?;
                let progress = *requested.borrow_and_update();
                Some((v1::WatchRequest { progress, ..Default::default() }, requested))
            });
            Box::pin(async move {
                // The request has no gRPC timeout, which would end the stream.
                let requests = stream::iter([first]).chain(later);
                let mut replies = WatchClient::new(channel).watch(requests).await?.into_inner();
                let first = replies.message().await?.ok_or_else(ended)?;
                Ok(Response::new((first, replies)))
            })
        };
        let opened =
            self.client.read_at_endpoint(&self.channels, Header::default(), deadline, None, send);
        let ((first, replies), addr) = Box::pin(opened).await?;
        (self.request.position, self.request.initial) = (first.position.clone(), false);
        Ok((first, (replies, addr)))
    }

    async fn next(&mut self, open: &mut Open) -> Result<v1::WatchReply, Error> {
        let (replies, addr) = &mut *open;
        let failure = match tokio::time::timeout(MAX_SILENCE, replies.message()).await {
            Ok(Ok(Some(reply))) => {
                self.request.position.clone_from(&reply.position);
                return Ok(reply);
            }
            Ok(Err(status)) if !status.details().is_empty() => Failure::Reported(error_of(&status)),
            _ => Failure::Stalled(late(addr)),
        };
        // The credentials may have been replaced since the stream was opened, so only a new stream can refuse them.
        if !self.client.endpoint_failed(addr, &failure)
            && let Failure::Reported(error) = failure
            && error.kind != ErrorKind::Unauthenticated
        {
            return Err(error);
        }
        self.channels = self.channels.separate();
        let since = tokio::time::Instant::now();
        loop {
            self.client.check_credentials(since.elapsed())?;
            tokio::time::sleep(Backoff::new().pause(self.client.env().random.u64())).await;
            match self.open(Some(MAX_DEADLINE)).await {
                Ok((first, reopened)) => {
                    *open = reopened;
                    return Ok(first);
                }
                Err(error) if error.is_retryable() => {}
                Err(Error { kind: ErrorKind::DeadlineExceeded { .. }, .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the watch ended before its first reply")
}

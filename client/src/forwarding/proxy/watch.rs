//! Runs a watch inside a node, for a caller without a routing table, and packs its events into replies.
//!
//! Such a caller cannot see the parts, and another node may reach a leader that this one cannot. The watch therefore
//! sends idle replies only while all its parts are open, and fails as `NotReady` if one stays closed for longer than an
//! election takes.
//!
//! A resumed watch needs only one open part to start. While a group has no majority, its caller thus moves to the next
//! node every few seconds, and still gets the changes of the other groups.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, Token};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::retry::Failure;
use crate::watch::{Delivery, Merge, Watch};
use crate::watch_link::{Part, Reserve};

/// A reply takes no further events at this size.
const REPLY_BYTES: usize = 256 * 1024;
const IDLE_REPLY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a shard may lack an open part.
const MAX_OUTAGE: Duration = Duration::from_secs(5);
/// Parts are reopened only while the caller reads, so a pause of the caller adds at most this much to an outage.
const MAX_COUNTED_PAUSE: Duration = Duration::from_millis(250);
/// How long a resumed watch waits for its other parts. The open ones report their newest cursors meanwhile, so the
/// caller's position keeps up with their history however long an outage lasts.
const RESUME_WAIT: Duration = Duration::from_secs(1);

struct Replies {
    merge: Merge,
    replied: Instant,
}

impl Replies {
    /// Waits until a resumed watch has all its parts, or an event, or some parts for [`RESUME_WAIT`].
    async fn resume(&mut self) -> Result<(), Error> {
        let (due, shards) = (Instant::now() + RESUME_WAIT, self.merge.unserved.len());
        while !self.merge.pass_cursors() && !self.merge.unserved.is_empty() {
            if self.merge.unserved.len() == shards {
                self.receive(due).await?;
            } else {
                let Ok(received) = timeout_at(due, self.merge.receive()).await else { break };
                received?;
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<v1::WatchReply, Error> {
        let pause = self.replied.elapsed().saturating_sub(MAX_COUNTED_PAUSE);
        self.merge.unserved.values_mut().for_each(|since| *since += pause);
        let due = Instant::now() + IDLE_REPLY_INTERVAL;
        let (mut reply, mut bytes) = (v1::WatchReply::default(), 0);
        while bytes < REPLY_BYTES && !reply.synced && reply.progress == 0 {
            match self.merge.pop() {
                Some(Delivery::Event(event)) => {
                    bytes += event.encoded_len();
                    reply.events.push(event);
                }
                Some(Delivery::Synced) => reply.synced = true,
                Some(Delivery::Progress(id)) => reply.progress = id,
                None if bytes > 0 || !self.receive(due).await? => break,
                None => {}
            }
        }
        Ok(self.finish(reply))
    }

    /// Waits for an update or a failure of any part. Returns `false` at `due`, but only if all parts are open.
    async fn receive(&mut self, due: Instant) -> Result<bool, Error> {
        let end = self.merge.unserved.values().min().map(|since| *since + MAX_OUTAGE);
        if end.is_some_and(|end| end <= Instant::now()) {
            return Err(Error::not_ready(format!(
                "it has not reached the leader of a watched shard for {MAX_OUTAGE:?}; resume the watch at another node"
            )));
        }
        match timeout_at(end.unwrap_or(due), self.merge.receive()).await {
            Ok(received) => received.map(|()| true),
            Err(_) => Ok(end.is_some()),
        }
    }

    fn finish(&mut self, reply: v1::WatchReply) -> v1::WatchReply {
        self.replied = Instant::now();
        v1::WatchReply { position: self.merge.position().to_string(), ..reply }
    }
}

impl Client {
    /// Runs a watch for another caller, whose latest request for progress is in `requested`. The memory of a reply
    /// stays reserved until the stream is polled again. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_watch(
        &self,
        request: v1::WatchRequest,
        requested: watch::Receiver<u64>,
        reserve: Reserve,
    ) -> Result<BoxStream<'static, Result<v1::WatchReply, Error>>, Error> {
        let is_resumed = !request.position.is_empty();
        let launch = async {
            let position = is_resumed.then(|| request.position.parse()).transpose()?;
            let watch =
                Watch { client: self.clone(), request, position, deadline: Some(MAX_OUTAGE) };
            Merge::launch(watch, requested, Some(reserve)).await
        };
        let (merge, end) = Box::pin(launch).await.map_err(
            |crate::Error { kind, may_have_applied, retry_after_ms, .. }| Error {
                kind,
                may_have_applied,
                retry_after_ms,
            },
        )?;
        let mut replies = Box::new(Replies { merge, replied: Instant::now() });
        if is_resumed {
            replies.resume().await?;
        } else {
            replies.merge.await_parts(end).await?;
        }
        let first = replies.finish(v1::WatchReply::default());
        let next = |mut replies: Box<Replies>| async move {
            replies.next().await.map(|reply| Some((reply, replies)))
        };
        Ok(stream::iter([Ok(first)]).chain(stream::try_unfold(replies, next)).boxed())
    }

    /// Relays another caller's part, without retrying. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_watch_part(
        &self,
        request: v1::WatchPart,
        progress: watch::Receiver<u64>,
        reserve: Reserve,
    ) -> Result<BoxStream<'static, Result<v1::WatchUpdate, Error>>, Error> {
        let token = Token(request.tokens.first().copied().unwrap_or_default());
        let mut target = None;
        let opened = self.open_part(request, progress, Some(reserve), &mut target).await;
        let client = self.clone();
        let report =
            move |failure: Failure| client.relayed_part_failed(token, target.as_ref(), failure);
        let next = |mut part: Part| async move {
            part.next().await.map(|update| Some((Arc::unwrap_or_clone(update), part)))
        };
        let updates = stream::try_unfold(opened.map_err(&report)?, next);
        Ok(updates.map(move |update| update.map_err(&report)).boxed())
    }
}
